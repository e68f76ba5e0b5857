//! `stream`: fills a new stream through RabbitMQ's stream protocol, replays it, and then replays it
//! with several readers at once. Clients connect to the nodes that the broker names, as libraries do.

mod clients;
mod link;

use serde::Serialize;
use serde_json::json;

use self::clients::{Load, message_prefix};
use self::link::{CREATE, DELETE, EMPTY_MAP, Link, text};
use crate::clock::{now_ns, seconds};
use crate::error::Result;
use crate::flags::Flags;
use crate::load::bounded;
use crate::parallel::in_parallel;
use crate::scenario::Common;
use crate::stats::procfs::{Broker, Memory, own_cpu};
use crate::stop;
use crate::uri::Uri;

#[derive(Serialize)]
struct Phase {
    /// The sum over all clients.
    messages: u64,
    per_s: f64,
    broker_cpu_us: f64,
    generator_cpu_us: f64,
    /// The broker's memory at the end of the phase.
    memory: Memory,
}

impl Phase {
    /// Measures `work`, which returns its number of messages, and prints the figures.
    fn measure(title: &str, broker: &Broker, work: impl FnOnce() -> Result<u64>) -> Result<Phase> {
        let (broker_cpu, generator_cpu, start) = (broker.cpu(), own_cpu(), now_ns());
        let messages = work()?;
        let (elapsed_s, count) = (seconds(now_ns() - start), messages as f64);
        let phase = Phase {
            messages,
            per_s: count / elapsed_s,
            broker_cpu_us: broker.cpu().since(broker_cpu).total_s() * 1e6 / count,
            generator_cpu_us: own_cpu().since(generator_cpu).total_s() * 1e6 / count,
            memory: broker.memory(),
        };
        println!(
            "{title:16} {:.0} msg/s for {elapsed_s:.2} s; broker {:.3} µs each, {} MiB; generator {:.3} µs each",
            phase.per_s,
            phase.broker_cpu_us,
            phase.memory.anon_kib >> 10,
            phase.generator_cpu_us,
        );
        Ok(phase)
    }
}

struct Plan {
    uris: Vec<Uri>,
    load: Load,
    size: usize,
    messages: u64,
    time_s: f64,
    readers: usize,
    common: Common,
}

impl Plan {
    fn take(flags: &mut Flags) -> Result<Plan> {
        let uris = Uri::of_protocol(flags.text("uri")?, "rabbitmq-stream", 5552)?;
        let size = bounded(flags, "size", 100, 64 << 20)?.max(8);
        let stream = flags.text("stream")?;
        Ok(Plan {
            load: Load {
                stream: stream.unwrap_or_else(|| format!("bench-{}", std::process::id())),
                reference: flags.text("publisher-name")?.unwrap_or_default(),
                prefix: message_prefix(size),
                batch: bounded(flags, "batch", 100, 10_000)? as u64,
                window: bounded(flags, "confirm-window", 10_000, 50_000)?.max(1) as u64,
                credit: bounded(flags, "credit", 10, 10_000)?.max(1) as u16,
            },
            size,
            messages: flags.count("messages", 1_000_000)?.max(1),
            time_s: flags.seconds("time", f64::INFINITY)?,
            readers: bounded(flags, "readers", 10, 1000)?,
            common: Common::take(flags, &uris)?,
            uris,
        })
    }

    fn publish(&self) -> Result<Phase> {
        let mut link = Link::open(&Link::locate(&self.uris[0], &self.load.stream)?.leader)?;
        let phase = Phase::measure("publish", &self.common.broker, || {
            let start = now_ns();
            let is_over = || stop::asked() || seconds(now_ns() - start) >= self.time_s;
            self.load.publish(&mut link, self.messages, is_over)
        })?;
        link.close().map(|()| phase)
    }

    fn connect_reader(&self, number: usize) -> Result<Link> {
        let nodes = Link::locate(&self.uris[number % self.uris.len()], &self.load.stream)?;
        Link::open(
            nodes
                .replicas
                .iter()
                .cycle()
                .nth(number)
                .unwrap_or(&nodes.leader),
        )
    }

    /// Reads the whole stream with each of `readers` clients, and adds to `faults`.
    fn replay(&self, title: &str, readers: usize, faults: &mut u64) -> Result<Phase> {
        stop::check()?;
        let mut links = in_parallel(1..=readers, |number| self.connect_reader(number))?;
        let phase = Phase::measure(title, &self.common.broker, || {
            let received = in_parallel(&mut links, |link| self.load.read(link))?;
            *faults += received.iter().map(|reader| reader.faults).sum::<u64>();
            Ok(received.iter().map(|reader| reader.messages).sum())
        })?;
        links.into_iter().try_for_each(Link::close).map(|()| phase)
    }

    fn run(&self) -> Result<bool> {
        let (publish, mut faults) = (self.publish()?, 0);
        let replay = self.replay("replay", 1, &mut faults)?;
        let together = (self.readers > 1)
            .then(|| {
                self.replay(
                    &format!("{} readers", self.readers),
                    self.readers,
                    &mut faults,
                )
            })
            .transpose()?;
        let verdict = if faults == 0 { "CLEAN" } else { "FAULTY" };
        println!(
            "integrity        {verdict}: {} confirmed, {} replayed, {faults} out of sequence",
            publish.messages, replay.messages,
        );
        self.common.write(&json!({
            "scenario": "stream", "size": self.size, "readers": self.readers,
            "publish": publish, "replay": replay, "together": together, "out_of_sequence": faults,
        }))?;
        Ok(faults == 0)
    }

    fn call(&self, key: u16, fields: &[&[u8]]) -> Result<()> {
        let mut link = Link::open(&self.uris[0])?;
        link.call(key, fields)?;
        link.close()
    }
}

/// Returns whether each reader got all messages once and in order.
///
/// # Errors
/// A flag is wrong, the stream already exists, or the broker refuses a command.
pub fn stream(mut flags: Flags) -> Result<bool> {
    let (plan, keeps) = (Plan::take(&mut flags)?, flags.switch("keep"));
    flags.finish()?;
    let name = text(&plan.load.stream);
    plan.call(CREATE, &[&name, EMPTY_MAP])?;
    let outcome = plan.run();
    let deleted = if keeps {
        Ok(())
    } else {
        plan.call(DELETE, &[&name])
    };
    outcome.and_then(|is_clean| deleted.map(|()| is_clean))
}
