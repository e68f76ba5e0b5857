//! Follows the streams that a connection of the stream protocol uses: which are deleted,
//! unavailable or stalled. Also lists the connection's publishers, subscriptions and errors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_bytes::GroupId;
use leveret_topology::QueueInfo;

use crate::clients::connections::streams::{ListedPublisher, ListedSubscription};
use crate::session::{ClientSession, Sessions};

/// One connection's view of the state of its streams.
#[derive(Debug)]
pub struct StreamMonitor {
    parts: Arc<Sessions>,
    /// The version of the metadata at which all watched streams existed.
    checked_version: Option<u64>,
    /// The oldest unconfirmed batch, by group and number, and the ticks for which it has been that.
    oldest: Option<((GroupId, u64), u32)>,
}

impl StreamMonitor {
    /// Creates the monitor of a connection that uses no stream yet.
    pub fn new(parts: &Arc<Sessions>) -> StreamMonitor {
        StreamMonitor {
            parts: Arc::clone(parts),
            checked_version: None,
            oldest: None,
        }
    }

    /// Makes the deletion of `stream` wake the connection. It may have happened already.
    pub fn watch(&mut self, client: &ClientSession, stream: &QueueInfo) {
        let readers = &self.parts.base.connections().readers;
        readers.lock().add(stream.id, client.id);
        self.checked_version = None;
    }

    /// Whether a watched stream may have been deleted since the last call.
    #[inline]
    pub fn take_metadata_change(&mut self) -> bool {
        let version = self.parts.base.topology.version();
        self.checked_version.replace(version) != Some(version)
    }

    /// Whether the node is a cluster member. Only then can one stream be unavailable alone.
    #[inline]
    pub fn is_replicated(&self) -> bool {
        self.parts.queues.is_replicated()
    }

    /// Whether the stream with this name exists, and lacks a majority or is stalled.
    pub fn is_unavailable(&self, client: &ClientSession, name: &str) -> bool {
        let queues = &self.parts.queues;
        self.find(client, name)
            .is_some_and(|stream| queues.is_group_unavailable(queues.present_group(&stream)))
    }

    /// The queue with this name, if the node is a cluster member.
    pub fn find(&self, client: &ClientSession, name: &str) -> Option<Arc<QueueInfo>> {
        self.is_replicated().then(|| client.known_queue(name))?
    }

    /// Whether a stream is unavailable, or an alarm of its replicas would block the connection.
    pub fn refuses_publishes(&self, client: &ClientSession, stream: &QueueInfo) -> bool {
        let group = self.parts.queues.present_group(stream);
        self.parts.queues.is_group_unavailable(group)
            || client.flow.alarm().is_none() && self.parts.base.blocker.is_group_blocked(group)
    }

    /// The group that holds a stream now.
    pub fn group_of(&self, stream: &QueueInfo) -> GroupId {
        self.parts.queues.present_group(stream)
    }

    /// Counts a tick for the batch that has waited longest for its commit. Returns its group, and
    /// the number of earlier ticks at which it was the oldest.
    pub fn age_oldest_batch(&mut self, client: &ClientSession) -> Option<(GroupId, u32)> {
        let batch = client.publisher.confirms.oldest_part()?;
        let earlier = self.oldest.filter(|(known, _)| *known == batch);
        let ticks = earlier.map_or(0, |(_, ticks)| ticks.saturating_add(1));
        self.oldest = Some((batch, ticks));
        Some((batch.0, ticks))
    }

    /// Rejects the unconfirmed publishes to unavailable groups, and to the `stalled` one, which
    /// thereby becomes unavailable. Returns whether there were any. They may still be stored.
    pub fn give_up_publishes(&self, client: &mut ClientSession, stalled: Option<GroupId>) -> bool {
        let (queues, mut has_any) = (&self.parts.queues, false);
        client.publisher.confirms.give_up(|part| {
            let is_given_up = (stalled == Some(part.group)
                || queues.is_group_unavailable(part.group))
                && queues.committed(part.group) < part.number;
            if is_given_up && stalled == Some(part.group) {
                queues.note_stall(part.group, part.number);
            }
            has_any |= is_given_up;
            is_given_up
        });
        if has_any {
            client.outbox.wake();
        }
        has_any
    }

    /// Lists a publisher until the result is dropped. `reference` is empty if it has no name.
    pub fn list_publisher(
        &self,
        client: &ClientSession,
        id: u8,
        stream: &QueueInfo,
        reference: &str,
    ) -> Arc<ListedPublisher> {
        let listed = Arc::new(ListedPublisher::named(reference));
        if let Some(info) = client.info() {
            let registry = &self.parts.base.connections().streams;
            registry.publishers.insert(info.id, id, stream, &listed);
        }
        listed
    }

    /// Lists a subscription until the result is dropped. The caller bounds the size of
    /// `properties`.
    pub fn list_subscription(
        &self,
        client: &ClientSession,
        id: u8,
        stream: &QueueInfo,
        properties: BTreeMap<String, String>,
    ) -> Arc<ListedSubscription> {
        let listed = Arc::new(ListedSubscription::with(properties));
        if let Some(info) = client.info() {
            let registry = &self.parts.base.connections().streams;
            registry.subscriptions.insert(info.id, id, stream, &listed);
        }
        listed
    }

    /// Counts a response code other than OK for the metrics.
    pub fn count_error(&self, code: u16) {
        let errors = &self.parts.base.connections().streams.errors;
        if let Some(counter) = errors.get(usize::from(code)) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }
}
