//! Group commit across the groups that a node leads.
//!
//! An entry costs all replicas far more than a small message in it. Under concurrent load the
//! leaders therefore propose in *rounds*: they hold their entries until the previous round is
//! committed and the ready connections are read, and then propose together. The entries of a round
//! share their socket writes, wakeups and syncs.
//!
//! Nothing is held for a single publisher, which needs its pipeline, or while commits are about as
//! fast as they can be. Their time is then the link's, and entries do not delay each other.
//!
//! A leader does not know connections, so it counts *flows*: the publishes of one node to one
//! queue. Two flows never wait for a round.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::GroupId;
use leveret_cluster::is_durable;
use leveret_replication::leader::{CONCURRENT_FLOWS, Flow};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::Base;
use crate::replicas::groups::Groups;

/// Commits that take this multiple of the fastest one are waiting for a processor or a disk.
const CONTENDED_FACTOR: u32 = 2;
/// After a round of concurrent flows, all entries go in rounds until this many in a row had fewer.
const BUSY_ROUNDS: u32 = 4;
/// How long after its start a round holds up the next one, if its commits are slow or never come.
const ROUND_TIMEOUT: Duration = Duration::from_millis(5);
/// Before a round, the other tasks run this many times, or for this long if that is shorter.
const DRAIN_PASSES: u32 = 3;
const DRAIN_TIME_MAX: Duration = Duration::from_millis(1);

struct State {
    /// The uncommitted entries of the current round, with their flows unless they were held.
    in_flight: Vec<(GroupId, Option<Flow>)>,
    proposed_at: Instant,
    /// The groups that wait for the next round.
    held: Vec<GroupId>,
    /// Small rounds left until entries are proposed at once again.
    busy_rounds: u32,
    fastest_commit: Duration,
    /// A moving average of the commit time.
    recent_commit: Duration,
}

impl State {
    /// Whether an entry of `flow` should wait for a round.
    fn needs_round(&self, flow: Flow) -> bool {
        let others = self.in_flight.iter().filter(|(_, of)| *of != Some(flow));
        self.recent_commit / CONTENDED_FACTOR > self.fastest_commit
            && (self.busy_rounds > 0 || others.count() + 1 >= CONCURRENT_FLOWS)
    }
}

/// The rounds of one durability class. Non-durable groups must not wait for a sync.
pub(crate) struct Rounds {
    state: Mutex<State>,
    wakeup: Notify,
}

impl Default for Rounds {
    fn default() -> Rounds {
        Rounds {
            state: Mutex::new(State {
                in_flight: Vec::new(),
                proposed_at: Instant::now(),
                held: Vec::new(),
                busy_rounds: 0,
                fastest_commit: Duration::MAX,
                recent_commit: Duration::ZERO,
            }),
            wakeup: Notify::new(),
        }
    }
}

impl Rounds {
    /// Returns whether the group's entry waits for the next round. Otherwise it joins this one.
    pub(crate) fn holds(&self, group: GroupId, flow: Flow) -> bool {
        let mut state = self.state.lock();
        if state.held.is_empty() {
            if !state.needs_round(flow) {
                // More entries would not change `needs_round`.
                let entry = (group, Some(flow));
                if state.in_flight.len() < CONCURRENT_FLOWS && !state.in_flight.contains(&entry) {
                    state.in_flight.push(entry);
                    state.proposed_at = Instant::now();
                }
                return false;
            }
            self.wakeup.notify_one();
        }
        if !state.held.contains(&group) {
            state.held.push(group);
        }
        true
    }

    /// Records that an entry of the group was committed after `took`, or will not be.
    pub(crate) fn ended(&self, group: GroupId, took: Option<Duration>) {
        let mut state = self.state.lock();
        if let Some(took) = took {
            state.fastest_commit = state.fastest_commit.min(took);
            state.recent_commit = (state.recent_commit * 7 + took) / 8;
        }
        if let Some(at) = state.in_flight.iter().position(|(of, _)| *of == group) {
            state.in_flight.remove(at);
            if state.in_flight.is_empty() && !state.held.is_empty() {
                self.wakeup.notify_one();
            }
        }
    }

    /// Whether an entry waits for the next round.
    pub(crate) fn is_holding(&self) -> bool {
        !self.state.lock().held.is_empty()
    }

    /// Waits until the next round is due, and starts it. `propose` is called for each held group,
    /// and returns the number of flows in its entry, or `None` if it has no entry.
    async fn run_next(&self, mut propose: impl FnMut(GroupId) -> Option<usize>) {
        while !self.is_holding() {
            self.wakeup.notified().await;
        }
        let deadline = self.state.lock().proposed_at + ROUND_TIMEOUT;
        while !self.state.lock().in_flight.is_empty() {
            if timeout_at(deadline, self.wakeup.notified()).await.is_err() {
                break;
            }
        }
        drain().await;
        let groups = {
            let mut state = self.state.lock();
            let groups = std::mem::take(&mut state.held);
            state.in_flight = groups.iter().map(|group| (*group, None)).collect();
            state.proposed_at = Instant::now();
            groups
        };
        let mut flows = 0;
        for group in groups {
            match propose(group) {
                Some(count) => flows += count,
                None => self.ended(group, None),
            }
        }
        let mut state = self.state.lock();
        state.busy_rounds = if flows >= CONCURRENT_FLOWS {
            BUSY_ROUNDS
        } else {
            state.busy_rounds.saturating_sub(1)
        };
    }
}

/// Lets the ready connections add their publishes. Each pass also polls the sockets.
async fn drain() {
    let deadline = Instant::now() + DRAIN_TIME_MAX;
    for _ in 0..DRAIN_PASSES {
        tokio::task::yield_now().await;
        if Instant::now() >= deadline {
            return;
        }
    }
}

impl Groups {
    /// The rounds in which a queue group proposes.
    pub(crate) fn rounds_of(&self, group: GroupId) -> &Arc<Rounds> {
        &self.rounds[usize::from(is_durable(group))]
    }

    /// Spawns the tasks that start the rounds, one for each durability class, and the task that
    /// ends the turns.
    pub(crate) fn spawn_rounds(self: &Arc<Self>, base: &Arc<Base>) {
        let groups = Arc::clone(self);
        leveret_host::spawn(async move { groups.turns.run().await });
        for rounds in self.rounds.clone() {
            let (groups, base) = (Arc::clone(self), Arc::clone(base));
            leveret_host::spawn(async move {
                let propose = |group| groups.hosted(group)?.group.propose_held(base.now_ms());
                loop {
                    rounds.run_next(propose).await;
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::{NodeId, QueueId};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn flow(queue: QueueId) -> Flow {
        Flow {
            node: NodeId(1),
            queue,
        }
    }

    /// Rounds whose commits took 1 ms at first, and take `recent` now.
    fn with_commits(recent: Duration) -> Rounds {
        let rounds = Rounds::default();
        rounds.ended(GroupId(256), Some(MS));
        (0..50).for_each(|_| rounds.ended(GroupId(256), Some(recent)));
        rounds
    }

    /// Contended rounds whose group 256 has two flows in flight.
    fn full() -> Rounds {
        let rounds = with_commits(3 * MS);
        assert!(
            !rounds.holds(GroupId(256), flow(QueueId(1)))
                && !rounds.holds(GroupId(256), flow(QueueId(2)))
        );
        rounds
    }

    /// Runs a round in which each entry has `flows`. Returns its groups and how long it waited.
    async fn round(rounds: &Rounds, flows: Option<usize>) -> (Vec<GroupId>, Duration) {
        let (started, mut groups) = (Instant::now(), Vec::new());
        let propose = |group| {
            groups.push(group);
            flows
        };
        rounds.run_next(propose).await;
        (groups, started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn two_publishers_keep_their_pipelines() {
        let rounds = full();
        assert!((0..100).all(|at| !rounds.holds(GroupId(256), flow(QueueId(1 + at % 2)))));
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_held_while_commits_do_not_delay_each_other() {
        let rounds = with_commits(MS * 3 / 2);
        assert!((0..100).all(|queue| !rounds.holds(GroupId(256), flow(QueueId(queue)))));
        assert_eq!(rounds.state.lock().in_flight.len(), CONCURRENT_FLOWS);
    }

    #[tokio::test(start_paused = true)]
    async fn held_groups_propose_together_once_the_previous_round_is_committed() {
        let rounds = full();
        for group in [257, 256, 257].map(GroupId) {
            assert!(rounds.holds(group, flow(QueueId(3))));
        }
        let commits = async {
            rounds.ended(GroupId(256), None);
            tokio::time::sleep(MS).await;
            rounds.ended(GroupId(256), None);
        };
        let (next, ()) = tokio::join!(round(&rounds, Some(1)), commits);
        assert_eq!(next, (vec![GroupId(257), GroupId(256)], MS));
    }

    #[tokio::test(start_paused = true)]
    async fn group_that_never_commits_delays_the_others_once() {
        let rounds = full();
        assert!(rounds.holds(GroupId(257), flow(QueueId(3))));
        assert_eq!(
            round(&rounds, None).await,
            (vec![GroupId(257)], ROUND_TIMEOUT)
        );
        assert!(!rounds.holds(GroupId(257), flow(QueueId(3))));
    }

    #[tokio::test(start_paused = true)]
    async fn holding_ends_with_the_concurrent_load() {
        let rounds = full();
        assert!(rounds.holds(GroupId(257), flow(QueueId(3))));
        round(&rounds, Some(CONCURRENT_FLOWS)).await;
        for _ in 0..BUSY_ROUNDS {
            rounds.ended(GroupId(257), None);
            assert!(rounds.holds(GroupId(257), flow(QueueId(3))));
            assert_eq!(round(&rounds, Some(1)).await.1, Duration::ZERO);
        }
        assert!(!rounds.holds(GroupId(257), flow(QueueId(3))));
    }
}
