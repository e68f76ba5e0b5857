//! `limit --mirror`: what the system takes for a message that is confirmed alone, once it is on the disks of two nodes.
//!
//! A leader and a follower that do nothing but read, write and sync: no AMQP, no Raft, no third node, no timers. Each has a thread for
//! its disk, as a node has that is heard while its disk stalls; or syncs in line, which is the least that can be done.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, Scope};

use super::limit::LimitReport;
use crate::clock::{now_ns, seconds};
use crate::error::{Context, Result};
use crate::stats::Latency;
use crate::stats::procfs::{own_cpu, thread_cpu};

/// The file that each writes over and over.
const FILE_BYTES: usize = 16 << 20;
/// Of a confirm, an acknowledgement, and a follower's answer: a basic.ack with its frame.
const ANSWER_BYTES: usize = 21;

/// A file that is written through beforehand: nothing but data goes to the disk.
struct Log {
    file: File,
    record: Vec<u8>,
    at: usize,
}

impl Log {
    fn new(folder: &Path, size: usize) -> io::Result<Log> {
        let file = tempfile::tempfile_in(folder)?;
        file.write_all_at(&vec![0; FILE_BYTES.max(size)], 0)?;
        file.sync_all()?;
        let record = vec![1; size];
        Ok(Log {
            file,
            record,
            at: 0,
        })
    }

    fn append(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.record, self.at as u64)?;
        self.at += self.record.len();
        if self.at + self.record.len() > FILE_BYTES {
            self.at = 0;
        }
        self.file.sync_data()
    }
}

/// Who writes and syncs a log.
enum Disk {
    InLine(Log),
    Thread(Sender<()>, Receiver<io::Result<()>>),
}

impl Disk {
    fn new<'s>(scope: &'s Scope<'s, '_>, mut log: Log, in_line: bool) -> Disk {
        if in_line {
            return Disk::InLine(log);
        }
        let ((ask, asked), (tell, told)) = (channel(), channel());
        scope.spawn(move || asked.iter().try_for_each(|()| tell.send(log.append())));
        Disk::Thread(ask, told)
    }

    /// Returns when a record is synced, and `meanwhile` is done.
    fn append(&mut self, meanwhile: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        match self {
            Disk::InLine(log) => meanwhile().and_then(|()| log.append()),
            Disk::Thread(ask, told) => {
                ask.send(()).map_err(io::Error::other)?;
                meanwhile()?;
                told.recv().map_err(io::Error::other)?
            }
        }
    }
}

/// Both ends of one, on loopback.
pub(super) fn connection() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    Ok((near, far))
}

/// Reads the next message; `false`: the other end has hung up.
pub(super) fn next(stream: &mut TcpStream, message: &mut [u8]) -> io::Result<bool> {
    match stream.read_exact(message) {
        Err(e) if e.kind() == ErrorKind::UnexpectedEof => Ok(false),
        other => other.map(|()| true),
    }
}

fn follow(mut leader: TcpStream, mut disk: Disk, size: usize) -> io::Result<()> {
    let mut message = vec![0; size];
    while next(&mut leader, &mut message)? {
        disk.append(|| Ok(()))?;
        leader.write_all(&[0; ANSWER_BYTES])?;
    }
    Ok(())
}

fn lead(streams: [TcpStream; 3], mut disk: Disk, size: usize) -> io::Result<()> {
    let [mut publisher, mut consumer, mut follower] = streams;
    let (mut message, mut answer) = (vec![0; size], [0; ANSWER_BYTES]);
    while next(&mut publisher, &mut message)? {
        // It is there by now: nobody is woken for it.
        consumer.read_exact(&mut answer)?;
        disk.append(|| follower.write_all(&message))?;
        follower.read_exact(&mut answer)?;
        consumer.write_all(&message)?;
        publisher.write_all(&answer)?;
    }
    Ok(())
}

/// Publishes, consumes and acknowledges one message at a time. The CPU time is that of all other threads.
fn client(streams: [TcpStream; 2], size: usize, time_s: f64) -> io::Result<LimitReport> {
    let [mut publisher, mut consumer] = streams;
    let (mut message, mut answer) = (vec![0; size], [0; ANSWER_BYTES]);
    let mut confirm = Latency::new();
    let (all, own, begin) = (own_cpu(), thread_cpu(), now_ns());
    let deadline = begin + (time_s * 1e9) as u64;
    let (mut messages, mut now) = (0u64, begin);
    while now < deadline {
        consumer.write_all(&answer)?;
        publisher.write_all(&message)?;
        publisher.read_exact(&mut answer)?;
        consumer.read_exact(&mut message)?;
        let after = now_ns();
        confirm.record(after - now);
        now = after;
        messages += 1;
    }
    let cpu = own_cpu().since(all).since(thread_cpu().since(own));
    Ok(LimitReport {
        scenario: "limit".into(),
        rate_per_s: messages as f64 / seconds(now - begin),
        cpu_per_million: cpu.total_s() * 1e6 / messages.max(1) as f64,
        message_bytes: size,
        batch: 1,
        sync: None,
        round_trip: confirm.summary(),
    })
}

/// Messages of `size` octets, with both logs in `folder`.
pub fn mirror_limit(size: usize, in_line: bool, folder: &Path, time_s: f64) -> Result<LimitReport> {
    let size = size.max(1);
    let measured = thread::scope(|scope| {
        let disk = || Log::new(folder, size).map(|log| Disk::new(scope, log, in_line));
        let (first, second) = (disk()?, disk()?);
        let (publisher, consumer, between) = (connection()?, connection()?, connection()?);
        let follower = scope.spawn(move || follow(between.1, second, size));
        let leader = scope.spawn(move || lead([publisher.1, consumer.1, between.0], first, size));
        let report = client([publisher.0, consumer.0], size, time_s);
        // Who failed first has hung up on the others.
        for node in [follower, leader] {
            let panicked = |_| io::Error::other("a thread panicked");
            node.join().map_err(panicked)??;
        }
        report
    });
    measured.context("a bare leader and its follower")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_go_round_one_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        for in_line in [false, true] {
            let report = mirror_limit(100, in_line, folder.path(), 0.1).unwrap();
            let confirm = report.round_trip.unwrap();
            let rate = 1e6 / confirm.mean_us;
            assert!((report.rate_per_s / rate - 1.0).abs() < 0.1, "{confirm:?}");
        }
    }
}
