//! Hands the consumers, requests and uncommitted batches of moved queues to their new sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::select_queues;

use super::invariants::Holdings;
use super::split::{Split, queues_of_batch};
use super::{Forwarding, Table};
use crate::leader::uses_queue;
use crate::protocol::{BatchContent, SettleMode, ToLeader};
use crate::session::GroupSession;
use crate::session::consumer::Consumer;
use crate::session::state::{PendingRequest, SessionState, Settles, UncommittedBatch};

/// A queue that has changed its group.
#[derive(Clone, Copy, Debug)]
pub struct MovedQueue {
    /// The queue's id.
    pub queue: QueueId,
    /// Its group until now.
    pub source: GroupId,
    /// Its group from now on.
    pub target: GroupId,
}

/// The session of a group that has taken part in a switch.
#[derive(Debug)]
pub struct SwitchedSession {
    /// The session.
    pub session: Arc<GroupSession>,
    /// The group's number of switches.
    pub switches: u32,
    /// The session's last batch that the group applied before queues left it.
    pub cut: u64,
}

impl SwitchedSession {
    /// Reattaches if the group's next leader has announced itself before [`Forwarding::switch`].
    pub fn resume(&self) {
        let mut inner = self.session.inner.lock();
        match inner.announced.take() {
            Some(leader) => self.session.reattach(inner, Some(leader)),
            None => self.session.pump(inner),
        }
    }
}

/// What one session hands to another.
#[derive(Default)]
struct Handed {
    consumers: Vec<Consumer>,
    batches: Vec<UncommittedBatch>,
    requests: Vec<PendingRequest>,
}

impl Forwarding {
    /// Moves queues between `sessions` in one step, before any client can see their new groups. It
    /// sends nothing: [`SwitchedSession::resume`] must follow. Calls must not overlap.
    pub fn switch(&self, sessions: &[SwitchedSession], moved: &[MovedQueue]) {
        let mut locked = BTreeMap::new();
        for SwitchedSession {
            session, switches, ..
        } in sessions
        {
            let mut inner = session.inner.lock();
            inner.close_batch();
            (inner.switches, inner.leader) = (*switches, None);
            inner.has_departures |= moved.iter().any(|queue| queue.source == session.group);
            inner.send_queue.clear();
            inner.revoke_grants();
            session.suspend_lease(&mut inner);
            locked.insert(session.group, (session, inner));
        }
        if moved.is_empty() {
            return;
        }
        let mut table = self.table.write();
        table
            .queues
            .extend(moved.iter().map(|moved| (moved.queue, moved.target)));
        table
            .sources
            .extend(moved.iter().map(|moved| (moved.queue, moved.source)));
        table.sessions.extend(
            locked
                .iter()
                .map(|(group, (session, _))| (*group, Arc::downgrade(session))),
        );
        let Table {
            queues, consumers, ..
        } = &mut *table;
        for (queue, group) in consumers.values_mut() {
            *group = queues.get(queue).copied().unwrap_or(*group);
        }
        drop(table);
        self.version.fetch_add(1, Ordering::AcqRel);
        let before = cfg!(debug_assertions)
            .then(|| Holdings::of(locked.values().map(|(_, inner)| &**inner)));
        for SwitchedSession {
            session: source,
            cut,
            ..
        } in sessions
        {
            let Some((_, inner)) = locked.get_mut(&source.group) else {
                continue;
            };
            for (group, handed) in source.give_up(inner, *cut) {
                let (target, inner) = locked
                    .get_mut(&group)
                    .expect("a switch counts in both of its groups");
                if !handed.consumers.is_empty() {
                    target.inherit_lease(inner, source);
                }
                target.take_over(inner, handed);
            }
        }
        if let Some(before) = before {
            before.assert_kept(&Holdings::of(locked.values().map(|(_, inner)| &**inner)));
            for SwitchedSession { session, cut, .. } in sessions {
                session.assert_only_own_queues(&locked[&session.group].1, *cut);
            }
        }
    }
}

impl SessionState {
    /// The queue whose group must answer a pending request.
    pub(super) fn queue_of_request(&self, msg: &ToLeader) -> Option<QueueId> {
        match msg {
            ToLeader::Cancel { key, .. } => {
                Some(self.consumers[self.cell_of(*key)?].as_ref()?.queue)
            }
            _ => uses_queue(msg),
        }
    }
}

impl GroupSession {
    /// Removes all that belongs to queues in other groups.
    fn give_up(&self, inner: &mut SessionState, cut: u64) -> BTreeMap<GroupId, Handed> {
        let mut handed = BTreeMap::<GroupId, Handed>::new();
        let departed = |queue| {
            Some(self.forwarding.group_of(queue, self.group)).filter(|group| *group != self.group)
        };
        let mut uncommitted = std::mem::take(&mut inner.uncommitted);
        // The copy includes the earlier batches. The source's next leader reports them.
        for batch in uncommitted.iter_mut().filter(|batch| batch.number > cut) {
            self.split_batch(inner, batch, &mut handed);
        }
        inner.uncommitted = uncommitted;
        for (id, pending) in std::mem::take(&mut inner.requests) {
            let queue = inner.queue_of_request(&pending.msg);
            match queue.and_then(departed) {
                Some(group) => handed.entry(group).or_default().requests.push(pending),
                None => _ = inner.requests.insert(id, pending),
            }
        }
        let consumers = inner.consumers.iter().flatten();
        for (key, group) in Vec::from_iter(
            consumers.filter_map(|consumer| Some((consumer.key, departed(consumer.queue)?))),
        ) {
            handed
                .entry(group)
                .or_default()
                .consumers
                .extend(inner.take_consumer(key));
        }
        // A connection that waits for this session's lease may need another one now.
        inner.verification.wake_all();
        handed
    }

    /// Leaves in `batch` only the part for this session's group.
    fn split_batch(
        &self,
        inner: &mut SessionState,
        batch: &mut UncommittedBatch,
        handed: &mut BTreeMap<GroupId, Handed>,
    ) {
        let group_of = |queue| self.forwarding.group_of(queue, self.group);
        let groups = BTreeSet::from_iter(queues_of_batch(batch).into_iter().map(group_of));
        if groups.iter().all(|group| *group == self.group) {
            return;
        }
        if matches!(batch.content, BatchContent::Step(_)) && batch.content.only_queue().is_none() {
            return inner.withdraw_step(batch);
        }
        let new = || {
            Split::new(
                self,
                &mut inner.watermark,
                batch.number,
                std::mem::take(&mut batch.refused),
            )
        };
        let split = Arc::clone(batch.split.get_or_insert_with(new));
        let content = std::mem::replace(&mut batch.content, BatchContent::Empty);
        let mode = std::mem::replace(&mut batch.mode, SettleMode::Prompt);
        let mut settles = std::mem::take(&mut batch.settles);
        for group in groups {
            let is_here = |queue| group_of(queue) == group;
            let content = match &content {
                BatchContent::Publishes(entry) => select_queues(entry, is_here)
                    .map_or(BatchContent::Empty, BatchContent::Publishes),
                _ if content.only_queue().is_some_and(is_here) => content.clone(),
                _ => BatchContent::Empty,
            };
            let settles: Settles = settles
                .extract_if(.., |settle| is_here(settle.queue))
                .collect();
            if group == self.group {
                (batch.content, batch.settles) = (content, settles);
                continue;
            }
            handed
                .entry(group)
                .or_default()
                .batches
                .push(UncommittedBatch {
                    mode,
                    is_marked: batch.is_marked,
                    is_awaited: batch.is_awaited,
                    split: Some(split.add_part()),
                    ..UncommittedBatch::unobserved(settles, content)
                });
        }
    }

    /// Adds what another session has given up. The next reattach sends it.
    fn take_over(&self, inner: &mut SessionState, handed: Handed) {
        for mut consumer in handed.consumers {
            leveret_host::reached("a consumer follows its queue to another group");
            if consumer.registration.is_none() {
                consumer.registration = self.forwarding.register(consumer.key, consumer.queue);
            }
            consumer.pool = consumer.pool.map(|_| inner.pools.join(&consumer.spec.link));
            consumer.delayed_in = 0;
            let index = inner.free_cell();
            inner.adopted.insert(consumer.key, index);
            inner.consumers[index] = Some(consumer);
        }
        for batch in handed.batches {
            inner.push_batch(batch, false);
        }
        for mut pending in handed.requests {
            if let ToLeader::Attach { attach, .. } = &mut pending.msg
                && let Some(consumer) = inner.consumer(attach.key)
            {
                **attach = consumer.attach(attach.key);
            }
            inner.last_request += 1;
            inner.requests.insert(inner.last_request, pending);
        }
    }
}
