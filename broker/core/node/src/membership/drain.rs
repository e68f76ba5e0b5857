//! Drains a node before it is stopped: the node disconnects its clients and transfers its
//! leaderships.
//!
//! The drained state is in the metadata, so no peer transfers a leadership to the node until it
//! restarts or is revived. A drained node keeps its logs and its votes, and counts towards a
//! majority.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::NodeId;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::node_of;
use leveret_host::Age;
use leveret_topology::{Command, OtherVoters, Refusal, SetMaintenance};

use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::group_majorities::Majorities;
use crate::replicas::group_majorities::risk::{Protect, Risk, name_queues};
use crate::replicas::group_majorities::stop_verdict::StopVerdict;
use crate::replicas::groups::{Groups, Holders};
use crate::replicas::leadership::Leadership;
use crate::{Base, MetadataLog};

/// Poll interval while a drain is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long `prepare_stop` waits for clients and leaderships to leave. The stop ends the rest.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Why `prepare_stop` lets a node stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopClearance {
    /// The node is drained, and every group of three or more replicas keeps its majority.
    Drained,
    /// The node is standalone, or has not found its cluster.
    NoMember,
    /// The node is starting, and its peers do not count on it.
    Starting,
    /// The node is part of no majority.
    NoMajority,
    /// Every reachable node is waiting to stop.
    AllStopping,
}

/// Why a node was not drained or revived.
#[derive(Debug, thiserror::Error)]
pub enum DrainError {
    /// A group has no majority, or would have none without this node. The text says what to do.
    #[error("{0}")]
    NoMajority(String),
    /// The metadata do not allow the change.
    #[error("{}", .0.text)]
    Refused(#[from] Refusal),
    /// The timeout has passed.
    #[error(
        "the node is marked as drained, but still has {clients} client connections and leads {leads} groups. Run drain again"
    )]
    TimedOut {
        /// The open client connections.
        clients: usize,
        /// The groups that the node still leads.
        leads: usize,
    },
}

/// Drains and revives this node.
pub(crate) struct Drainer {
    base: Arc<Base>,
    groups: Arc<Groups>,
    holders: Arc<Holders>,
    detector: Arc<FailureDetector>,
    majorities: Arc<Majorities>,
    leadership: Arc<Leadership>,
    metadata: Arc<MetadataLog>,
    /// The number of the last change of the drained state that this process has proposed.
    proposed: AtomicU64,
    /// The number of the last such change whose outcome is known. Earlier ones cannot follow it.
    decided: AtomicU64,
}

impl Drainer {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        holders: Arc<Holders>,
        detector: Arc<FailureDetector>,
        majorities: Arc<Majorities>,
        leadership: Arc<Leadership>,
        metadata: Arc<MetadataLog>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            holders,
            detector,
            majorities,
            leadership,
            metadata,
            proposed: AtomicU64::new(0),
            decided: AtomicU64::new(0),
        })
    }

    /// Disconnects the clients, transfers this node's leaderships, and waits until both are done.
    /// Blocks: do not call on a runtime thread.
    ///
    /// # Errors
    /// Returns the reason why the node must not be stopped now.
    pub fn drain(&self, timeout: Duration) -> Result<(), DrainError> {
        let (is_only, begun) = (self.majorities.is_only_node(), leveret_host::now());
        // Leave half of the timeout for the drain itself.
        if let Some(reason) = self.obstacle(timeout / 2) {
            return Err(DrainError::NoMajority(reason));
        }
        self.mark_drained()?;
        self.wait_until_drained(timeout.saturating_sub(begun.age()), is_only)?;
        // Another node may have failed meanwhile.
        match self.obstacle(timeout.saturating_sub(begun.age())) {
            Some(reason) => Err(DrainError::NoMajority(format!(
                "the node is drained, but must keep running: {reason}"
            ))),
            None => Ok(()),
        }
    }

    /// Marks this node as drained. Of two nodes that need each other, only one succeeds.
    fn mark_drained(&self) -> Result<(), DrainError> {
        let (voters, up) = (self.groups.voters(), self.detector.up_nodes());
        let reachable = voters.intersection(&up).copied();
        // The metadata group discounts voters that are drained, because they will be stopped too.
        let beside = OtherVoters {
            heard: reachable.filter(|id| *id != self.groups.id()).collect(),
            of: voters.len() as u64,
        };
        self.set_maintenance(true, Some(beside))
    }

    /// The first step of `prepare_stop`. Returns `None` if the cluster can spare this node, which
    /// must then call [`Self::reserve_stop`]. Blocks: do not call on a runtime thread.
    pub(crate) fn await_turn(&self) -> Result<Option<StopClearance>, DrainError> {
        match self.majorities.stop_verdict() {
            StopVerdict::Spared => Ok((!self.groups.is_ready()).then_some(StopClearance::Starting)),
            StopVerdict::NoMajority => Ok(Some(StopClearance::NoMajority)),
            StopVerdict::AllStopping => Ok(Some(StopClearance::AllStopping)),
            StopVerdict::Needed(risk) => Err(DrainError::NoMajority(self.describe(risk))),
        }
    }

    /// The second step of `prepare_stop`: drains this node, and asks the peers again. If one has
    /// failed meanwhile, this node serves clients again while it waits.
    pub(crate) fn reserve_stop(&self) -> Result<StopClearance, DrainError> {
        let was_drained = self.holders.is_drained_node(self.groups.id());
        self.mark_drained()?;
        let _ = self.wait_until_drained(HANDOVER_TIMEOUT, true);
        let clearance = self.await_turn();
        if clearance.is_err() && !was_drained {
            self.revive()?;
        }
        Ok(clearance?.unwrap_or(StopClearance::Drained))
    }

    /// The reason why this node cannot stop, with the queues that need it. Waits up to `timeout`
    /// for peers that are catching up.
    pub(crate) fn obstacle(&self, timeout: Duration) -> Option<String> {
        if self.majorities.is_only_node() {
            return None;
        }
        let risk = self.majorities.stop_risk(Protect::Replicated, timeout)?;
        Some(self.describe(risk))
    }

    fn describe(&self, Risk { reason, groups }: Risk) -> String {
        let queues = name_queues(&self.base.topology(), |queue| {
            groups.as_ref().is_none_or(|ids| ids.contains(&queue.group))
        });
        reason + &queues
    }

    /// Like [`Self::drain`], for a process that keeps running and voting. It does not require a
    /// majority without this node, and keeps the leaderships that no peer can take.
    ///
    /// # Errors
    /// Returns a description of what is not done yet.
    pub fn drain_keeping_votes(&self, timeout: Duration) -> Result<(), DrainError> {
        match self.detector.missing_majority() {
            // The clients are already disconnected, and without a majority nothing can be
            // committed.
            Some(_) => Ok(()),
            None => {
                self.set_maintenance(true, None)?;
                self.wait_until_drained(timeout, true)
            }
        }
    }

    /// Waits until this drained node has no clients and has transferred its leaderships.
    fn wait_until_drained(&self, timeout: Duration, may_lead: bool) -> Result<(), DrainError> {
        let until = leveret_host::now() + timeout;
        loop {
            let (clients, leads) = (self.base.connections().len(), self.groups.leaderships());
            let handed_over = self
                .groups
                .rafts()
                .all(|raft| self.is_handed_over(&raft, may_lead));
            if self.leadership.is_drained() && clients == 0 && handed_over {
                return Ok(());
            }
            if leveret_host::now() >= until {
                return Err(DrainError::TimedOut { clients, leads });
            }
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether another node leads the group, or none could. With `may_lead`, a voter that is
    /// unreachable or drained could not.
    fn is_handed_over(&self, raft: &NodeGroup, may_lead: bool) -> bool {
        if !matches!(raft.role(), Role::Leading { .. } | Role::Elected { .. }) {
            return true;
        }
        let (up, membership) = (self.detector.up_nodes(), raft.membership());
        let takes =
            |id: NodeId| !may_lead || (up.contains(&id) && !self.holders.is_drained_node(id));
        let mut voters = membership.voter_ids().map(node_of);
        !voters.any(|id| id != self.groups.id() && takes(id))
    }

    /// Whether this node is drained, or a drain with an unknown outcome can still be committed.
    pub(crate) fn may_be_drained(&self) -> bool {
        self.decided.load(Ordering::Acquire) < self.proposed.load(Ordering::Acquire)
            || self.holders.is_drained_node(self.groups.id())
    }

    /// Clears the drained state, so that the node serves clients again.
    ///
    /// # Errors
    /// Returns an error if this node lacks a majority or the command is refused.
    pub fn revive(&self) -> Result<(), DrainError> {
        match self.detector.missing_majority() {
            Some(reason) => Err(DrainError::NoMajority(reason)),
            None => self.set_maintenance(false, None),
        }
    }

    fn set_maintenance(&self, on: bool, beside: Option<OtherVoters>) -> Result<(), DrainError> {
        let set = Command::SetMaintenance(SetMaintenance {
            node: self.groups.id(),
            on,
            beside,
        });
        let number = self.proposed.fetch_add(1, Ordering::AcqRel) + 1;
        let result = self.metadata.submit_and_wait(&set).map(drop);
        let code = result.as_ref().err().map(|refusal| refusal.reply_code);
        // These two errors do not come from the state machine.
        if !matches!(
            code,
            Some(ReplyCode::InternalError | ReplyCode::ResourceError)
        ) {
            self.decided.fetch_max(number, Ordering::AcqRel);
        }
        Ok(result?)
    }
}
