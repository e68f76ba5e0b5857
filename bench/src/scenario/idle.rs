//! `idle`: what connections, queues and consumers cost a broker while nothing happens.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde::{Deserialize, Serialize};

use super::progress::shown;
use super::run::Common;
use crate::clock::{now_ns, seconds};
use crate::error::{Error, Result};
use crate::flags::Flags;
use crate::load::{bounded, take_arguments, take_uris};
use crate::net::{Client, QueueOptions};
use crate::stats::procfs::{Broker, Memory};
use crate::stop;

/// The broker's memory before and after.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct IdleReport {
    /// "idle".
    pub scenario: String,
    /// Connections opened: fewer than were wanted if a signal came.
    pub connections: usize,
    /// Channels opened on each of them.
    pub channels: usize,
    /// Queues declared: fewer than were wanted if that took too long, or a signal came.
    pub queues: usize,
    /// Consumers, each on one of the connections.
    pub consumers: usize,
    /// Seconds that opening and declaring took.
    pub setup_s: f64,
    /// Connections and queues in a second of that.
    pub setup_per_s: f64,
    /// With nothing but one connection.
    pub before: Memory,
    /// With all of it, after the hold.
    pub after: Memory,
    /// Growth of resident memory per connection or queue, KiB; `None` without any.
    pub rss_kib_each: Option<f64>,
    /// Growth of memory not backed by files per connection or queue, KiB; `None` without any.
    pub anon_kib_each: Option<f64>,
    /// CPU seconds that the broker used during the hold.
    pub hold_cpu_s: f64,
    /// Length of the hold.
    pub hold_s: f64,
    /// The broker's CPU during the hold, in percent of one core.
    pub cpu_percent: f64,
    /// The verdict: queues and connections that were gone after it.
    pub lost: u64,
}

/// Takes its flags and runs; false if the verdict finds a fault.
///
/// # Errors
/// See [`Error`].
pub fn idle(mut flags: Flags) -> Result<bool> {
    let uris = take_uris(&mut flags)?;
    let connections = bounded(&mut flags, "connections", 0, 60_000)?;
    let channels = bounded(&mut flags, "channels", 1, 2047)?;
    let queues = bounded(&mut flags, "queues", 0, 1_000_000)?;
    let consumers = bounded(&mut flags, "consumers", 0, 60_000)?;
    if consumers > 0 && queues == 0 {
        return Err(Error::Usage("--consumers needs --queues".into()));
    }
    let options = QueueOptions {
        durable: flags.switch("durable"),
        arguments: take_arguments(&mut flags)?,
        ..QueueOptions::default()
    };
    let keep = flags.switch("keep");
    let give_up_s = flags.seconds("give-up", f64::INFINITY)?;
    let hold_s = flags.seconds("hold", 5.0)?;
    let common = Common::take(&mut flags, &uris)?;
    flags.finish()?;
    if common.broker.pids.is_empty() {
        return Err(Error::Usage(
            "idle needs the broker's process: --broker-pid".into(),
        ));
    }
    raise_descriptor_limit();
    let mut control = Client::open(&uris[0])?;
    let queue = |n: usize| format!("bench-idle-{n:07}");
    stop::sleep(hold_s);
    let before = common.broker.memory();
    let start = now_ns();
    let done = &AtomicU64::new(0);
    let set_up = || -> Result<(Vec<Client>, usize)> {
        let mut open = Vec::with_capacity(connections);
        while open.len() < connections && !stop::asked() {
            let mut client = Client::open(&uris[open.len() % uris.len()])?;
            for channel in 2..=channels {
                client.open_channel(channel as u16)?;
            }
            open.push(client);
            done.fetch_add(1, Relaxed);
        }
        let mut declared = 0;
        while declared < queues && seconds(now_ns() - start) < give_up_s && !stop::asked() {
            control.declare_queue(&queue(declared), &options)?;
            declared += 1;
            done.fetch_add(1, Relaxed);
        }
        for n in (0..consumers).take_while(|_| declared > 0 && !stop::asked()) {
            let mut client = Client::open(&uris[n % uris.len()])?;
            client.consume(&queue(n % declared), "idle", false)?;
            open.push(client);
            done.fetch_add(1, Relaxed);
        }
        Ok((open, declared))
    };
    let (open, queues) = shown(common.quiet, "set up", done, set_up)?;
    let consumers = open.len().saturating_sub(connections);
    let connections = open.len();
    let setup_s = seconds(now_ns() - start);
    let (after, hold_cpu_s, hold_s) = hold(&common.broker, hold_s);
    let each = |before: u64, after: u64| {
        let objects = connections + queues;
        (objects > 0).then(|| (after as f64 - before as f64) / objects as f64)
    };
    let mut lost = 0;
    for name in (0..queues).map(queue) {
        if !control.has_queue(&uris[0], &name)? {
            lost += 1;
        } else if !keep {
            control.delete_queue(&name)?;
        }
    }
    for client in open {
        lost += u64::from(client.close().is_err());
    }
    control.close()?;
    let report = IdleReport {
        scenario: "idle".into(),
        connections,
        channels,
        queues,
        consumers,
        setup_s,
        setup_per_s: (connections + queues) as f64 / setup_s,
        before,
        after,
        rss_kib_each: each(before.rss_kib, after.rss_kib),
        anon_kib_each: each(before.anon_kib, after.anon_kib),
        hold_cpu_s,
        hold_s,
        cpu_percent: 100.0 * hold_cpu_s / hold_s.max(1e-9),
        lost,
    };
    print!("{}", table(&report));
    common.write(&report)?;
    Ok(lost == 0)
}

/// Memory after so many seconds, the CPU seconds in them, and how many they were: fewer if a signal came.
fn hold(broker: &Broker, hold_s: f64) -> (Memory, f64, f64) {
    let (cpu, begin) = (broker.cpu(), now_ns());
    stop::sleep(hold_s);
    let held_s = seconds(now_ns() - begin);
    (broker.memory(), broker.cpu().since(cpu).total_s(), held_s)
}

/// Many connections need many descriptors; what the system does not give shows as an error later.
pub fn raise_descriptor_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    let _ = setrlimit(Resource::Nofile, limit);
}

fn table(r: &IdleReport) -> String {
    let mib = |m: Memory| {
        format!(
            "{:.1} MiB ({:.1} anonymous)",
            m.rss_kib as f64 / 1024.0,
            m.anon_kib as f64 / 1024.0
        )
    };
    let each = |kib: Option<f64>| kib.map_or("-".into(), |kib| format!("{kib:.2} KiB"));
    format!(
        "objects          {} connections of {} channels, {} queues, {} consumers, in {:.2} s\n\
         before           {}\n\
         after            {}\n\
         each             {} ({} anonymous)\n\
         CPU              {:.2} s in {:.1} s of idling, {:.2} % of a core\n\
         integrity        {}: {} lost\n",
        r.connections,
        r.channels,
        r.queues,
        r.consumers,
        r.setup_s,
        mib(r.before),
        mib(r.after),
        each(r.rss_kib_each),
        each(r.anon_kib_each),
        r.hold_cpu_s,
        r.hold_s,
        r.cpu_percent,
        if r.lost == 0 { "CLEAN" } else { "FAULTY" },
        r.lost
    )
}
