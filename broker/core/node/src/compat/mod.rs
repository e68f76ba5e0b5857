//! Methods that programs written against earlier releases call, and that new code does not need.

/// Keeps methods that moved to a part: `forward! { Node => .queues(); pub fn depth(id: u64) -> u64; }`
/// calls `self.queues().depth(id)`.
#[allow(unused_macros)]
macro_rules! forward {
    ($owner:ty => $(.$step:ident $(($($none:tt)?))?)+; $($methods:tt)*) => {
        forward!(@each $owner, [$(.$step $(($($none)?))?)+], $($methods)*);
    };
    (@each $owner:ty, $part:tt, $($vis:vis fn $name:ident($($arg:ident: $type:ty),* $(,)?) $(-> $result:ty)?;)*) => {
        #[doc(hidden)]
        impl $owner {
            $(#[inline] $vis fn $name(&self, $($arg: $type),*) $(-> $result)? {
                forward!(@part self $part).$name($($arg),*)
            })*
        }
    };
    (@part $this:ident [$($steps:tt)*]) => { $this $($steps)* };
}

pub(crate) mod admin;
pub(crate) mod assembly;
mod base;
mod cluster;
mod cluster_names;
pub(crate) mod cluster_paths;
pub(crate) mod commands;
pub(crate) mod config;
pub(crate) mod members;
mod queues;
pub(crate) mod requests;
mod session;
pub(crate) mod upper_layers;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_cluster::GroupId;
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, DeadLetter, EntryBuilder, Limiter, QueueId, SettleRange,
};
use leveret_stats::{Look, Window};
use leveret_storage::AppendError;
use leveret_topology::{QueueInfo, Topology};

use crate::base::topology::GroupMetadata;
use crate::clients::connections::TrafficSnapshot;
use crate::clients::outbox::{Event, Outbox};
use crate::clients::pending_reply::{Answer, Asked, Orphans, PendingReply, Question};
use crate::clients::traffic::channel::{Flow, FlowTotals};
use crate::wiring::cluster_node::ClusterNode;
use crate::{
    AdminGuard, AdminLock, Alarms, Connections, ExchangeFlows, FollowUp, InFlightBudget, Node,
    Presence, QueueGroup, ServingState, StartError, Stop, Submitted, Subscription, Traffic,
};

/// Most of these are replaced by `ClientSession`.
#[doc(hidden)]
impl Node {
    pub fn next_number(&self) -> u128 {
        u128::from(self.sessions.next_id.fetch_add(1, Ordering::Relaxed))
    }

    pub fn submit(
        &self,
        group: GroupId,
        entry: Option<EntryBuilder>,
        settles: &[SettleRange],
        sync: bool,
        now_ms: u64,
    ) -> Result<Submitted, AppendError> {
        match self.queues.group(group) {
            Some(group) => self
                .queues
                .submit_local(group, entry, settles, sync, None, now_ms),
            None => Ok(Submitted::default()),
        }
    }

    pub fn attach(
        &self,
        queue: &QueueInfo,
        spec: ConsumerSpec,
        now_ms: u64,
        cancel_on_failover: bool,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        Subscription::attach(self, queue, spec, cancel_on_failover, now_ms, reply)
    }

    pub fn run(&self, queue: &QueueInfo, now_ms: u64) {
        if let Some(group) = self.queues.group_handle(queue.group) {
            group.deliver(queue.id.0, now_ms);
        }
    }

    pub fn silence(&self, queue: &QueueInfo, slot: ConsumerSlot, now_ms: u64) {
        if let Some(group) = self.queues.group_handle(queue.group) {
            group.pause(queue.id.0, slot, now_ms);
        }
    }

    pub fn cancel_for(
        &self,
        queue: &QueueInfo,
        slot: ConsumerSlot,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        match self.queues.group_handle(queue.group) {
            Some(group) => group.cancel(queue.id.0, slot, now_ms, reply),
            None => Some(Answer::Ended),
        }
    }

    pub fn share_window(&self, queue: &QueueInfo, slot: ConsumerSlot, limiter: &Arc<Limiter>) {
        if let Some(group) = self.queues.group_handle(queue.group) {
            group.set_limiter(queue.id.0, slot, limiter);
        }
    }

    pub fn get(
        &self,
        queue: &QueueInfo,
        holder: Option<ConsumerSlot>,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        match self.queues.group_handle(queue.group) {
            Some(group) => group.get(queue.id.0, holder, now_ms, reply),
            None => Some(Answer::Got(None)),
        }
    }

    pub fn purge(&self, queue: &QueueInfo, now_ms: u64) -> u64 {
        let Some(group) = self.queues.group(queue.group) else {
            return 0;
        };
        let (purged, after) = group.purge(queue.id.0, now_ms);
        self.run_follow_up(after, now_ms);
        purged
    }
}

/// Former method names of the publisher's types.
mod publisher {
    use leveret_cluster::GroupId;
    use leveret_queue::SettleRange;
    use leveret_storage::Location;

    use crate::session::publisher::{Batch, Confirms, GroupBatch, Mark};

    #[doc(hidden)]
    impl GroupBatch {
        #[deprecated(note = "renamed to `update_size_hint`")]
        pub fn taken(&mut self, bytes: usize) {
            self.update_size_hint(bytes);
        }
    }

    #[doc(hidden)]
    impl Batch {
        #[deprecated(note = "renamed to `part`")]
        pub fn submitting(&mut self, id: GroupId) -> &mut GroupBatch {
            self.part(id)
        }

        #[deprecated(note = "renamed to `recycle`")]
        pub fn give_back(&mut self, id: GroupId, marks: Vec<Mark>, settles: Vec<SettleRange>) {
            self.recycle(id, marks, settles);
        }

        #[deprecated(note = "renamed to `record_append`")]
        pub fn note(&mut self, at: Location, bytes: usize) {
            self.record_append(at, bytes);
        }
    }

    #[doc(hidden)]
    impl Confirms {
        #[deprecated(note = "renamed to `unconfirmed`")]
        pub fn of(&self, channel: u16, generation: u32) -> u64 {
            self.unconfirmed(channel, generation)
        }
    }
}

#[doc(hidden)]
impl Node {
    #[deprecated(note = "renamed to `cluster`")]
    pub fn mirror(&self) -> Option<&Arc<ClusterNode>> {
        self.cluster()
    }

    #[deprecated(note = "renamed to `set_cluster`")]
    pub fn set_mirror(&self, cluster: Arc<ClusterNode>) {
        self.set_cluster(cluster);
    }

    #[deprecated(note = "renamed to `in_flight_budget`")]
    pub fn sharers(&self) -> &InFlightBudget {
        self.in_flight_budget()
    }

    #[deprecated(note = "renamed to `serving_state`")]
    pub fn away(&self) -> &ServingState {
        self.serving_state()
    }

    #[deprecated(note = "renamed to `admin_lock`")]
    pub fn turns(&self) -> &AdminLock {
        self.admin_lock()
    }

    #[deprecated(note = "renamed to `not_ready_reason`")]
    pub fn waiting(&self) -> Option<String> {
        self.not_ready_reason()
    }

    #[deprecated(note = "renamed to `set_not_ready_reason`")]
    pub fn set_waiting(&self, why: Option<String>) {
        self.set_not_ready_reason(why);
    }

    #[deprecated(note = "renamed to `awaits_initial_members`")]
    pub fn founders_missing(&self) -> bool {
        self.awaits_initial_members()
    }

    #[deprecated(note = "renamed to `set_awaits_initial_members`")]
    pub fn set_founders_missing(&self, why: String) {
        self.set_awaits_initial_members(why);
    }

    #[deprecated(note = "renamed to `sample_resets`")]
    pub fn samples_forgotten(&self) -> &AtomicU64 {
        self.sample_resets()
    }

    #[deprecated(note = "renamed to `checkpoint_and_close_store`")]
    pub fn end_store(&self) {
        self.checkpoint_and_close_store();
    }

    #[deprecated(note = "renamed to `wake_timers`")]
    pub fn ring_timer(&self) {
        self.wake_timers();
    }

    #[deprecated(note = "renamed to `set_peer_alarms`")]
    pub fn set_alarms_of(&self, node: u64, memory: bool, disk: bool) {
        self.set_peer_alarms(node, memory, disk);
    }

    #[deprecated(note = "renamed to `run_follow_up`")]
    pub fn after(&self, after: FollowUp, now_ms: u64) {
        self.run_follow_up(after, now_ms);
    }

    #[deprecated(note = "renamed to `delete_unused_replicated`")]
    pub fn delete_unused_mirrored(
        self: &Arc<Self>,
        cluster: &ClusterNode,
        group: GroupId,
        id: u64,
    ) {
        self.delete_unused_replicated(cluster, group, id);
    }

    #[deprecated(note = "renamed to `dead_letter_replicated`")]
    pub fn dead_letter_mirrored(self: &Arc<Self>, group: u32, dead: DeadLetter) {
        self.dead_letter_replicated(group, dead);
    }

    #[deprecated(note = "renamed to `finish_cluster_start`")]
    pub fn settle_in_cluster(&self, first: bool) -> Result<(), StartError> {
        self.finish_cluster_start(first)
    }

    #[deprecated(note = "renamed to `needs_default_content`")]
    pub fn lacks_first_content(&self) -> bool {
        self.needs_default_content()
    }

    #[deprecated(note = "renamed to `choose_group`")]
    pub fn place(&self, vhost: &str, name: &str, durable: bool, by_client: bool) -> GroupId {
        self.choose_group(vhost, name, durable, by_client)
    }

    #[deprecated(note = "renamed to `with_group_metadata`")]
    pub fn lead_group<R>(&self, group: GroupId, lead: impl FnOnce(GroupMetadata) -> R) -> R {
        self.with_group_metadata(group, lead)
    }
}

#[doc(hidden)]
impl Stop {
    #[deprecated(note = "renamed to `request`")]
    pub fn now(&self, reason: &str) {
        self.request(reason);
    }

    #[deprecated(note = "renamed to `request_restart`")]
    pub fn begin_anew(&self, presence: Presence) {
        self.request_restart(presence);
    }

    #[deprecated(note = "renamed to `request_exit`")]
    pub fn end(&self) {
        self.request_exit();
    }

    #[deprecated(note = "renamed to `is_exiting`")]
    pub fn ends(&self) -> bool {
        self.is_exiting()
    }

    #[deprecated(note = "renamed to `restart_state`")]
    pub fn anew(&self) -> Option<Presence> {
        self.restart_state()
    }
}

#[doc(hidden)]
impl Alarms {
    #[deprecated(note = "renamed to `set_peer`")]
    pub fn set_of(&self, node: u64, memory: bool, disk: bool) -> bool {
        self.set_peer(node, memory, disk)
    }
}

#[doc(hidden)]
impl AdminLock {
    #[deprecated(note = "renamed to `try_acquire`")]
    pub fn take(&self, command: &str) -> Result<Option<AdminGuard<'_>>, String> {
        self.try_acquire(command)
    }
}

#[doc(hidden)]
impl AdminGuard<'_> {
    #[deprecated(note = "renamed to `hold_until_exit`")]
    pub fn is_last(self) {
        self.hold_until_exit();
    }
}

#[doc(hidden)]
impl Connections {
    #[deprecated(note = "renamed to `broadcast`")]
    pub fn tell(&self, event: impl FnMut() -> Event) {
        self.broadcast(event)
    }

    #[deprecated(note = "renamed to `sample_vhosts`")]
    pub fn look_at_vhosts(&self, look: &mut Look, topology: &Topology) {
        self.sample_vhosts(look, topology);
    }

    #[deprecated(note = "renamed to `in_process_address`")]
    pub fn own_address(&self) -> SocketAddr {
        self.in_process_address()
    }
}

#[doc(hidden)]
impl Traffic {
    #[deprecated(note = "renamed to `sample`")]
    pub fn look(&self, look: &mut Look) {
        self.sample(look);
    }

    #[deprecated(note = "renamed to `snapshot`")]
    pub fn now(&self, now_ms: u64, window: Option<Window>) -> TrafficSnapshot {
        self.snapshot(now_ms, window)
    }
}

#[doc(hidden)]
impl ExchangeFlows {
    #[deprecated(note = "renamed to `sample`")]
    pub fn look(&self, look: &mut Look, topology: &Topology) {
        self.sample(look, topology);
    }
}

#[doc(hidden)]
impl FlowTotals {
    #[deprecated(note = "renamed to `sample`")]
    pub fn look(&self, look: &mut Look) {
        self.sample(look);
    }
}

#[doc(hidden)]
impl Flow {
    #[deprecated(note = "renamed to `flush`")]
    pub fn settle(&mut self) {
        self.flush();
    }
}

#[doc(hidden)]
impl Outbox {
    #[deprecated(note = "renamed to `return_credit`")]
    pub fn left(&self, bytes: usize) -> bool {
        self.return_credit(bytes)
    }

    #[deprecated(note = "renamed to `is_congested`")]
    pub fn is_crowded(&self) -> bool {
        self.is_congested()
    }
}

#[doc(hidden)]
impl Asked {
    #[deprecated(note = "renamed to `has_read_metadata`")]
    pub fn has_looked(&self) -> bool {
        self.has_read_metadata()
    }

    #[deprecated(note = "renamed to `was_asked`")]
    pub fn before(&self, question: Question) -> bool {
        self.was_asked(question)
    }

    #[deprecated(note = "renamed to `is_waiting`")]
    pub fn waits(&self) -> bool {
        self.is_waiting()
    }
}

#[doc(hidden)]
impl PendingReply {
    #[deprecated(note = "renamed to `track_orphan`")]
    pub fn attaches(&self, group: GroupId, orphans: &Arc<Orphans>) {
        self.track_orphan(group, orphans);
    }
}

#[doc(hidden)]
impl QueueGroup {
    #[deprecated(note = "renamed to `compact_pages`")]
    pub fn page_anew(&self, segments: &[u32]) {
        self.compact_pages(segments);
    }

    #[deprecated(note = "renamed to `pause`")]
    pub fn silence(&self, id: QueueId, slot: ConsumerSlot, now_ms: u64) -> FollowUp {
        self.pause(id, slot, now_ms)
    }

    #[deprecated(note = "renamed to `set_limiter`")]
    pub fn share_window(&self, id: QueueId, slot: ConsumerSlot, limiter: &Arc<Limiter>) {
        self.set_limiter(id, slot, limiter);
    }
}
