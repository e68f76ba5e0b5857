//! Leaderships that go to a node that has fewer: one a second by themselves, or one after the other if an operator asks for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::node_of;
use leveret_cluster::{GroupId, MIRRORED_TRANSIENT};

use crate::cluster::Mirror;
use crate::cluster::failure_detector::LOOK;
use crate::cluster::rpc::Matter;

/// How long a leadership may take to be somebody else's before it is looked again who leads what.
const HANDED: Duration = Duration::from_secs(1);
/// How long a node may take to lead what it was handed. By then somebody leads it.
const TAKES: Duration = Duration::from_secs(3);
/// How long a node is handed none after it has not taken one.
const REST: Duration = Duration::from_secs(10);
/// The same at most, if that goes on.
const REST_MAX: Duration = Duration::from_secs(600);

/// What a node has to hand over.
pub(crate) enum Share {
    /// Nothing.
    Right,
    /// Something, but not now: somebody is being elected, or who should lead is behind.
    Later,
    /// This group, which is on its way.
    Handed(Arc<NodeGroup>),
}

/// What came of a request to hand over one leadership.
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

/// Who takes leaderships, as this node has seen. Whoever is to lead needs all of the log on its disk within half a lease, 0.4 s by default: one with a slow disk does not
/// stand, and each try leaves a group without a leader for a second or two.
#[derive(Default)]
pub(crate) struct Takers {
    /// The last one that was handed over: of which group, to whom, and when.
    handed: Option<(GroupId, u64, Instant)>,
    /// Who has not taken one: until when it is handed none, and how long that is in all.
    resting: BTreeMap<u64, (Instant, Duration)>,
}

impl Takers {
    /// A node leads a group. `false`: another one was handed it, and has not taken it, or not yet.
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

    /// A node's process has ended: it may have taken what it was handed, and the next one begins with a clean slate.
    pub(crate) fn forget(&mut self, node: u64) {
        self.handed.take_if(|(_, to, _)| *to == node);
        self.resting.remove(&node);
    }

    fn rests(&self, node: u64, now: Instant) -> bool {
        let until = self.resting.get(&node).map(|(until, _)| *until);
        until.is_some_and(|until| now < until)
    }
}

impl Mirror {
    /// Hands one leadership to a node that has fewer: of the groups of durable queues, of the others, of all. `is_asked`: by somebody who may know that a
    /// node takes them again.
    pub(crate) async fn spread(&self, is_asked: bool) -> Share {
        let (up, voters) = (self.up_nodes(), self.voters());
        let now = Instant::now();
        // Who leads what, by kind; who is drained, takes nothing, or hears less than this node or some only through another one, gets nothing.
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
                // Not while somebody is being elected.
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
            // One at a time: who has the most, the first of them.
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
            // A member that is far behind would only make the group wait.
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

    /// The same at once, because somebody asks for it; returns when the leadership is handed over.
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

    /// Answers [`Matter::Spread`]. Not to be called on a thread of the runtime.
    pub(crate) fn answer_spread(&self) -> Option<Vec<u8>> {
        let told = self.runtime()?.block_on(self.spread_one());
        Some(vec![told as u8])
    }

    /// Has all nodes hand over leaderships, one at a time, until they are spread evenly, and returns how many were handed over. Not to be
    /// called on a thread of the runtime.
    ///
    /// # Errors
    /// Why they are not spread evenly yet. The nodes go on by themselves.
    pub fn spread_all(&self, patience: Duration) -> Result<usize, String> {
        let until = Instant::now() + patience;
        let mut handed = 0;
        loop {
            if let Some(reason) = self.minority() {
                return Err(reason);
            }
            let own = self.answer_spread();
            let others = self.ask_others(Matter::Spread, &[]);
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

    /// Its disk was slow, and a group had no leader most of the time.
    #[test]
    fn who_takes_no_leadership_is_left_alone_for_longer_each_time() {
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

    /// It was killed a moment after it had taken one, three times, and then led nothing for 80 s.
    #[test]
    fn what_a_process_has_not_taken_is_not_held_against_the_next() {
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
