//! `stream`: fills a new stream through RabbitMQ's stream protocol, and replays it: with one
//! reader, with several, with a filter and from the disk.
//! Clients connect to the nodes that the broker names, as libraries do.

mod clients;
mod link;

use std::fs::File;
use std::path::Path;

use serde::Serialize;
use serde_json::json;

use self::clients::{FilterValues, Load, message_prefix};
use self::link::{CREATE, DELETE, EMPTY_MAP, Link, text};
use crate::clock::{now_ns, seconds};
use crate::error::{Context, Result};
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

/// Writes the files below `path` to the disk, and drops them from the page cache.
fn evict(path: &Path) -> std::io::Result<()> {
    let result = if path.is_dir() {
        std::fs::read_dir(path).and_then(|mut all| all.try_for_each(|entry| evict(&entry?.path())))
    } else if path.is_file() {
        File::open(path).and_then(|file| {
            file.sync_data()?;
            #[cfg(target_os = "linux")]
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            Ok(())
        })
    } else {
        Ok(())
    };
    // The broker may delete a file meanwhile.
    result.or_else(|error| if path.exists() { Err(error) } else { Ok(()) })
}

/// The readers of one phase.
#[derive(Clone, Copy, Default)]
struct Readers {
    count: usize,
    /// The distance between the offsets at which they start.
    distance: u64,
    is_filtered: bool,
}

struct Plan {
    uris: Vec<Uri>,
    load: Load,
    size: usize,
    messages: u64,
    time_s: f64,
    readers: usize,
    data_dirs: Vec<String>,
    common: Common,
}

impl Plan {
    fn take(flags: &mut Flags) -> Result<Plan> {
        let uris = Uri::of_protocol(flags.text("uri")?, "rabbitmq-stream", 5552)?;
        let size = bounded(flags, "size", 100, 64 << 20)?.max(8);
        let stream = flags.text("stream")?;
        let filter = FilterValues {
            count: bounded(flags, "filter-values", 0, 100)? as u64,
            run: bounded(flags, "filter-run", 1, 1 << 30)?.max(1) as u64,
        };
        Ok(Plan {
            load: Load {
                stream: stream.unwrap_or_else(|| format!("bench-{}", std::process::id())),
                reference: flags.text("publisher-name")?.unwrap_or_default(),
                prefix: message_prefix(size, bounded(flags, "properties", 0, 100_000)?),
                filter: (filter.count > 0).then_some(filter),
                batch: bounded(flags, "batch", 100, 10_000)? as u64,
                window: bounded(flags, "confirm-window", 10_000, 50_000)?.max(1) as u64,
                credit: bounded(flags, "credit", 10, 10_000)?.max(1) as u16,
            },
            size,
            messages: flags.count("messages", 1_000_000)?.max(1),
            time_s: flags.seconds("time", f64::INFINITY)?,
            readers: bounded(flags, "readers", 10, 1000)?,
            data_dirs: flags.all("evict")?,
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

    /// Reads to the end of the stream with each client, and adds to `faults`.
    fn replay(&self, title: &str, readers: Readers, faults: &mut u64) -> Result<Phase> {
        stop::check()?;
        let mut links = in_parallel(1..=readers.count, |number| self.connect_reader(number))?;
        let phase = Phase::measure(title, &self.common.broker, || {
            let received = in_parallel(links.iter_mut().zip(0..), |(link, index)| {
                self.load
                    .read(link, index * readers.distance, readers.is_filtered)
            })?;
            *faults += received.iter().map(|reader| reader.faults).sum::<u64>();
            Ok(received.iter().map(|reader| reader.messages).sum())
        })?;
        links.into_iter().try_for_each(Link::close).map(|()| phase)
    }

    fn run(&self) -> Result<bool> {
        let (publish, mut faults) = (self.publish()?, 0);
        let one = Readers {
            count: 1,
            ..Readers::default()
        };
        let replay = self.replay("replay", one, &mut faults)?;
        let mut replay_if = |is_wanted: bool, title: &str, readers| {
            is_wanted
                .then(|| self.replay(title, readers, &mut faults))
                .transpose()
        };
        let count = self.readers;
        let is_filtered = self.load.filter.is_some();
        let together = replay_if(
            count > 1,
            &format!("{count} readers"),
            Readers { count, ..one },
        )?;
        let spread = Readers {
            count,
            distance: publish.messages / count.max(1) as u64,
            ..one
        };
        let apart = replay_if(count > 1, &format!("{count} apart"), spread)?;
        let filtered = replay_if(is_filtered, "filtered", Readers { is_filtered, ..one })?;
        for folder in &self.data_dirs {
            let found = std::fs::metadata(folder);
            found
                .and_then(|_| evict(Path::new(folder)))
                .context(format!("evict {folder}"))?;
        }
        let cold = replay_if(!self.data_dirs.is_empty(), "from the disk", one)?;
        let verdict = if faults == 0 { "CLEAN" } else { "FAULTY" };
        println!(
            "integrity        {verdict}: {} confirmed, {} replayed, {faults} out of sequence",
            publish.messages, replay.messages,
        );
        self.common.write(&json!({
            "scenario": "stream", "size": self.size, "readers": self.readers,
            "publish": publish, "replay": replay, "together": together, "apart": apart,
            "filtered": filtered, "cold": cold, "out_of_sequence": faults,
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
