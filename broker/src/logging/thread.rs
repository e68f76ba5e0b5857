//! Writes each log output on its own thread.
//!
//! A full pipe or a stalled disk blocks the writer. On a runtime worker, that would stall all
//! connections and the cluster's heartbeats.
//!
//! Lines collect in one byte buffer. A channel would allocate for each line and costs more CPU.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tracing_subscriber::fmt::MakeWriter;

/// Maximum bytes queued for one output. Further lines are dropped and counted.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// How long an exiting process waits for its outputs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static OUTPUTS: Mutex<Vec<Arc<Output>>> = Mutex::new(Vec::new());

#[derive(Default)]
struct Output {
    lines: Mutex<Lines>,
    changed: Condvar,
}

#[derive(Default)]
struct Lines {
    waiting: Vec<u8>,
    is_writing: bool,
    lost: u64,
    /// No further line comes, so the thread ends once it has written the waiting ones.
    is_closed: bool,
}

/// Closes its output when the last writer is dropped.
struct Open(Arc<Output>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.lines.lock().is_closed = true;
        self.0.changed.notify_all();
    }
}

/// A writer that queues lines for an output's thread without blocking.
#[derive(Clone)]
pub struct LogThread(Arc<Open>);

impl LogThread {
    /// Starts the thread of an output.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start<W>(output: W) -> Result<LogThread, String>
    where
        W: for<'w> MakeWriter<'w> + Send + 'static,
    {
        let shared = Arc::new(Output::default());
        let mine = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("log".into())
            .spawn(move || {
                mine.write_to(&output);
                OUTPUTS.lock().retain(|other| !Arc::ptr_eq(other, &mine));
            })
            .map_err(|e| format!("cannot start the thread of a log: {e}"))?;
        OUTPUTS.lock().push(Arc::clone(&shared));
        Ok(LogThread(Arc::new(Open(shared))))
    }
}

impl<'w> MakeWriter<'w> for LogThread {
    type Writer = LogThread;

    fn make_writer(&'w self) -> LogThread {
        self.clone()
    }
}

impl Write for LogThread {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let Open(output) = &*self.0;
        let mut lines = output.lines.lock();
        if lines.waiting.len() + line.len() > WAITING_BYTES_MAX {
            lines.lost += 1;
        } else {
            lines.waiting.extend_from_slice(line);
            output.changed.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Output {
    fn write_to<W: for<'w> MakeWriter<'w>>(&self, output: &W) {
        let mut lines = self.lines.lock();
        loop {
            while lines.waiting.is_empty() {
                if lines.is_closed {
                    return;
                }
                self.changed.wait(&mut lines);
            }
            let text = std::mem::take(&mut lines.waiting);
            let lost = std::mem::take(&mut lines.lost);
            lines.is_writing = true;
            MutexGuard::unlocked(&mut lines, || {
                // A failed log write has nowhere to be reported.
                let _ = output.make_writer().write_all(&text);
                if lost > 0 {
                    tracing::warn!(
                        lines = lost,
                        "log lines were lost because the output stalled. Check the log collector \
                         or the disk"
                    );
                }
            });
            lines.is_writing = false;
            self.changed.notify_all();
        }
    }
}

/// Waits until everything is written, for at most [`FLUSH_TIMEOUT`].
pub fn finish() {
    let until = Instant::now() + FLUSH_TIMEOUT;
    for output in OUTPUTS.lock().iter() {
        let mut lines = output.lines.lock();
        while lines.is_writing || !lines.waiting.is_empty() {
            if output.changed.wait_until(&mut lines, until).timed_out() {
                break;
            }
        }
    }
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
        let mut log = LogThread::start(move || output.clone()).unwrap();
        let nobody_reads = pipe.is_read.lock();
        for _ in 0..3 * WAITING_BYTES_MAX / 1024 {
            log.write_all(&[b'x'; 1024]).unwrap();
        }
        drop(nobody_reads);
        finish();
        // The output gets the batch that the thread had already taken, plus a full queue.
        let bytes = *pipe.bytes.lock();
        assert!((WAITING_BYTES_MAX..=2 * WAITING_BYTES_MAX).contains(&bytes));
    }
}
