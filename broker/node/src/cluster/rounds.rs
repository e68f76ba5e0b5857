//! Group commit across the groups that a node leads.
//!
//! An entry costs all replicas far more than a small message in it. Under concurrent load the
//! leaders therefore propose in *rounds*: they hold their entries until the previous round is
//! committed and the ready connections are read, and then propose together. The entries of a round
//! share their socket writes, wakeups and syncs. A few clients never wait for a round.

use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::{GroupId, is_durable};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::cluster::ClusterNode;

/// Entries that may be in flight before leaders hold further ones.
const UNHELD_MAX: usize = 4;
/// A round with this many batches shows concurrent load.
const SHARED_BATCHES_MIN: usize = 3;
/// After such a round, all entries go in rounds until this many in a row were smaller.
const BUSY_ROUNDS: u32 = 4;
/// How long after its start a round holds up the next one, if its commits are slow or never come.
const ROUND_TIMEOUT: Duration = Duration::from_millis(5);

struct State {
    /// The group of each uncommitted entry of the current round.
    in_flight: Vec<GroupId>,
    proposed_at: Instant,
    /// The groups that wait for the next round.
    held: Vec<GroupId>,
    /// Small rounds left until entries are proposed at once again.
    busy_rounds: u32,
}

/// The rounds of one durability class. Non-durable groups must not wait for a sync.
pub(super) struct Rounds {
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
            }),
            wakeup: Notify::new(),
        }
    }
}

impl Rounds {
    /// Returns whether the group's entry waits for the next round. Otherwise it joins this one.
    pub(super) fn holds(&self, group: GroupId) -> bool {
        let mut state = self.state.lock();
        if state.held.is_empty() {
            if state.busy_rounds == 0 && state.in_flight.len() < UNHELD_MAX {
                state.in_flight.push(group);
                state.proposed_at = Instant::now();
                return false;
            }
            self.wakeup.notify_one();
        }
        if !state.held.contains(&group) {
            state.held.push(group);
        }
        true
    }

    /// Records that an entry of the group is committed, or will not be.
    pub(super) fn ended(&self, group: GroupId) {
        let mut state = self.state.lock();
        if let Some(at) = state.in_flight.iter().position(|known| *known == group) {
            state.in_flight.swap_remove(at);
            if state.in_flight.is_empty() && !state.held.is_empty() {
                self.wakeup.notify_one();
            }
        }
    }

    /// Whether an entry waits for the next round.
    pub(super) fn is_holding(&self) -> bool {
        !self.state.lock().held.is_empty()
    }

    /// Waits until the next round is due, and starts it. `propose` is called for each held group,
    /// and returns the number of batches in its entry, or `None` if it has no entry.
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
        // Lets the ready connections add their publishes.
        tokio::task::yield_now().await;
        let groups = {
            let mut state = self.state.lock();
            let groups = std::mem::take(&mut state.held);
            state.in_flight.clone_from(&groups);
            state.proposed_at = Instant::now();
            groups
        };
        let mut batches = 0;
        for group in groups {
            match propose(group) {
                Some(count) => batches += count,
                None => self.ended(group),
            }
        }
        let mut state = self.state.lock();
        state.busy_rounds = match batches >= SHARED_BATCHES_MIN {
            true => BUSY_ROUNDS,
            false => state.busy_rounds.saturating_sub(1),
        };
    }
}

impl ClusterNode {
    /// The rounds in which a queue group proposes.
    pub(super) fn rounds_of(&self, group: GroupId) -> &Arc<Rounds> {
        &self.rounds[usize::from(is_durable(group))]
    }

    /// The task that starts the rounds of one durability class.
    pub(super) async fn run_rounds(self: Arc<Self>, rounds: Arc<Rounds>) {
        let propose = |group| self.mirrored(group)?.group.propose_held(self.now_ms());
        loop {
            rounds.run_next(propose).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a round in which each entry has `batches`. Returns its groups and how long it waited.
    async fn round(rounds: &Rounds, batches: Option<usize>) -> (Vec<GroupId>, Duration) {
        let (started, mut groups) = (Instant::now(), Vec::new());
        let propose = |group| {
            groups.push(group);
            batches
        };
        rounds.run_next(propose).await;
        (groups, started.elapsed())
    }

    /// Rounds whose group 256 has as many entries in flight as go without a round.
    fn full() -> Rounds {
        let rounds = Rounds::default();
        assert!((0..UNHELD_MAX).all(|_| !rounds.holds(256)));
        rounds
    }

    #[tokio::test(start_paused = true)]
    async fn lone_client_is_never_held() {
        let rounds = Rounds::default();
        for _ in 0..100 {
            assert!(!rounds.holds(256));
            rounds.ended(256);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn held_groups_propose_together_once_the_previous_round_is_committed() {
        let rounds = full();
        assert!([257, 256, 257].iter().all(|group| rounds.holds(*group)));
        let commit = Duration::from_millis(1);
        let commits = async {
            rounds.ended(256);
            tokio::time::sleep(commit).await;
            (1..UNHELD_MAX).for_each(|_| rounds.ended(256));
        };
        let (next, ()) = tokio::join!(round(&rounds, Some(1)), commits);
        assert_eq!(next, (vec![257, 256], commit));
    }

    #[tokio::test(start_paused = true)]
    async fn group_that_never_commits_delays_the_others_once() {
        let rounds = full();
        assert!(rounds.holds(257));
        assert_eq!(round(&rounds, None).await, (vec![257], ROUND_TIMEOUT));
        assert!((0..UNHELD_MAX).all(|_| !rounds.holds(257)));
    }

    #[tokio::test(start_paused = true)]
    async fn holding_ends_with_the_concurrent_load() {
        let rounds = full();
        assert!(rounds.holds(257));
        round(&rounds, Some(SHARED_BATCHES_MIN)).await;
        for _ in 0..BUSY_ROUNDS {
            rounds.ended(257);
            assert!(rounds.holds(257));
            assert_eq!(round(&rounds, Some(1)).await.1, Duration::ZERO);
        }
        assert!(!rounds.holds(257));
    }
}
