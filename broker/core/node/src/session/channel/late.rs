//! Tells the queues which of a channel's consumers are late, so that those get no messages.
//!
//! A consumer is late until its client settles the last late delivery, or another one in time. An
//! earlier late delivery does not count, because the client still has stale work before it.

use std::collections::BTreeMap;

use leveret_bytes::GroupId;
use leveret_queue::ConsumerSlot;

use super::SessionChannel;
use super::deadlines::{Holder, Late};
use super::settle::Unacked;
use crate::session::ClientSession;

/// A channel's late consumers, each with the tag of its last late delivery.
#[derive(Debug, Default)]
pub(super) struct LateConsumers {
    by_tag: BTreeMap<u64, (GroupId, Holder)>,
    tags: BTreeMap<Holder, u64>,
}

impl LateConsumers {
    /// Forgets the consumers that have ended.
    pub fn retain(&mut self, exists: impl Fn(&Holder) -> bool) {
        self.by_tag.retain(|_, (_, holder)| exists(holder));
        self.tags.retain(|holder, _| exists(holder));
    }
}

fn report(client: &ClientSession, group: GroupId, (queue, key): Holder, timeout_ms: Option<u64>) {
    if let Some(group) = client.parts.queues.group_handle(group) {
        group.set_late(
            queue,
            ConsumerSlot::from_key(key),
            timeout_ms,
            client.now_ms,
        );
    }
}

impl SessionChannel {
    /// Reports a late consumer to its queue. Call it before the cancel and the requeue.
    pub(in crate::session) fn mark_late(&mut self, client: &ClientSession, late: &Late) {
        let consumer = late.consumer.and_then(|index| self.consumers.get(index));
        let Some((consumer, &tag)) = consumer.zip(late.tags.last()) else {
            return;
        };
        let (group, holder) = (consumer.subscription.queue.group, consumer.holder());
        if let Some(earlier) = self.late.tags.insert(holder, tag) {
            self.late.by_tag.remove(&earlier);
        }
        self.late.by_tag.insert(tag, (group, holder));
        report(client, group, holder, Some(late.timeout_ms));
    }

    #[cold]
    fn end_lateness(&mut self, client: &ClientSession, tag: u64, multiple: bool) {
        let holder = self.tags.get(tag).map(Unacked::holder);
        let last_late = holder.and_then(|holder| self.late.tags.get(&holder).copied());
        let tags = match (multiple, last_late.unwrap_or(tag)) {
            (true, 0) => 0..=u64::MAX,
            (true, last) => 0..=last.max(tag),
            (false, last) => last..=last,
        };
        while let Some((&last, &(group, holder))) = self.late.by_tag.range(tags.clone()).next() {
            self.late.by_tag.remove(&last);
            self.late.tags.remove(&holder);
            report(client, group, holder, None);
        }
    }

    /// Records that the client has responded to a delivery, or with `multiple` to all up to `tag`.
    /// A protocol calls this for a late delivery whose settlement it does not pass on.
    #[inline]
    pub fn note_response(&mut self, client: &ClientSession, tag: u64, multiple: bool) {
        if !self.late.tags.is_empty() {
            self.end_lateness(client, tag, multiple);
        }
    }
}
