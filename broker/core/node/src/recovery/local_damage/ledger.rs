//! The file `damage/report.json`: the unacknowledged losses and the time of the last scrub. Beside
//! it lie copies of the damaged bytes.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_host::sync::WaitMutex;
use leveret_queue::Seq;
use leveret_stats::Loss;
use leveret_storage::DamagedRange;
use leveret_storage::disk::{Disk, small};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const VERSION: u32 = 1;
const FILE: &str = "report.json";
/// Limit on the file's size when it is read.
const FILE_BYTES_MAX: usize = 64 << 20;
/// Limit on the losses that are listed one by one. The log has all of them.
const LOSSES_MAX: usize = 2000;
/// Limit on the ranges of numbers that one loss lists.
const RANGES_MAX: usize = 100;
/// Limit on the copies of damaged bytes.
const COPIES_MAX: usize = 32;
/// Limit on the size of one copy.
const COPY_BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Stored {
    version: u32,
    last_scrub_ms: u64,
    losses: Vec<Loss>,
}

/// The report file and its content.
pub(super) struct Ledger {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    state: Mutex<Stored>,
    /// Held during a change, so that readers of `state` never wait for the disk. It is `true` while
    /// the file lacks a change.
    is_unsaved: WaitMutex<bool>,
}

/// A loss that is not that of one known queue.
pub(super) fn general_loss(cause: String) -> Loss {
    Loss {
        cause,
        ..Loss::default()
    }
}

/// The loss of a queue's messages with the numbers in these sorted ranges.
pub(super) fn queue_loss(vhost: &str, queue: &str, seqs: &[Range<Seq>], cause: &str) -> Loss {
    let mut merged: Vec<Range<Seq>> = Vec::new();
    for range in seqs {
        match merged.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => merged.push(range.clone()),
        }
    }
    let text = |range: &Range<Seq>| match range.end {
        Seq::MAX => format!("from {} on", range.start),
        end if end - range.start == 1 => range.start.to_string(),
        end => format!("{}-{}", range.start, end - 1),
    };
    let mut listed: Vec<String> = merged.iter().take(RANGES_MAX).map(text).collect();
    if let Some(last) = merged.last().filter(|_| merged.len() > RANGES_MAX) {
        listed.push(format!("and others up to {}", last.end - 1));
    }
    let mut loss = general_loss(cause.to_owned());
    (loss.vhost, loss.queue) = (vhost.to_owned(), queue.to_owned());
    loss.messages = merged.iter().map(|range| range.end - range.start).sum();
    loss.numbers = listed.join(", ");
    loss
}

/// Whether a data directory has losses that the operator has not acknowledged.
pub(crate) fn has_losses(disk: &Arc<dyn Disk>, data_dir: &Path) -> bool {
    !Ledger::open(Arc::clone(disk), data_dir).losses().is_empty()
}

impl Ledger {
    /// Reads the file. One that cannot be read counts as a loss, because it may have listed some.
    pub(super) fn open(disk: Arc<dyn Disk>, data_dir: &Path) -> Ledger {
        let dir = data_dir.join("damage");
        let path = dir.join(FILE);
        let read = small::read(&*disk, &path, FILE_BYTES_MAX).and_then(|bytes| match bytes {
            Some(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::other),
            None => Ok(Stored::default()),
        });
        let stored = read.unwrap_or_else(|error| Stored {
            losses: vec![general_loss(format!(
                "{} cannot be read ({error}), and may have listed losses. See the earlier log",
                path.display()
            ))],
            ..Stored::default()
        });
        Ledger {
            disk,
            dir,
            state: Mutex::new(stored),
            is_unsaved: WaitMutex::new(false),
        }
    }

    pub(super) fn losses(&self) -> Vec<Loss> {
        self.state.lock().losses.clone()
    }

    pub(super) fn last_scrub_ms(&self) -> u64 {
        self.state.lock().last_scrub_ms
    }

    /// Stores a change durably. If the disk is full and `may_defer` is set, the change is kept in
    /// memory until [`Ledger::save_deferred`] succeeds. After any other error nothing has changed.
    fn change(&self, may_defer: bool, change: impl FnOnce(&mut Stored)) -> io::Result<()> {
        let mut is_unsaved = self.is_unsaved.lock();
        let mut stored = self.state.lock().clone();
        stored.version = VERSION;
        change(&mut stored);
        let json = serde_json::to_vec_pretty(&stored)?;
        let saved = self.disk.create_dir_all(&self.dir);
        match saved.and_then(|()| small::replace(&*self.disk, &self.dir.join(FILE), &json)) {
            Ok(()) => *is_unsaved = false,
            Err(e) if may_defer && e.kind() == io::ErrorKind::StorageFull => *is_unsaved = true,
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot write the damage report; queues with a damaged message wait until \
                     that succeeds. Check the disk and the permissions of the data directory"
                );
                return Err(error);
            }
        }
        *self.state.lock() = stored;
        Ok(())
    }

    pub(super) fn save_deferred(&self) {
        if *self.is_unsaved.lock() {
            let _ = self.change(true, |_| {});
        }
    }

    /// Adds losses. One that is listed already, as after a crash, is not listed twice.
    pub(super) fn add(&self, losses: &[Loss], now_ms: u64) -> io::Result<()> {
        self.change(true, |stored| {
            for loss in losses {
                leveret_host::reached("a loss is reported");
                let mut loss = loss.clone();
                let mut listed = stored.losses.iter();
                let is_listed = listed.any(|known| {
                    loss.at_ms = known.at_ms;
                    *known == loss
                });
                loss.at_ms = now_ms;
                match stored.losses.get_mut(LOSSES_MAX) {
                    _ if is_listed => {}
                    None => stored.losses.push(loss),
                    Some(rest) => {
                        let messages = rest.messages + loss.messages;
                        *rest = general_loss(format!(
                            "further queues lost {messages} messages. The log lists them"
                        ));
                        (rest.at_ms, rest.messages) = (now_ms, messages);
                    }
                }
            }
        })
    }

    /// Removes the losses that an operator has been shown.
    pub(super) fn acknowledge(&self, shown: &[Loss]) {
        let remove = |stored: &mut Stored| stored.losses.retain(|loss| !shown.contains(loss));
        if self.change(false, remove).is_ok() {
            tracing::info!(losses = shown.len(), "lost data was acknowledged");
        }
    }

    pub(super) fn set_last_scrub(&self, at_ms: u64) {
        if self.change(true, |s| s.last_scrub_ms = at_ms).is_err() {
            self.state.lock().last_scrub_ms = at_ms;
        }
    }

    /// Keeps damaged bytes for an operator, if they can be read and there is space.
    pub(super) fn keep_copy(&self, range: &DamagedRange) {
        let name = range.damage.path.file_name().unwrap_or_default();
        let name = format!("{}-{}.damaged", name.display(), range.damage.offset);
        let names = self.disk.list(&self.dir);
        if names.is_ok_and(|names| names.len() <= COPIES_MAX && !names.contains(&name))
            && let Some(bytes) = range.raw_bytes(&*self.disk, COPY_BYTES_MAX)
        {
            let _ = small::replace(&*self.disk, &self.dir.join(name), &bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use leveret_storage::disk::sim::{Fault, SimDisk};

    use super::*;

    fn open(disk: &SimDisk) -> Ledger {
        Ledger::open(Arc::new(disk.clone()), Path::new("d"))
    }

    #[test]
    fn loss_survives_a_crash_until_it_is_acknowledged() {
        let disk = SimDisk::new();
        let losses = [queue_loss("/", "a\nb", &[3..5, 5..6, 9..10], "damage")];
        open(&disk).add(&losses, 1).unwrap();
        disk.crash(0);
        let ledger = open(&disk);
        ledger.add(&losses, 2).unwrap();
        let texts: Vec<String> = ledger.losses().iter().map(Loss::to_string).collect();
        let text = r"queue 'a\nb' in vhost '/' lost 4 messages, numbers 3-5, 9: damage";
        assert_eq!(texts, [text]);
        ledger.acknowledge(&ledger.losses());
        disk.crash(0);
        assert_eq!(open(&disk).losses(), []);
    }

    #[test]
    fn loss_is_refused_by_a_failing_disk_and_deferred_by_a_full_one() {
        let (disk, losses) = (SimDisk::new(), [general_loss("damage".into())]);
        let ledger = open(&disk);
        disk.fail(1, Fault::Sync);
        assert!(ledger.add(&losses, 1).is_err() && ledger.losses().is_empty());
        disk.set_capacity(0);
        ledger.add(&losses, 1).unwrap();
        disk.set_capacity(1 << 20);
        ledger.save_deferred();
        assert_eq!(open(&disk).losses().len(), 1);
    }

    #[test]
    fn damaged_report_fails_the_health_check() {
        let disk = SimDisk::new();
        disk.set_content(Path::new("d/damage/report.json"), b"{\"versi");
        assert!(open(&disk).losses()[0].cause.contains("cannot be read"));
    }

    #[test]
    fn report_is_bounded_and_keeps_the_total() {
        let ledger = open(&SimDisk::new());
        let seqs: Vec<_> = (0..500).map(|n| 2 * n..2 * n + 1).collect();
        let loss = |n: usize| queue_loss("/", &n.to_string(), &seqs[..1], "damage");
        ledger.add(&Vec::from_iter((0..2010).map(loss)), 1).unwrap();
        let losses = ledger.losses();
        assert_eq!(losses.len(), LOSSES_MAX + 1);
        assert_eq!(losses.iter().map(|loss| loss.messages).sum::<u64>(), 2010);
        let long = queue_loss("/", "q", &seqs, "damage");
        assert!(long.numbers.ends_with("198, and others up to 998"));
    }
}
