//! Methods that programs written against 0.1.0 call, and that new code does not need.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_cluster::GroupId;
use leveret_queue::{ConsumerSlot, ConsumerSpec, EntryBuilder, Limiter, SettleRange};
use leveret_storage::AppendError;
use leveret_topology::QueueInfo;

use crate::pending_reply::{Answer, PendingReply};
use crate::{Node, Submitted, Subscription};

/// Most of these are replaced by `Publisher` and `Subscription`.
#[doc(hidden)]
impl Node {
    pub fn next_number(&self) -> u128 {
        u128::from(self.names.fetch_add(1, Ordering::Relaxed))
    }

    pub fn submit(
        &self,
        group: GroupId,
        entry: Option<EntryBuilder>,
        settles: &[SettleRange],
        sync: bool,
        now_ms: u64,
    ) -> Result<Submitted, AppendError> {
        match self.group(group) {
            Some(group) => self.submit_local(group, entry, settles, sync, now_ms),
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
        if let Some(group) = self.group_handle(queue.group) {
            group.deliver(queue.id.0, now_ms);
        }
    }

    pub fn silence(&self, queue: &QueueInfo, slot: ConsumerSlot, now_ms: u64) {
        if let Some(group) = self.group_handle(queue.group) {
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
        match self.group_handle(queue.group) {
            Some(group) => group.cancel(queue.id.0, slot, now_ms, reply),
            None => Some(Answer::Ended),
        }
    }

    pub fn share_window(&self, queue: &QueueInfo, slot: ConsumerSlot, limiter: &Arc<Limiter>) {
        if let Some(group) = self.group_handle(queue.group) {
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
        match self.group_handle(queue.group) {
            Some(group) => group.get(queue.id.0, holder, now_ms, reply),
            None => Some(Answer::Got(None)),
        }
    }

    pub fn purge(&self, queue: &QueueInfo, now_ms: u64) -> u64 {
        let Some(group) = self.group(queue.group) else {
            return 0;
        };
        let (purged, after) = group.purge(queue.id.0, now_ms);
        self.after(after, now_ms);
        purged
    }
}

/// Former method names of the publisher's types.
mod publisher {
    use leveret_cluster::GroupId;
    use leveret_queue::SettleRange;
    use leveret_storage::Location;

    use crate::publisher::{Batch, Confirms, GroupBatch, Mark};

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

/// The methods that name types of the HTTP and shovel crates. The `leveret` crate enables the
/// feature; nothing else in this crate depends on those two.
#[cfg(feature = "compat")]
mod upper_layers {
    use std::sync::Arc;

    use leveret_management::{Api, ApiSlot};
    use leveret_shovel::registry::Shovels;

    use crate::Node;

    #[doc(hidden)]
    impl Node {
        pub fn set_api(&self, api: &Arc<Api>) {
            self.extension::<ApiSlot>().set(api);
        }

        pub fn api(&self) -> Option<Arc<Api>> {
            self.extension::<ApiSlot>().get()
        }

        pub fn shovels(&self) -> &Shovels {
            self.extension()
        }
    }
}

/// The import check of a node whose caller has set none.
#[cfg(feature = "compat")]
pub(crate) const DEFAULT_VALIDATOR: crate::admin::ParameterValidator =
    leveret_shovel::registry::check_import;
#[cfg(not(feature = "compat"))]
pub(crate) const DEFAULT_VALIDATOR: crate::admin::ParameterValidator = |_| Ok(());
