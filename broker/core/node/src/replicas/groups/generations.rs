//! Recovers transient groups from logs lost in a power cut, with log epochs and group generations.
//!
//! A transient group acknowledges entries without an fsync, so a rebooted machine may lack entries
//! that it acknowledged ([`leveret_cluster::power`]). Such a node announces a new log epoch. The
//! group's leader adds it as a learner under a new member id, then promotes it in place of the old
//! member.
//!
//! If a majority has lost the log, the group cannot commit anything. Each node that is not a voter
//! according to its own log broadcasts that, and a leader with a majority broadcasts that it leads.
//! When the nodes that have the log are no majority and the group has had no leader for
//! `RECREATE_DELAY`, the metadata leader asks for the ends of the logs. Unless they allow an
//! election (`electable`), it proposes the next generation: an empty group whose initial
//! members the command names. Each node that applies it stops the old member, drops its log for
//! good and starts the new member. Split brain is impossible: the metadata log decides, and once a
//! majority has applied the command the old generation has no majority.
//!
//! A later generation has higher terms (`lasting_term`) and message numbers that no earlier one
//! used, and it lets an unknown session continue at its current position. Sessions on surviving
//! nodes only see a new leader that lacks their messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::power::Power;
use leveret_cluster::raft::network::{Network, RaftService};
use parking_lot::{Mutex, MutexGuard};

use crate::replicas::groups::log_reports::{LogReport, LossReports};

/// This node's log epoch, and the reports about lost logs.
pub struct Generations {
    power: Power,
    /// The network of groups that start after the node has.
    pub(crate) network: Network,
    /// Serves the Raft requests of peers to those groups.
    pub(crate) service: Arc<RaftService>,
    losses: Mutex<LossReports>,
    /// Number of groups that are being recreated. No journal segment is removed while it is
    /// nonzero.
    switching_count: AtomicU32,
}

/// See [`Generations::hold_reclaim`].
pub(crate) struct ReclaimHold<'a>(&'a AtomicU32);

impl Drop for ReclaimHold<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Generations {
    pub(crate) fn new(power: Power, network: Network, service: Arc<RaftService>) -> Generations {
        Generations {
            power,
            network,
            service,
            losses: Mutex::default(),
            switching_count: AtomicU32::new(0),
        }
    }

    /// The log epoch of this node's transient groups.
    pub(crate) fn epoch(&self) -> u16 {
        self.power.epoch()
    }

    /// Makes the next start use a log epoch above `known`, if this one's is below it. Returns
    /// whether it is: the leaders then replicate to a member that this process does not run.
    pub(crate) fn skip_stale_epoch(&self, known: u16) -> std::io::Result<bool> {
        let is_stale = self.epoch() < known;
        if is_stale {
            self.power.skip_past(known)?;
        }
        Ok(is_stale)
    }

    /// Records a clean shutdown. Call after the last write of this process is synced.
    pub(crate) fn mark_clean_shutdown(&self) {
        if let Err(error) = self.power.end_clean() {
            tracing::warn!(%error, "cannot record the clean shutdown; after a reboot this node will fetch its non-durable queues from its peers again. Check the disk");
        }
    }

    /// Keeps all journal segments while the result lives, for a replica that starts or stops.
    pub(crate) fn hold_reclaim(&self) -> ReclaimHold<'_> {
        self.switching_count.fetch_add(1, Ordering::AcqRel);
        ReclaimHold(&self.switching_count)
    }

    /// Whether any group is between two generations, or a placed replica starts or stops.
    pub(crate) fn is_switching(&self) -> bool {
        self.switching_count.load(Ordering::Acquire) > 0
    }

    /// The recent reports of all nodes.
    pub(crate) fn reports(&self) -> MutexGuard<'_, LossReports> {
        self.losses.lock()
    }

    /// Records a node's report about one generation of a group.
    pub(crate) fn record_report(
        &self,
        group: GroupId,
        node: NodeId,
        generation: u32,
        report: LogReport,
    ) {
        let mut losses = self.losses.lock();
        losses.record(group, node, (generation, report), leveret_host::now());
    }
}
