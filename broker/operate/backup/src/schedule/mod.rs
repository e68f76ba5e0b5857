//! The scheduled backups of `leveret.backup.interval`.
//!
//! A thread runs the code of `leveret backup` and `leveret restore --verify` against its own node.
//! The nodes of a cluster do not coordinate: each backs up the whole cluster, so any one disk is
//! enough for a restore.

mod folder;

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret_ctl::protocol::{Answer, Failure, Reply, VERSION, exit};
use leveret_ctl::remote::Remote;
use leveret_host::thread::{self, JoinHandle};
use leveret_node::backup::awaits_restore;
use leveret_node::{Node, wall_ms};
use parking_lot::Mutex;

use self::folder::Folder;

/// How often the thread checks the folder's files and free space.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The wait after a first failure. It doubles with each further one, up to a quarter of the interval.
const RETRY_DELAY_MIN_MS: u64 = 10_000;

/// When the newest backup in the node's folder began.
#[derive(Default)]
struct Newest(Mutex<Option<u64>>);

/// When the newest verified backup of this node's schedule began, in milliseconds since 1970. Does
/// not block.
pub fn last_backup_ms(node: &Node) -> Option<u64> {
    *node.extension::<Newest>().0.lock()
}

/// The thread of a node's scheduled backups. Dropping it fails a backup in progress, and does not
/// wait for the thread, because the folder's disk may stall.
pub struct Schedule {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle,
}

impl Schedule {
    /// Starts the thread, unless the node has no schedule.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start(node: &Arc<Node>) -> io::Result<Option<Schedule>> {
        if node.config().backup.interval_ms == 0 {
            return Ok(None);
        }
        let is_stopped = Arc::new(AtomicBool::new(false));
        let worker = Worker {
            node: Arc::clone(node),
            is_stopped: Arc::clone(&is_stopped),
        };
        let thread = thread::spawn("backup", move || worker.run())?;
        Ok(Some(Schedule { is_stopped, thread }))
    }
}

impl Drop for Schedule {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Release);
        self.thread.thread().unpark();
    }
}

#[derive(Clone)]
struct Worker {
    node: Arc<Node>,
    is_stopped: Arc<AtomicBool>,
}

impl Worker {
    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    fn run(&self) {
        let node = &*self.node;
        let config = node.config().backup.clone();
        let dir = node.config().node.data_dir.join(&config.dir);
        // Each node's period differs a little, so that the nodes do not all work at the same time.
        let jitter_ms = leveret_host::random::fast() % config.interval_ms.div_ceil(20);
        let period_ms = config.interval_ms - jitter_ms;
        let (mut retry_at_ms, mut retry_delay_ms) = (0, 0_u64);
        while !self.is_stopped() {
            let now_ms = wall_ms();
            let mut folder = Folder::list(&dir, now_ms);
            let newest_ms = folder.newest_ms();
            *node.extension::<Newest>().0.lock() = newest_ms;
            // The node's own data may have grown. The next backup reports a lasting error.
            let _ = folder.keep(config.keep);
            let _ = folder.make_space(self.reserve_bytes(), 0, 0);
            let is_due = newest_ms.is_none_or(|newest_ms| now_ms - newest_ms >= period_ms);
            if is_due && node.now_ms() >= retry_at_ms && !awaits_restore(node.base()) {
                match self.back_up(&mut folder, now_ms) {
                    Ok(()) => retry_delay_ms = 0,
                    Err(_) if self.is_stopped() => {}
                    Err(error) => {
                        let doubled_ms = retry_delay_ms.saturating_mul(2).max(RETRY_DELAY_MIN_MS);
                        retry_delay_ms = doubled_ms.min(config.interval_ms / 4);
                        retry_at_ms = node.now_ms().saturating_add(retry_delay_ms);
                        tracing::warn!(
                            dir = %dir.display(),
                            %error,
                            retry_in_s = retry_delay_ms / 1000,
                            "the scheduled backup failed, so a restore would lack the changes \
                             since the last good one. Fix the cause; the node retries by itself"
                        );
                    }
                }
            }
            thread::park_timeout(POLL_INTERVAL);
        }
    }

    /// The free space below which the node raises its disk alarm, or cannot create a segment.
    fn reserve_bytes(&self) -> u64 {
        let limit_bytes = self.node.monitor().limits().disk_bytes();
        limit_bytes.saturating_add(self.node.config().journal.segment_size_bytes)
    }

    fn back_up(&self, folder: &mut Folder, now_ms: u64) -> Result<(), Box<dyn Error>> {
        let file = folder.prepare()?;
        let mut written_bytes = 0;
        let mut make_space = |next_bytes| {
            folder.make_space(self.reserve_bytes(), written_bytes, next_bytes)?;
            written_bytes += next_bytes;
            Ok(())
        };
        let written = crate::tool::write_verified(self.own_node(), &file, &mut make_space);
        let summary = written.map_err(|failure| {
            // The next attempt deletes the file if this fails.
            let _ = folder.prepare();
            let text = failure.text.trim_start_matches("Error:\n");
            text.lines().next().unwrap_or_default().to_owned()
        })?;
        let path = folder.add(&file, now_ms)?;
        tracing::info!(file = %path.display(), summary, "the scheduled backup is verified");
        Ok(())
    }

    /// Answers the requests of a backup without a socket.
    fn own_node(&self) -> Remote {
        let worker = self.clone();
        Remote::with_transport(move |request, _timeout| {
            if worker.is_stopped() {
                return Err(Failure::new(exit::UNAVAILABLE, "the node is stopping"));
            }
            Ok(Reply {
                v: VERSION,
                node: worker.node.name().to_owned(),
                result: Answer::Ok(crate::handle(&worker.node, &request)?),
            })
        })
    }
}
