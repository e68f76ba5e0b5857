//! Balances queue group leaderships across the nodes: one transfer a second in the background, or
//! back to back on an operator's request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::node_of;
use leveret_cluster::{MIRRORED_DURABLE, MIRRORED_TRANSIENT, is_durable};
use litemap::LiteMap;

use crate::replicas::leadership::placed_plan::{LedGroup, next_handover};
use crate::replicas::leadership::{Leadership, POLL_INTERVAL, handover};
use crate::replicas::rpc::query::{Binary, Codec, Form, LIST_TIMEOUT};

/// How long an operator's request waits for one transfer before it re-evaluates the balance.
const TRANSFER_WAIT: Duration = Duration::from_secs(1);
/// How long the target of a transfer has to become leader. By then the group has some leader.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial backoff for a node that failed to take over a leadership.
const BACKOFF_MIN: Duration = Duration::from_secs(10);
/// Maximum backoff. The backoff doubles with each failure.
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// Why the leaderships are not balanced yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RebalanceError {
    /// This node reaches no majority. The text names the missing nodes.
    #[error("{0}")]
    NoMajority(String),
    /// The timeout has passed.
    #[error("a group has no leader at the moment, or the node that should lead it lags")]
    TimedOut,
}

/// The result of one balancing step on this node.
pub(crate) enum BalanceStep {
    /// This node has nothing to transfer.
    Balanced,
    /// Retry later: an election is in progress, or the target lags.
    Later,
    /// A transfer of this group has started.
    Transferred(Arc<NodeGroup>),
}

/// The one-byte response to a request to transfer one leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum BalanceResponse {
    Balanced = 0,
    Later = 1,
    Transferred = 2,
}

impl Codec<BalanceResponse> for Binary {
    fn encode(response: BalanceResponse, _: Form) -> Option<Vec<u8>> {
        Some(vec![response as u8])
    }

    fn decode(bytes: bytes::Bytes, _: Form) -> Option<BalanceResponse> {
        Some(match bytes[..] {
            [0] => BalanceResponse::Balanced,
            [2] => BalanceResponse::Transferred,
            _ => BalanceResponse::Later,
        })
    }
}

crate::queries! {
    /// Makes the node transfer one leadership if it has too many.
    pub(crate) struct BalanceLeaders;
    fn answer(&self, leadership: &Leadership) -> Option<BalanceResponse> as Binary {
        leadership.rpc.block_on(leadership.balance_and_wait())
    }
}

/// Backoff for nodes that fail to take over leaderships. The target needs the whole log on disk
/// within half a lease, 0.4 s by default. A node with a slow disk does not start the election, and
/// each attempt leaves the group leaderless for a second or two.
#[derive(Default)]
pub(crate) struct TransferHistory {
    /// The last transfer: group, target node and time.
    last_transfer: Option<(GroupId, NodeId, Instant)>,
    /// Per node that failed a transfer, the end and the length of its backoff.
    backoffs: LiteMap<NodeId, (Instant, Duration)>,
    /// A failed transfer that is not logged yet: group, target node and backoff.
    unreported: Option<(GroupId, NodeId, Duration)>,
}

impl TransferHistory {
    /// Records the current leader of a group. Returns `false` if the group's last transfer is still
    /// pending or has just been found to have failed.
    fn observe_leader(&mut self, group: GroupId, leader: NodeId, now: Instant) -> bool {
        let Some((_, to, at)) = self.last_transfer.filter(|(handed, ..)| *handed == group) else {
            return true;
        };
        let is_taken = leader == to;
        if is_taken {
            self.backoffs.remove(&to);
        } else if now < at + TAKEOVER_TIMEOUT {
            return false;
        } else {
            let doubled = self.backoffs.get(&to).map(|(_, backoff)| *backoff * 2);
            let backoff = doubled.unwrap_or(BACKOFF_MIN).min(BACKOFF_MAX);
            self.backoffs.insert(to, (now + backoff, backoff));
            self.unreported = Some((group, to, backoff));
        }
        self.last_transfer = None;
        is_taken
    }

    /// Clears the history of an exited node. It may have completed the transfer, and its next
    /// process starts without backoff.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.last_transfer.take_if(|(_, to, _)| *to == node);
        self.backoffs.remove(&node);
    }

    /// Whether the target of the last transfer may still take over.
    fn is_pending(&self, now: Instant) -> bool {
        let last = self.last_transfer;
        last.is_some_and(|(.., at)| now < at + TAKEOVER_TIMEOUT)
    }

    fn is_backing_off(&self, node: NodeId, now: Instant) -> bool {
        let until = self.backoffs.get(&node).map(|(until, _)| *until);
        until.is_some_and(|until| now < until)
    }
}

impl Leadership {
    /// Transfers at most one leadership to a node that has fewer. The base groups and the placed
    /// groups are balanced separately. `by_operator` marks an operator's request, which ignores the
    /// backoff.
    pub(crate) async fn balance_step(&self, by_operator: bool) -> BalanceStep {
        // A transfer takes several syncs, for which the group's clients would wait.
        if !by_operator && self.rpc.peers().timings().has_slow_disks() {
            return BalanceStep::Later;
        }
        self.forget_choices(by_operator);
        let eligible = self.eligible_leaders(by_operator);
        let base = self.balance_base_groups(&eligible).await;
        if matches!(base, BalanceStep::Transferred(_)) {
            return base;
        }
        match self.balance_placed_groups(&eligible).await {
            BalanceStep::Balanced => base,
            placed => placed,
        }
    }

    /// The nodes that may be given a leadership. A node is not eligible if it is drained, is backing
    /// off, or does not directly reach every node that this one reaches.
    fn eligible_leaders(&self, by_operator: bool) -> BTreeSet<NodeId> {
        let (up, now) = (self.detector.up_nodes(), leveret_host::now());
        let mut eligible = &up & &self.holders.voters_of(MIRRORED_DURABLE);
        eligible.retain(|node| {
            let fit =
                *node == self.groups.id() || self.detector.direct_reach(*node).is_superset(&up);
            let is_backing_off = !by_operator && self.transfers.lock().is_backing_off(*node, now);
            fit && !is_backing_off && !self.holders.must_not_lead(*node)
        });
        eligible
    }

    /// Records a group's leader. Returns `false` if this node's last transfer of the group is
    /// pending or has just failed.
    fn observe_leader(&self, group: GroupId, leader: NodeId) -> bool {
        let (is_settled, failed) = {
            let mut transfers = self.transfers.lock();
            let is_settled = transfers.observe_leader(group, leader, leveret_host::now());
            (is_settled, transfers.unreported.take())
        };
        if let Some((group, to, backoff)) = failed {
            tracing::info!(
                group = group.0,
                peer = %self.rpc.peer_name(to),
                ?backoff,
                "a peer did not take over a leadership in time; retrying after the backoff"
            );
        }
        is_settled
    }

    /// Starts to transfer a group that this node leads to `node`.
    pub(super) async fn start_transfer(&self, raft: &Arc<NodeGroup>, node: NodeId) -> BalanceStep {
        let member = raft.membership().voter_ids().find(|m| node_of(*m) == node);
        // A transfer to a lagging member would only stall the group.
        let Some(to) = member.filter(|member| raft.is_near(*member)) else {
            return BalanceStep::Later;
        };
        match handover::transfer(self.groups.hosted(raft.group()), raft, to).await {
            Ok(()) => {
                self.transfers.lock().last_transfer =
                    Some((raft.group(), node, leveret_host::now()));
                BalanceStep::Transferred(Arc::clone(raft))
            }
            Err(error) => {
                tracing::debug!(%error, "leadership stays");
                BalanceStep::Later
            }
        }
    }

    /// The placed groups that `eligible` nodes lead; `None` during an election or a transfer. A
    /// group without a majority is left out, so that it does not hold up the others.
    fn led_placed_groups(&self, eligible: &BTreeSet<NodeId>) -> Option<Vec<LedGroup>> {
        let groups: Vec<(GroupId, Vec<NodeId>, bool)> = {
            let topology = self.base.topology();
            let groups = topology.placed_groups();
            let groups = groups.map(|(id, g)| (id, g.voters().collect(), g.is_settled()));
            groups.collect()
        };
        let (up, mut led) = (self.detector.up_nodes(), Vec::new());
        for (group, mut successors, is_settled) in groups {
            let reachable = successors.iter().filter(|id| up.contains(id));
            if reachable.count() * 2 <= successors.len() {
                continue;
            }
            let leader = self.groups.session(group)?.leader()?.node;
            if !self.observe_leader(group, leader) {
                return None;
            }
            let may_move = is_settled && !self.chosen.contains(group);
            successors.retain(|id| may_move && eligible.contains(id));
            if eligible.contains(&leader) {
                led.push(LedGroup {
                    group,
                    leader,
                    successors,
                });
            }
        }
        Some(led)
    }

    /// Balances the durable placed groups, then the transient ones. All nodes compute the same
    /// transfer, and the group's leader makes it.
    async fn balance_placed_groups(&self, eligible: &BTreeSet<NodeId>) -> BalanceStep {
        let led = self.led_placed_groups(eligible);
        let Some(led) = led.filter(|_| !self.transfers.lock().is_pending(leveret_host::now()))
        else {
            return BalanceStep::Later;
        };
        let (durable, transient): (Vec<_>, Vec<_>) =
            led.into_iter().partition(|led| is_durable(led.group));
        let handover = next_handover(&durable).or_else(|| next_handover(&transient));
        let Some(handover) = handover.filter(|handover| handover.from == self.groups.id()) else {
            return BalanceStep::Balanced;
        };
        match self
            .groups
            .hosted(handover.group)
            .and_then(|m| m.raft.get())
        {
            Some(raft) => self.start_transfer(&raft, handover.to).await,
            None => BalanceStep::Later,
        }
    }

    /// Balances the durable base groups, then the transient ones, then the total.
    async fn balance_base_groups(&self, eligible: &BTreeSet<NodeId>) -> BalanceStep {
        // The groups that each eligible node leads, per durability class.
        let none: LiteMap<NodeId, Vec<Arc<NodeGroup>>> =
            eligible.iter().map(|node| (*node, Vec::new())).collect();
        let mut led = [none.clone(), none];
        for hosted in self.groups.base_groups() {
            let Some(raft) = hosted.raft.get() else {
                return BalanceStep::Later;
            };
            let leader = match raft.role() {
                Role::Leading { .. } => self.groups.id(),
                Role::Following { leader, .. } => node_of(leader),
                // Do not balance during an election.
                _ => return BalanceStep::Later,
            };
            if !self.observe_leader(raft.group(), leader) {
                return BalanceStep::Later;
            }
            let kind = usize::from(hosted.group.id() >= MIRRORED_TRANSIENT);
            if let Some(groups) = led.get_mut(kind).and_then(|kind| kind.get_mut(&leader)) {
                groups.push(raft);
            }
        }
        let [durable, transient] = &led;
        let of = |kind: &LiteMap<NodeId, Vec<_>>, node: NodeId| kind.get(&node).map_or(0, Vec::len);
        let total = |node: NodeId| of(durable, node) + of(transient, node);
        for (kind, all) in [
            (durable, false),
            (transient, false),
            (durable, true),
            (transient, true),
        ] {
            let count = |node: NodeId| if all { total(node) } else { of(kind, node) };
            let nodes = || kind.keys().copied();
            // One node transfers at a time: the one with the most groups, and the lowest id among
            // equals.
            let most = nodes().max_by_key(|node| (count(*node), std::cmp::Reverse(*node)));
            let Some(fewest) = nodes().min_by_key(|node| count(*node)) else {
                return BalanceStep::Balanced;
            };
            let uneven =
                most == Some(self.groups.id()) && count(self.groups.id()) >= count(fewest) + 2;
            if !uneven || of(kind, self.groups.id()) <= of(kind, fewest) {
                continue;
            }
            let mut own = kind.get(&self.groups.id()).into_iter().flatten();
            let Some(raft) = own.rfind(|raft| !self.chosen.contains(raft.group())) else {
                continue;
            };
            return self.start_transfer(raft, fewest).await;
        }
        BalanceStep::Balanced
    }

    /// Runs one balancing step for an operator and waits until the transfer completes.
    async fn balance_and_wait(&self) -> BalanceResponse {
        let raft = match self.balance_step(true).await {
            BalanceStep::Balanced => return BalanceResponse::Balanced,
            BalanceStep::Later => return BalanceResponse::Later,
            BalanceStep::Transferred(raft) => raft,
        };
        let until = leveret_host::now() + TRANSFER_WAIT;
        while matches!(raft.role(), Role::Leading { .. }) {
            if leveret_host::now() >= until {
                return BalanceResponse::Later;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        BalanceResponse::Transferred
    }

    /// Makes all nodes transfer leaderships, one at a time, until they are balanced. Returns the
    /// number of transfers. Blocks: do not call on a runtime thread.
    ///
    /// # Errors
    /// Returns the reason why the leaderships are not balanced yet. Background balancing continues.
    pub(crate) fn rebalance_leaders(&self, timeout: Duration) -> Result<usize, RebalanceError> {
        let until = leveret_host::now() + timeout;
        let mut handed = 0;
        loop {
            if let Some(reason) = self.detector.missing_majority() {
                return Err(RebalanceError::NoMajority(reason));
            }
            let responses = self
                .rpc
                .nodes()
                .ask_all(self, &BalanceLeaders, LIST_TIMEOUT);
            let (mut balanced, mut moved) = (true, 0);
            for response in responses.values() {
                balanced &= response == BalanceResponse::Balanced;
                moved += usize::from(response == BalanceResponse::Transferred);
            }
            handed += moved;
            if balanced {
                return Ok(handed);
            }
            if leveret_host::now() >= until {
                return Err(RebalanceError::TimedOut);
            }
            if moved == 0 {
                leveret_host::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without backoff, a node with a slow disk keeps a group leaderless most of the time.
    #[test]
    fn backoff_doubles_after_each_failed_transfer() {
        let mut history = TransferHistory::default();
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        history.last_transfer = Some((GroupId(256), NodeId(3), at(0)));
        assert!(history.observe_leader(GroupId(257), NodeId(1), at(1)));
        assert!(
            !history.observe_leader(GroupId(256), NodeId(1), at(1)),
            "it is on its way"
        );
        assert!(!history.is_backing_off(NodeId(3), at(1)));
        assert!(!history.observe_leader(GroupId(256), NodeId(2), at(3)));
        assert!(history.observe_leader(GroupId(256), NodeId(2), at(3)));
        assert!(
            history.is_backing_off(NodeId(3), at(12)) && !history.is_backing_off(NodeId(3), at(13))
        );
        history.last_transfer = Some((GroupId(257), NodeId(3), at(20)));
        assert!(!history.observe_leader(GroupId(257), NodeId(1), at(23)));
        assert!(
            history.is_backing_off(NodeId(3), at(42)) && !history.is_backing_off(NodeId(3), at(43))
        );
        history.last_transfer = Some((GroupId(257), NodeId(3), at(50)));
        assert!(history.observe_leader(GroupId(257), NodeId(3), at(51)));
        assert!(history.backoffs.is_empty());
    }

    /// A node killed three times just after a transfer would otherwise lead nothing for 80 s.
    #[test]
    fn backoff_is_cleared_when_process_exits() {
        let mut history = TransferHistory::default();
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        history.last_transfer = Some((GroupId(256), NodeId(3), at(0)));
        history.observe_leader(GroupId(256), NodeId(1), at(3));
        history.last_transfer = Some((GroupId(257), NodeId(3), at(4)));
        history.forget(NodeId(2));
        assert!(history.is_backing_off(NodeId(3), at(4)) && history.last_transfer.is_some());
        history.forget(NodeId(3));
        assert!(
            history.observe_leader(GroupId(257), NodeId(1), at(7))
                && !history.is_backing_off(NodeId(3), at(7))
        );
    }
}
