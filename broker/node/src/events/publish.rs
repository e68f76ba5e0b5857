//! The task that routes the backlog of events and submits it, as a connection does with publishes.
//!
//! Alarms do not block it, because `alarm.set` must arrive during the alarm. It waits while too
//! much is in flight, the journal is full or the metadata is stale.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_protocol::PropertiesRef;
use leveret_queue::{EntryBuilder, NewMessage, QueueId};
use leveret_topology::EVENT_EXCHANGE;

use super::message::Event;
use super::{Events, Source};
use crate::publisher::{Batch, ENTRY_BYTES_MAX};
use crate::{Attributes, EntrySink, GroupId, Node, Publisher, Submission, enqueue_route};

/// Limit on the work between two yields: each event and each of its queues counts as one.
const SLICE_MAX: usize = 256;
/// Limits on the submissions that are not yet durable or committed.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
const IN_FLIGHT_BATCHES_MAX: usize = 1024;
/// How often a blocked task checks whether it can continue.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The minimum time between two warnings about dropped events.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Entries(BTreeMap<GroupId, Vec<EntryBuilder>>);

impl EntrySink for Entries {
    fn entry_for(&mut self, group: GroupId, queues: &[QueueId]) -> &mut EntryBuilder {
        let entries = self.0.entry(group).or_default();
        let is_full =
            |it: &EntryBuilder| it.len() >= ENTRY_BYTES_MAX || !it.has_slots(queues.len());
        if entries.last().is_none_or(is_full) {
            entries.push(EntryBuilder::with_buffer(Default::default()));
        }
        let last = entries.len() - 1;
        &mut entries[last]
    }
}

impl Entries {
    /// Returns the number of queues that the event is routed to.
    fn add(&mut self, node: &Node, event: &Event) -> usize {
        let (properties, key) = (PropertiesRef::new(&event.properties), event.key.as_bytes());
        let attributes = Attributes::new(&properties);
        let (route, checks) =
            node.route_own_checked(&node.events.vhost, EVENT_EXCHANGE, &[key], &attributes);
        let message = NewMessage {
            exchange: EVENT_EXCHANGE.as_bytes(),
            routing_key: key,
            properties: &event.properties,
            body: &[],
            persistent: true,
            expiration_ms: None,
            priority: 0,
            time_ms: node.now_ms(),
        };
        enqueue_route(self, &route, checks.as_deref(), &message);
        route.len()
    }

    fn submit(self, node: &Arc<Node>) -> (Publisher, Batch) {
        // Nothing reads the outbox, so each batch has its own.
        let publisher = Publisher::new(Arc::clone(node), Arc::default());
        let mut batch = Batch::default();
        for (group, entries) in self.0 {
            for entry in entries {
                let bytes = entry.len();
                let submission = Submission {
                    entry: Some(entry),
                    settles: &[],
                    sync: false,
                    is_awaited: false,
                };
                // After an error the journal is poisoned, and the node stops.
                if let Ok(receipt) = publisher.submit(group, submission, node.now_ms()) {
                    batch.record(receipt, bytes, &[]);
                }
            }
        }
        (publisher, batch)
    }
}

fn next_event(events: &Events, source: &mut Source) -> Option<Event> {
    loop {
        match source.next() {
            None => *source = events.pop()?,
            event => return event,
        }
    }
}

/// Logs the dropped events. Returns whether there were any.
fn warn_of_drops(events: &Events) -> bool {
    let changes = std::mem::take(&mut events.backlog.lock().dropped);
    if changes > 0 {
        tracing::warn!(
            changes,
            "the event exchange cannot keep up; the events of some changes are lost. Check the \
             disk, and that the bound queues have a majority"
        );
    }
    changes > 0
}

/// Publishes the node's events. Never returns.
pub async fn publish(node: Arc<Node>) {
    let mut source: Source = Box::new(std::iter::empty());
    let mut in_flight: Vec<(Publisher, Batch)> = Vec::new();
    let mut next_warning = leveret_host::now();
    node.events.added.notified().await;
    loop {
        if leveret_host::now() >= next_warning && warn_of_drops(&node.events) {
            next_warning = leveret_host::now() + WARNING_INTERVAL;
        }
        in_flight.retain(|(publisher, batch)| !publisher.has_committed(batch));
        let bytes: usize = in_flight.iter().map(|(_, batch)| batch.bytes).sum();
        if bytes >= IN_FLIGHT_BYTES_MAX
            || in_flight.len() >= IN_FLIGHT_BATCHES_MAX
            || !node.store.journal().has_room(0)
            || !node.metadata_is_current(node.now_ms())
        {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        let (mut entries, mut work) = (Entries::default(), 0);
        while work < SLICE_MAX
            && let Some(event) = next_event(&node.events, &mut source)
        {
            work += 1 + entries.add(&node, &event);
        }
        in_flight.push(entries.submit(&node));
        if work < SLICE_MAX {
            node.events.added.notified().await;
        }
        tokio::task::yield_now().await;
    }
}
