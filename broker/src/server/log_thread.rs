//! Writes each log output on its own thread.
//!
//! A full pipe or a stalled disk blocks the writer. On a runtime worker, that would stall all
//! connections and the cluster's heartbeats.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use parking_lot::Mutex;
use tracing_subscriber::fmt::MakeWriter;

/// Maximum bytes queued for one output. Further lines are dropped and counted.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// How long an exiting process waits for its outputs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static OUTPUTS: Mutex<Vec<Sender<Message>>> = Mutex::new(Vec::new());

enum Message {
    Line(Vec<u8>),
    /// The thread drops this sender once it has written everything that is queued.
    Flush(Sender<()>),
}

/// Bounds an output's channel, which has no limit of its own, by bytes.
#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    dropped_lines: AtomicU64,
}

/// A writer that queues lines for an output's thread without blocking.
pub struct LogThread {
    queue: Sender<Message>,
    backlog: Arc<Backlog>,
}

impl LogThread {
    /// Starts the thread of an output.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start<W>(output: W) -> Result<LogThread, String>
    where
        W: for<'w> MakeWriter<'w> + Send + 'static,
    {
        let (queue, messages) = unbounded();
        let backlog = Arc::new(Backlog::default());
        let shared = Arc::clone(&backlog);
        std::thread::Builder::new()
            .name("log".into())
            .spawn(move || write_batches(&messages, &shared, &output))
            .map_err(|e| format!("cannot start the thread of a log: {e}"))?;
        OUTPUTS.lock().push(queue.clone());
        Ok(LogThread { queue, backlog })
    }
}

impl<'w> MakeWriter<'w> for LogThread {
    type Writer = &'w LogThread;

    fn make_writer(&'w self) -> &'w LogThread {
        self
    }
}

impl Write for &LogThread {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let reserve =
            |bytes: usize| Some(bytes + line.len()).filter(|sum| *sum <= QUEUED_BYTES_MAX);
        let queued = self
            .backlog
            .bytes
            .fetch_update(Relaxed, Relaxed, reserve)
            .is_ok()
            && self.queue.send(Message::Line(line.to_vec())).is_ok();
        if !queued {
            self.backlog.dropped_lines.fetch_add(1, Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// An output's thread: writes all queued lines with one call, then waits for more.
fn write_batches<W>(messages: &Receiver<Message>, backlog: &Backlog, output: &W)
where
    W: for<'w> MakeWriter<'w>,
{
    let mut flushes = Vec::new();
    for first in messages {
        let mut batch = Vec::new();
        for message in std::iter::once(first).chain(messages.try_iter()) {
            match message {
                Message::Line(line) => batch.extend_from_slice(&line),
                Message::Flush(done) => flushes.push(done),
            }
        }
        // Released only after the loop, so that the queue's limit also bounds the batch.
        backlog.bytes.fetch_sub(batch.len(), Relaxed);
        let dropped = backlog.dropped_lines.swap(0, Relaxed);
        // A failed log write has nowhere to be reported.
        let _ = output.make_writer().write_all(&batch);
        if dropped > 0 {
            tracing::warn!(lines = dropped, "the log stood still, and lacks lines");
        }
        if messages.is_empty() {
            flushes.clear();
        }
    }
}

/// Waits until everything is written, for at most [`FLUSH_TIMEOUT`].
pub fn finish() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    let (done, all_done) = bounded(0);
    for output in OUTPUTS.lock().iter() {
        // An output whose thread has exited has nothing to wait for.
        let _ = output.send(Message::Flush(done.clone()));
    }
    drop(done);
    // Returns when every thread has dropped its sender, or at the deadline.
    let _ = all_done.recv_deadline(deadline);
}

/// Flushes the logs when dropped.
pub struct Finish;

impl Drop for Finish {
    fn drop(&mut self) {
        finish();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Default)]
    struct Pipe {
        is_read: Arc<Mutex<()>>,
        bytes: Arc<Mutex<usize>>,
    }

    impl Write for Pipe {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            let _is_read = self.is_read.lock();
            *self.bytes.lock() += bytes.len();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn stalled_output_does_not_block_logging() {
        let pipe = Pipe::default();
        let output = pipe.clone();
        let log = LogThread::start(move || output.clone()).unwrap();
        let stall = pipe.is_read.lock();
        for _ in 0..3 * QUEUED_BYTES_MAX / 1024 {
            log.make_writer().write_all(&[b'x'; 1024]).unwrap();
        }
        drop(stall);
        finish();
        // The output gets the batch that the thread had already taken, plus a full queue.
        let bytes = *pipe.bytes.lock();
        assert!((QUEUED_BYTES_MAX..=2 * QUEUED_BYTES_MAX).contains(&bytes));
    }
}
