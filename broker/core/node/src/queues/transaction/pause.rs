//! Pauses the commits of a cluster's transactions while a backup captures its groups.
//!
//! The groups are captured at different times. With empty outboxes and no commit in between, the
//! backup has all parts of a transaction or none. All functions here block.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::GroupId;
use leveret_host::Age;
use leveret_queue::transaction::TransactionId;
use leveret_replication::StepAction;
use leveret_replication::leader::PAUSE_MS;

use crate::Queues;
use crate::base::blocking_wait::{NoMajority, await_cluster};

/// A pause of the commits in some groups. It ends when it is dropped, or after `PAUSE_MS`.
pub struct CommitPause {
    queues: Arc<Queues>,
    /// `None` on a standalone node.
    id: Option<TransactionId>,
    groups: BTreeSet<GroupId>,
    renewed: Instant,
    /// The pause has run out before a renewal.
    has_lapsed: bool,
}

impl CommitPause {
    /// A pause that has no group yet.
    pub fn new(queues: &Arc<Queues>) -> CommitPause {
        CommitPause {
            queues: Arc::clone(queues),
            id: (queues.cluster()).map(|cluster| queues.new_transaction_id(cluster)),
            groups: BTreeSet::new(),
            renewed: leveret_host::now(),
            has_lapsed: false,
        }
    }

    /// Pauses these groups and all that have a majority, or renews their pause, and waits until their outboxes are empty.
    ///
    /// # Errors
    /// A group does not commit, or its outbox does not drain.
    pub fn extend(&mut self, groups: impl Iterator<Item = GroupId>) -> Result<(), NoMajority> {
        let Some((id, cluster)) = self.id.zip(self.queues.cluster()) else {
            return Ok(());
        };
        let lacks_majority = |group: &GroupId| cluster.majorities.is_waiting(*group);
        let is_renewal = !self.groups.is_empty();
        // Any group may have the commit point of a transaction for the backup's queues.
        let all = cluster.groups.all_groups().map(|member| member.group.id());
        let (unavailable, available): (Vec<_>, Vec<_>) = all.partition(lacks_majority);
        self.groups.extend(groups.chain(available));
        let submit = |group: GroupId| {
            let unavailable = unavailable.clone();
            let pause = StepAction::Pause { unavailable };
            (group, self.queues.submit_step(group, id, pause, &[]))
        };
        let begun = leveret_host::now();
        let mut pending = Vec::from_iter(self.groups.iter().copied().map(submit));
        await_cluster(|| {
            pending.retain(|(_, step)| step.get() != Some(Ok(())));
            for step in pending.iter_mut().filter(|(_, step)| step.get().is_some()) {
                *step = submit(step.0);
            }
            pending.is_empty()
        })?;
        self.has_lapsed |= is_renewal && !self.holds();
        self.renewed = begun;
        Ok(())
    }

    /// Whether the pause has lasted since the first [`CommitPause::extend`].
    pub fn holds(&self) -> bool {
        // The margin allows for the clocks of the leaders.
        let is_current = self.renewed.age() < Duration::from_millis(PAUSE_MS * 9 / 10);
        self.id.is_none() || is_current && !self.has_lapsed
    }
}

impl Drop for CommitPause {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            for group in &self.groups {
                self.queues.submit_step(*group, id, StepAction::Resume, &[]);
            }
        }
    }
}
