//! Damaged data on a running node. See `docs/internals/damage.md`.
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
//! | `replicas` | fetches good copies from other nodes |
//! | `ledger` | the file of losses that no operator has acknowledged |
//! | [`offline`] | `leveret check` |

mod groups;
mod ledger;
pub mod offline;
pub(crate) mod replicas;
mod resolve;
mod scrub;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use leveret_host::sync::WaitMutex;
use leveret_stats::DamageReport;
use leveret_storage::disk::Disk;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::ledger::Ledger;
pub(crate) use self::scrub::run;
use crate::Node;
use crate::rpc::RequestKind;

/// The number of findings and repairs that a report lists.
const RECENT_MAX: usize = 20;

/// A node's record of damage.
pub struct Damage {
    disk: Arc<dyn Disk>,
    /// The counters and recent events. The other fields of the report are unused.
    totals: Mutex<DamageReport>,
    ledger: Ledger,
    /// Held while damage is resolved.
    resolver: WaitMutex<resolve::Resolver>,
    /// Held during a scrub.
    scrubbing: WaitMutex<()>,
    needs_checkpoint: AtomicBool,
}

impl Damage {
    pub(crate) fn open(disk: Arc<dyn Disk>, data_dir: &Path) -> Damage {
        let ledger = Ledger::open(Arc::clone(&disk), data_dir);
        if let losses @ 1.. = ledger.losses().len() {
            tracing::warn!(
                losses,
                "data was lost to damage, and no operator has acknowledged that. Run `leveret ctl \
                 check_damage`"
            );
        }
        Damage {
            disk,
            totals: Mutex::default(),
            ledger,
            resolver: WaitMutex::default(),
            scrubbing: WaitMutex::default(),
            needs_checkpoint: AtomicBool::new(false),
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
    pub fn note_found(&self, damage: &str) {
        tracing::error!(
            damage,
            "found damaged data; the node repairs it from a good copy or sets the affected \
             messages aside. Check the disk"
        );
        self.note(format!("Found {damage}."), |totals| totals.found += 1);
    }

    /// Logs and counts a repair. `what` names what was repaired and from where.
    pub fn note_repaired(&self, what: &str, messages: u64) {
        tracing::info!(what, messages, "repaired damaged data");
        let count = |totals: &mut DamageReport| totals.repaired_messages += messages;
        self.note(format!("Repaired {what}."), count);
    }

    /// Makes the maintenance thread run a checkpoint round soon, so that the next start does not
    /// need the damaged data.
    pub fn request_checkpoint(&self) {
        self.needs_checkpoint.store(true, Ordering::Release);
    }

    /// Whether a checkpoint round was requested since the last call.
    pub(crate) fn take_checkpoint_request(&self) -> bool {
        self.needs_checkpoint.swap(false, Ordering::AcqRel)
    }
}

/// Travels as a `Report` query, which a node of release 0.1.0 answers with nothing. The names are
/// part of the wire format.
#[derive(Serialize, Deserialize)]
enum Request {
    Damage { acknowledge: bool },
}

impl Node {
    /// The node's record of damage.
    pub fn damage(&self) -> &Damage {
        &self.damage
    }

    /// Records that the only replica of a placed group is missing from this node's disk. Blocks.
    pub(crate) fn note_lost_group(&self, group: u32) -> std::io::Result<()> {
        let queues = self.topology().queues_in(group);
        tracing::error!(
            group,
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
        self.damage.ledger.add(&losses, self.now_ms())
    }

    /// What this node has found, repaired and lost. Does not wait for the disk.
    pub fn damage_report(&self) -> DamageReport {
        let mut report = self.damage.totals.lock().clone();
        report.node.clone_from(&self.name);
        report.last_scrub_ms = self.damage.ledger.last_scrub_ms();
        report.losses = self.damage.ledger.losses();
        report
    }

    /// The reports of this node and of the peers that answer. Blocks.
    pub fn damage_reports(&self) -> Vec<DamageReport> {
        self.ask_about_damage(false)
    }

    /// Acknowledges the losses of this node and of the peers that answer, and returns their reports
    /// from before that. Blocks.
    ///
    /// # Errors
    /// Names a node that cannot store the acknowledgement.
    pub fn acknowledge_damage(&self) -> Result<Vec<DamageReport>, String> {
        let before = self.ask_about_damage(true);
        let is_left = |now: &DamageReport| {
            let mut earlier = before.iter().flat_map(|report| &report.losses);
            earlier.any(|loss| now.losses.contains(loss))
        };
        match self.damage_reports().into_iter().find(is_left) {
            Some(DamageReport { node, .. }) => Err(format!(
                "node {node} cannot store the acknowledgement. Check its log and its disk"
            )),
            None => Ok(before),
        }
    }

    /// Answers a peer's request in JSON. Returns `None` if it is not about damage.
    pub fn answer_damage_request(&self, request: &[u8]) -> Option<Vec<u8>> {
        let Request::Damage { acknowledge } = serde_json::from_slice(request).ok()?;
        serde_json::to_vec(&self.report_damage(acknowledge)).ok()
    }

    fn report_damage(&self, acknowledge: bool) -> DamageReport {
        let report = self.damage_report();
        if acknowledge && !report.losses.is_empty() {
            self.damage.ledger.acknowledge(&report.losses);
        }
        report
    }

    fn ask_about_damage(&self, acknowledge: bool) -> Vec<DamageReport> {
        let mut reports = vec![self.report_damage(acknowledge)];
        let request = serde_json::to_vec(&Request::Damage { acknowledge });
        if let (Some(cluster), Ok(request)) = (self.cluster(), request) {
            let answers = cluster.request_all(RequestKind::Report, &request);
            let decoded = answers.iter().map(|(_, json)| serde_json::from_slice(json));
            reports.extend(decoded.filter_map(Result::<DamageReport, _>::ok));
        }
        reports.sort_by(|a, b| a.node.cmp(&b.node));
        reports
    }
}
