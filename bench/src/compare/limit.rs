//! `limit`: what the kernel's loopback and the disk give, without a broker.

use std::fs::OpenOptions;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;

use serde::{Deserialize, Serialize};

use super::bare::{connection, mirror_limit, next};
use crate::clock::{now_ns, seconds};
use crate::error::{Context, Error, Result};
use crate::flags::Flags;
use crate::load::bounded;
use crate::stats::procfs::own_cpu;
use crate::stats::{Latency, LatencySummary};
use crate::wire::{MessageTemplate, Properties};

/// Written at once: as producers do, and what large messages are faster with.
const WRITES_BYTES: [usize; 2] = [64 << 10, 512 << 10];
/// Pairs of threads that the round trip is tried with.
const PAIRS: usize = 5;
/// The file that the disk limit writes over and over.
const FILE_BYTES: usize = 256 << 20;
const QUEUE: &str = "bench-0000000";
const FRAME_MAX: usize = 131_072;

/// A limit's figures.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LimitReport {
    /// "limit".
    pub scenario: String,
    /// Messages per second.
    pub rate_per_s: f64,
    /// CPU seconds per million messages: of both sides; of a leader and its follower without their client.
    pub cpu_per_million: f64,
    /// Octets of a message in this measurement.
    pub message_bytes: usize,
    /// Messages that share an fdatasync; 0 for sockets.
    pub batch: usize,
    /// Of one write with its fdatasync.
    pub sync: Option<LatencySummary>,
    /// Of one message, there and back.
    #[serde(default)]
    pub round_trip: Option<LatencySummary>,
}

/// `limit --socket [--deliveries N] | --round-trip | --disk [--batch N] [--dir PATH] | --mirror [--in-line] [--dir PATH]`, with `--size N` and `--time S`.
///
/// # Errors
/// See [`Error`].
pub fn limit(mut flags: Flags) -> Result<bool> {
    let size = bounded(&mut flags, "size", 16, 64 << 20)?;
    let batch = bounded(&mut flags, "batch", 1, 1 << 20)?.max(1);
    let deliveries = bounded(&mut flags, "deliveries", 1, 1 << 20)?.max(1);
    let time_s = flags.seconds("time", 3.0)?;
    let folder = flags.text("dir")?.unwrap_or_else(|| ".".into());
    let json = flags.text("json")?;
    let socket = flags.switch("socket");
    let round_trip = flags.switch("round-trip");
    let disk = flags.switch("disk");
    let mirror = flags.switch("mirror");
    let in_line = mirror && flags.switch("in-line");
    flags.finish()?;
    let report = match (socket, round_trip, disk, mirror) {
        (true, false, false, false) => socket_limit(size, deliveries, time_s)?,
        (false, true, false, false) => round_trip_limit(size, time_s)?,
        (false, false, true, false) => disk_limit(size, batch, Path::new(&folder), time_s)?,
        (false, false, false, true) => mirror_limit(size, in_line, Path::new(&folder), time_s)?,
        _ => {
            let words = "limit needs --socket, --round-trip, --disk or --mirror";
            return Err(Error::Usage(words.into()));
        }
    };
    let latency = |what: &str, of: &Option<LatencySummary>| {
        let words = of.as_ref().map(|s| format!("; {what} takes {}", s.line()));
        words.unwrap_or_default()
    };
    println!(
        "{:.0} msg/s of {} octets, {:.2} CPU s/million{}{}",
        report.rate_per_s,
        report.message_bytes,
        report.cpu_per_million,
        latency("a sync", &report.sync),
        latency("there and back", &report.round_trip)
    );
    if let Some(path) = json {
        let text = serde_json::to_string(&report).map_err(|e| Error::Failed(e.to_string()))?;
        std::fs::write(&path, text).context(format!("writing {path}"))?;
    }
    Ok(true)
}

/// The octets that a broker's sockets see of a message, its publish and its deliveries, through one
/// loopback connection, from a thread that writes to one that reads. What is counted are deliveries. The best of several sizes of writes.
fn socket_limit(size: usize, deliveries: usize, time_s: f64) -> Result<LimitReport> {
    let time_s = time_s / WRITES_BYTES.len() as f64;
    let mut best: Option<LimitReport> = None;
    for write_bytes in WRITES_BYTES {
        let report = socket_rate(size, deliveries, write_bytes, time_s)?;
        best = best
            .filter(|best| best.rate_per_s >= report.rate_per_s)
            .or(Some(report));
    }
    best.ok_or_else(|| Error::Failed("nothing was measured".into()))
}

fn socket_rate(
    size: usize,
    deliveries: usize,
    write_bytes: usize,
    time_s: f64,
) -> Result<LimitReport> {
    let message = [publish(size), deliver(size).repeat(deliveries)].concat();
    let message_bytes = message.len() / deliveries;
    let block = message.repeat((write_bytes / message.len()).max(1));
    let listener = TcpListener::bind("127.0.0.1:0").context("binding")?;
    let address = listener.local_addr().context("binding")?;
    let (cpu, begin) = (own_cpu(), now_ns());
    let deadline = begin + (time_s * 1e9) as u64;
    let writer = thread::spawn(move || -> Result<()> {
        let mut out = TcpStream::connect(address).context("connecting")?;
        while now_ns() < deadline {
            out.write_all(&block).context("writing")?;
        }
        Ok(())
    });
    let (mut input, _) = listener.accept().context("accepting")?;
    let mut inbox = vec![0; 256 << 10];
    let mut bytes = 0u64;
    loop {
        match input.read(&mut inbox).context("reading")? {
            0 => break,
            n => bytes += n as u64,
        }
    }
    writer
        .join()
        .map_err(|_| Error::Failed("the writer panicked".into()))??;
    let elapsed_s = seconds(now_ns() - begin);
    let messages = bytes as f64 / message_bytes as f64;
    Ok(LimitReport {
        scenario: "limit".into(),
        rate_per_s: messages / elapsed_s,
        cpu_per_million: own_cpu().since(cpu).total_s() * 1e6 / messages,
        message_bytes,
        batch: 0,
        sync: None,
        round_trip: None,
    })
}

/// `size` octets through a loopback connection to another thread and back, one message at a time: what a client waits for, whatever the
/// broker does meanwhile. The best of several pairs of threads: much depends on which processors they get.
fn round_trip_limit(size: usize, time_s: f64) -> Result<LimitReport> {
    let median_us = |r: &LimitReport| r.round_trip.as_ref().map_or(f64::MAX, |l| l.p50_us);
    let time_s = time_s / PAIRS as f64;
    let mut best = round_trips(size, time_s)?;
    for _ in 1..PAIRS {
        let report = round_trips(size, time_s)?;
        if median_us(&report) < median_us(&best) {
            best = report;
        }
    }
    Ok(best)
}

fn round_trips(size: usize, time_s: f64) -> Result<LimitReport> {
    let size = size.max(1);
    let (mut near, far) = connection().context("connecting")?;
    let echo = thread::spawn(move || echo(far, size));
    let mut message = vec![0; size];
    let mut round_trip = Latency::new();
    let (cpu, begin) = (own_cpu(), now_ns());
    let deadline = begin + (time_s * 1e9) as u64;
    let (mut messages, mut now) = (0u64, begin);
    while now < deadline {
        near.write_all(&message).context("writing")?;
        near.read_exact(&mut message).context("reading")?;
        let after = now_ns();
        round_trip.record(after - now);
        now = after;
        messages += 1;
    }
    drop(near);
    echo.join()
        .map_err(|_| Error::Failed("the other end panicked".into()))??;
    Ok(LimitReport {
        scenario: "limit".into(),
        rate_per_s: messages as f64 / seconds(now - begin),
        cpu_per_million: own_cpu().since(cpu).total_s() * 1e6 / messages.max(1) as f64,
        message_bytes: size,
        batch: 0,
        sync: None,
        round_trip: round_trip.summary(),
    })
}

/// Sends each message of `size` octets back, until the other end hangs up.
fn echo(mut stream: TcpStream, size: usize) -> Result<()> {
    let mut message = vec![0; size];
    while next(&mut stream, &mut message).context("reading")? {
        stream.write_all(&message).context("writing")?;
    }
    Ok(())
}

/// Bodies of `size` octets, `batch` of them with one fdatasync, over a file that is written through
/// beforehand: nothing but data goes to the disk.
fn disk_limit(size: usize, batch: usize, folder: &Path, time_s: f64) -> Result<LimitReport> {
    let file_bytes = FILE_BYTES.max(size * batch);
    let file = tempfile::NamedTempFile::new_in(folder).context("temporary file")?;
    let file = OpenOptions::new()
        .write(true)
        .open(file.path())
        .context("temporary file")?;
    let zeros = vec![0; 1 << 20];
    for at in (0..file_bytes).step_by(zeros.len()) {
        file.write_all_at(&zeros, at as u64)
            .context("preallocating")?;
    }
    file.sync_all().context("fsync")?;
    let data: Vec<u8> = (0..size * batch).map(|i| (i % 251) as u8).collect();
    let mut sync = Latency::new();
    let (cpu, begin) = (own_cpu(), now_ns());
    let deadline = begin + (time_s * 1e9) as u64;
    let (mut at, mut batches, mut now) = (0usize, 0u64, begin);
    while now < deadline {
        if at + data.len() > file_bytes {
            at = 0;
        }
        file.write_all_at(&data, at as u64).context("writing")?;
        file.sync_data().context("fdatasync")?;
        at += data.len();
        batches += 1;
        let after = now_ns();
        sync.record(after - now);
        now = after;
    }
    let messages = (batches * batch as u64) as f64;
    Ok(LimitReport {
        scenario: "limit".into(),
        rate_per_s: messages / seconds(now - begin),
        cpu_per_million: own_cpu().since(cpu).total_s() * 1e6 / messages,
        message_bytes: size,
        batch,
        sync: sync.summary(),
        round_trip: None,
    })
}

fn publish(size: usize) -> Vec<u8> {
    let none = Properties::default();
    MessageTemplate::publish(1, "", QUEUE, false, &none, size, FRAME_MAX).bytes
}

fn deliver(size: usize) -> Vec<u8> {
    MessageTemplate::deliver(1, "bench", size, FRAME_MAX).bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_give_figures() {
        let socket = socket_limit(16, 1, 0.1).unwrap();
        assert!(socket.rate_per_s > 10_000.0, "{socket:?}");
        let fanout = socket_limit(16, 10, 0.1).unwrap();
        assert!(
            fanout.message_bytes < socket.message_bytes,
            "the publish is shared"
        );
        let trip = round_trip_limit(1024, 0.1).unwrap();
        let times = trip.round_trip.unwrap();
        assert_eq!(trip.message_bytes, 1024);
        // One at a time: the rate is what the latency allows.
        let rate = 1e6 / times.mean_us;
        assert!((trip.rate_per_s / rate - 1.0).abs() < 0.1, "{times:?}");
        let folder = tempfile::tempdir().unwrap();
        let disk = disk_limit(1024, 10, folder.path(), 0.1).unwrap();
        assert!(disk.sync.is_some_and(|s| s.count > 0) && disk.rate_per_s > 10.0);
    }
}
