//! Damaged data on a running node. See `docs/internals/repair.md`.
//!
//! Every failed read lands in the journal's register. The thread `scrub` takes it from there,
//! finds the live messages that are affected, and repairs them or sets them aside. A queue whose
//! next message cannot be read waits until then.
//!
//! | module | purpose |
//! |---|---|
//! | `scrub` | the thread, and the periodic read of all stored data |
//! | `resolve` | decides what happens to the messages of a damaged segment |
//! | `groups` | the operations that `resolve` needs from a queue group |
//! | `replay` | the damage that a member's next start would still replay |
//! | `reports` | collects and acknowledges the reports of all nodes |
//! | `ledger` | the file of losses that no operator has acknowledged |
//! | [`offline`] | `leveret check` |

mod groups;
pub(crate) mod ledger;
pub mod offline;
mod replay;
mod reports;
mod resolve;
mod scrub;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use leveret_body_store::damage::Unreadable;
use leveret_bytes::GroupId;
use leveret_host::sync::WaitMutex;
use leveret_stats::DamageReport;
use leveret_storage::checkpoint::CheckpointError;
use leveret_storage::disk::Disk;
use parking_lot::Mutex;

use self::ledger::Ledger;
pub(crate) use self::reports::DamageReports;
use crate::replicas::mode::{MemberPart, Mode};
use crate::{Base, Queues};

/// The number of findings and repairs that a report lists.
const RECENT_MAX: usize = 20;

/// A node's record of damage.
pub struct Damage {
    base: Arc<Base>,
    disk: Arc<dyn Disk>,
    /// The counters and recent events. The other fields of the report are unused.
    totals: Mutex<DamageReport>,
    ledger: Ledger,
    needs_checkpoint: AtomicBool,
    pub(crate) replayed: replay::ReplayedDamage,
}

impl Damage {
    pub(crate) fn open(base: &Arc<Base>, disk: Arc<dyn Disk>) -> Damage {
        let ledger = Ledger::open(Arc::clone(&disk), &base.config.node.data_dir);
        if let losses @ 1.. = ledger.losses().len() {
            tracing::warn!(
                losses,
                "data was lost to damage before this start, and no operator has acknowledged \
                 that. Run `leveret ctl check_damage` to see the losses, and then `leveret ctl \
                 acknowledge_damage`"
            );
        }
        Damage {
            base: Arc::clone(base),
            disk,
            totals: Mutex::default(),
            ledger,
            needs_checkpoint: AtomicBool::new(false),
            replayed: Default::default(),
        }
    }

    fn note(&self, event: String, count: impl FnOnce(&mut DamageReport)) {
        let mut totals = self.totals.lock();
        count(&mut totals);
        if totals.recent.len() >= RECENT_MAX {
            totals.recent.remove(0);
        }
        totals.recent.push(event);
    }

    /// Logs and counts one damaged place.
    pub(crate) fn note_found(&self, damage: &str) {
        tracing::error!(
            damage,
            "found damaged data; the node repairs it from a good copy or sets the affected \
             messages aside. Check the disk"
        );
        self.note(format!("Found {damage}."), |totals| totals.found += 1);
    }

    /// Logs and counts a repair. `what` names what was repaired and from where.
    pub(crate) fn note_repaired(&self, what: &str, messages: u64) {
        tracing::info!(what, messages, "repaired damaged data");
        let count = |totals: &mut DamageReport| totals.repaired_messages += messages;
        self.note(format!("Repaired {what}."), count);
    }

    /// Records that the only replica of a placed group is missing from this node's disk. Blocks.
    pub(crate) fn note_lost_group(&self, group: GroupId) -> std::io::Result<()> {
        let queues = self.base.topology().queues_in(group);
        if queues == 0 {
            return Ok(());
        }
        tracing::error!(
            group = group.0,
            queues,
            "the checkpoint of a group's only replica is missing; its queues stay declared, and \
             their messages are lost. Check the disk"
        );
        let cause =
            format!("all messages of group {group}: its only replica's checkpoint is missing");
        self.note_loss(cause)
    }

    /// Durably records a loss whose messages are unknown. Blocks.
    pub(crate) fn note_loss(&self, cause: String) -> std::io::Result<()> {
        let losses = [ledger::general_loss(cause)];
        self.ledger.add(&losses, self.base.now_ms())
    }

    /// What this node has found, repaired and lost. Does not wait for the disk.
    pub fn damage_report(&self) -> DamageReport {
        let mut report = self.totals.lock().clone();
        report.node.clone_from(&self.base.name);
        report.last_scrub_ms = self.ledger.last_scrub_ms();
        report.losses = self.ledger.losses();
        report
    }

    fn report_damage(&self, acknowledge: bool) -> DamageReport {
        let report = self.damage_report();
        if acknowledge {
            self.totals
                .lock()
                .recent
                .retain(|event| !report.recent.contains(event));
        }
        if acknowledge && !report.losses.is_empty() {
            self.ledger.acknowledge(&report.losses);
        }
        report
    }

    /// Makes the maintenance thread run a checkpoint round soon, so that the next start does not
    /// need the damaged data.
    pub(crate) fn request_checkpoint(&self) {
        self.needs_checkpoint.store(true, Ordering::Release);
    }

    /// Whether a checkpoint round was requested since the last call.
    pub(crate) fn take_checkpoint_request(&self) -> bool {
        self.needs_checkpoint.swap(false, Ordering::AcqRel)
    }
}

/// Why a scrub or an acknowledgement failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum DamageError {
    #[error("node {0} cannot store the acknowledgement. Check its log and its disk")]
    NotAcknowledged(String),
    #[error("the node is stopping")]
    Stopping,
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    Read(#[from] leveret_storage::ReadError),
}

/// The result of one attempt at a repair.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The number of messages that have a good copy on this node again.
    pub repaired: u64,
    /// The messages that no replica can read, sorted by queue and number.
    pub lost: Vec<Unreadable>,
}

/// Supplies good copies of messages from other nodes.
pub(crate) trait CopySource: Send + Sync {
    /// Tries to replace unreadable messages. The caller repeats this for those that remain. Blocks.
    fn restore(self: Arc<Self>, group: GroupId, unreadable: &[Unreadable]) -> Outcome;
}

/// Finds damage in the stored data, and repairs or sets aside the affected messages.
pub struct Scrubber {
    base: Arc<Base>,
    queues: Arc<Queues>,
    damage: Arc<Damage>,
    mode: Arc<Mode>,
    copies: MemberPart<dyn CopySource>,
    /// Held while damage is resolved.
    resolver: WaitMutex<resolve::Resolver>,
    /// Held during a scrub.
    scrubbing: WaitMutex<()>,
}

impl Scrubber {
    pub(crate) fn new(
        base: Arc<Base>,
        mode: Arc<Mode>,
        queues: Arc<Queues>,
        damage: Arc<Damage>,
        copies: MemberPart<dyn CopySource>,
    ) -> Scrubber {
        Scrubber {
            resolver: Default::default(),
            scrubbing: Default::default(),
            base,
            queues,
            damage,
            mode,
            copies,
        }
    }
}
