//! Balances queue group leaderships across the nodes: one transfer a second in the background, or
//! back to back on an operator's request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::node_of;
use leveret_cluster::{GroupId, MIRRORED_TRANSIENT};

use crate::cluster::ClusterNode;
use crate::cluster::rpc::RequestKind;
use crate::cluster::tick::LOOK;

/// How long an operator's request waits for one transfer before it re-evaluates the balance.
const HANDED: Duration = Duration::from_secs(1);
/// How long the target of a transfer has to become leader. By then the group has some leader.
const TAKES: Duration = Duration::from_secs(3);
/// Initial backoff for a node that failed to take over a leadership.
const REST: Duration = Duration::from_secs(10);
/// Maximum backoff. The backoff doubles with each failure.
const REST_MAX: Duration = Duration::from_secs(600);

/// The result of one balancing step on this node.
pub(crate) enum Share {
    /// This node has nothing to transfer.
    Right,
    /// Retry later: an election is in progress, or the target lags.
    Later,
    /// A transfer of this group has started.
    Handed(Arc<NodeGroup>),
}

/// The one-byte response to a request to transfer one leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Told {
    Right = 0,
    Later = 1,
    Handed = 2,
}

impl Told {
    fn of(answer: &[u8]) -> Told {
        match answer {
            [0] => Told::Right,
            [2] => Told::Handed,
            _ => Told::Later,
        }
    }
}

/// Backoff for nodes that fail to take over leaderships. The target needs the whole log on disk
/// within half a lease, 0.4 s by default. A node with a slow disk does not start the election, and
/// each attempt leaves the group leaderless for a second or two.
#[derive(Default)]
pub(crate) struct Takers {
    /// The last transfer: group, target node and time.
    handed: Option<(GroupId, u64, Instant)>,
    /// Per node that failed a transfer, the end and the length of its backoff.
    resting: BTreeMap<u64, (Instant, Duration)>,
}

impl Takers {
    /// Records the current leader of a group. Returns `false` if the group's last transfer is still
    /// pending or has just been found to have failed.
    fn is_led(&mut self, group: GroupId, leader: u64, now: Instant) -> bool {
        let Some((_, to, at)) = self.handed.filter(|(handed, ..)| *handed == group) else {
            return true;
        };
        let is_taken = leader == to;
        if is_taken {
            self.resting.remove(&to);
        } else if now < at + TAKES {
            return false;
        } else {
            let rested = self.resting.get(&to).map(|(_, rest)| *rest * 2);
            let rest = rested.unwrap_or(REST).min(REST_MAX);
            self.resting.insert(to, (now + rest, rest));
            tracing::info!(group, node = to, ?rest, "a leadership was not taken");
        }
        self.handed = None;
        is_taken
    }

    /// Clears the history of an exited node. It may have completed the transfer, and its next
    /// process starts without backoff.
    pub(crate) fn forget(&mut self, node: u64) {
        self.handed.take_if(|(_, to, _)| *to == node);
        self.resting.remove(&node);
    }

    fn rests(&self, node: u64, now: Instant) -> bool {
        let until = self.resting.get(&node).map(|(until, _)| *until);
        until.is_some_and(|until| now < until)
    }
}

impl ClusterNode {
    /// Transfers at most one leadership to a node that has fewer. Balances the durable groups, then
    /// the transient groups, then the total. `is_asked` marks an operator's request, which ignores
    /// the backoff.
    pub(crate) async fn spread(&self, is_asked: bool) -> Share {
        let (up, voters) = (self.up_nodes(), self.voters());
        let now = Instant::now();
        // The groups that each eligible node leads, per durability class. A node is not eligible if
        // it is drained, is backing off, or does not directly reach every node that this one
        // reaches.
        let mut led: [BTreeMap<u64, Vec<Arc<NodeGroup>>>; 2] = Default::default();
        for node in up.intersection(&voters) {
            let fit = *node == self.id || self.reach_alone(*node).is_superset(&up);
            let rests = !is_asked && self.takers.lock().rests(*node, now);
            if fit && !rests && !self.leads_nothing(*node) {
                led.iter_mut().for_each(|kind| {
                    kind.insert(*node, Vec::new());
                });
            }
        }
        for mirrored in &self.groups {
            let Some(raft) = mirrored.raft.get() else {
                return Share::Later;
            };
            let leader = match raft.role() {
                Role::Leading { .. } => self.id,
                Role::Following { leader, .. } => node_of(leader),
                // Do not balance during an election.
                _ => return Share::Later,
            };
            if !self.takers.lock().is_led(raft.group(), leader, now) {
                return Share::Later;
            }
            let kind = usize::from(mirrored.group.id() >= MIRRORED_TRANSIENT);
            if let Some(groups) = led.get_mut(kind).and_then(|kind| kind.get_mut(&leader)) {
                groups.push(raft);
            }
        }
        let [durable, transient] = &led;
        let of = |kind: &BTreeMap<u64, Vec<_>>, node: u64| kind.get(&node).map_or(0, Vec::len);
        let total = |node: u64| of(durable, node) + of(transient, node);
        for (kind, all) in [
            (durable, false),
            (transient, false),
            (durable, true),
            (transient, true),
        ] {
            let count = |node: u64| if all { total(node) } else { of(kind, node) };
            let nodes = || kind.keys().copied();
            // One node transfers at a time: the one with the most groups, and the lowest id among
            // equals.
            let most = nodes().max_by_key(|node| (count(*node), std::cmp::Reverse(*node)));
            let Some(fewest) = nodes().min_by_key(|node| count(*node)) else {
                return Share::Right;
            };
            let uneven = most == Some(self.id) && count(self.id) >= count(fewest) + 2;
            if !uneven || of(kind, self.id) <= of(kind, fewest) {
                continue;
            }
            let Some(raft) = kind.get(&self.id).and_then(|groups| groups.last()) else {
                continue;
            };
            let mut members = raft
                .membership()
                .voter_ids()
                .collect::<Vec<_>>()
                .into_iter();
            // A transfer to a lagging member would only stall the group.
            let Some(to) = members.find(|member| node_of(*member) == fewest) else {
                return Share::Later;
            };
            if !raft.is_near(to) {
                return Share::Later;
            }
            return match raft.transfer_leader(to).await {
                Ok(()) => {
                    self.takers.lock().handed = Some((raft.group(), fewest, Instant::now()));
                    Share::Handed(Arc::clone(raft))
                }
                Err(error) => {
                    tracing::debug!(%error, "leadership stays");
                    Share::Later
                }
            };
        }
        Share::Right
    }

    /// Runs one balancing step for an operator and waits until the transfer completes.
    async fn spread_one(&self) -> Told {
        let raft = match self.spread(true).await {
            Share::Right => return Told::Right,
            Share::Later => return Told::Later,
            Share::Handed(raft) => raft,
        };
        let until = Instant::now() + HANDED;
        while matches!(raft.role(), Role::Leading { .. }) {
            if Instant::now() >= until {
                return Told::Later;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Told::Handed
    }

    /// Handles [`RequestKind::Spread`]. Blocks: do not call on a runtime thread.
    pub(crate) fn answer_spread(&self) -> Option<Vec<u8>> {
        let told = self.runtime()?.block_on(self.spread_one());
        Some(vec![told as u8])
    }

    /// Makes all nodes transfer leaderships, one at a time, until they are balanced. Returns the
    /// number of transfers. Blocks: do not call on a runtime thread.
    ///
    /// # Errors
    /// Returns the reason why the leaderships are not balanced yet. Background balancing continues.
    pub fn spread_all(&self, patience: Duration) -> Result<usize, String> {
        let until = Instant::now() + patience;
        let mut handed = 0;
        loop {
            if let Some(reason) = self.minority() {
                return Err(reason);
            }
            let own = self.answer_spread();
            let others = self.ask_others(RequestKind::Spread, &[]);
            let others = others.iter().map(|(_, answer)| &**answer);
            let told = own.as_deref().into_iter().chain(others).map(Told::of);
            let (mut right, mut moved) = (true, 0);
            for told in told {
                right &= told == Told::Right;
                moved += usize::from(told == Told::Handed);
            }
            handed += moved;
            if right {
                return Ok(handed);
            }
            if Instant::now() >= until {
                let reason = "a group has no leader at the moment, or who should lead it is behind";
                return Err(reason.to_owned());
            }
            if moved == 0 {
                std::thread::sleep(LOOK);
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
        let mut takers = Takers::default();
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        takers.handed = Some((256, 3, at(0)));
        assert!(takers.is_led(257, 1, at(1)));
        assert!(!takers.is_led(256, 1, at(1)), "it is on its way");
        assert!(!takers.rests(3, at(1)));
        assert!(!takers.is_led(256, 2, at(3)));
        assert!(takers.is_led(256, 2, at(3)));
        assert!(takers.rests(3, at(12)) && !takers.rests(3, at(13)));
        takers.handed = Some((257, 3, at(20)));
        assert!(!takers.is_led(257, 1, at(23)));
        assert!(takers.rests(3, at(42)) && !takers.rests(3, at(43)));
        takers.handed = Some((257, 3, at(50)));
        assert!(takers.is_led(257, 3, at(51)));
        assert!(takers.resting.is_empty());
    }

    /// A node killed three times just after a transfer would otherwise lead nothing for 80 s.
    #[test]
    fn backoff_is_cleared_when_process_exits() {
        let mut takers = Takers::default();
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        takers.handed = Some((256, 3, at(0)));
        takers.is_led(256, 1, at(3));
        takers.handed = Some((257, 3, at(4)));
        takers.forget(2);
        assert!(takers.rests(3, at(4)) && takers.handed.is_some());
        takers.forget(3);
        assert!(takers.is_led(257, 1, at(7)) && !takers.rests(3, at(7)));
    }
}
