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

use super::EventExchange;
use crate::base::event_backlog::{Event, Events, Source};
use crate::queues::route_own_checked;
use crate::session::publisher::ENTRY_BYTES_MAX;
use crate::{Attributes, Base, CommitPoint, EntrySink, GroupId, Queues, Submission, enqueue_route};

/// Limit on the work between two yields: each event and each of its queues counts as one.
const SLICE_MAX: usize = 256;
/// Limits on the submissions that are not yet durable or committed.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
const IN_FLIGHT_BATCHES_MAX: usize = 1024;
/// How often a blocked task checks whether it can continue.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The minimum time between two warnings about dropped events.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The commit points and sizes of the entries of one slice.
type Batch = Vec<(CommitPoint, usize)>;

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
    fn add(&mut self, base: &Base, event: &Event) -> usize {
        let (properties, key) = (PropertiesRef::new(&event.properties), event.key.as_bytes());
        let attributes = Attributes::new(&properties);
        let (route, checks) = route_own_checked(
            base,
            &base.events.vhost,
            EVENT_EXCHANGE,
            &[key],
            &attributes,
        );
        let message = NewMessage {
            exchange: EVENT_EXCHANGE.as_bytes(),
            routing_key: key,
            properties: &event.properties,
            body: &[],
            persistent: true,
            expiration_ms: None,
            priority: 0,
            time_ms: base.now_ms(),
        };
        enqueue_route(self, &route, checks.as_deref(), &message);
        route.len()
    }

    fn submit(self, base: &Base, queues: &Queues) -> Batch {
        // Nothing reads the outbox, so each batch has its own.
        let outbox = Arc::default();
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
                if let Ok(receipt) = queues.submit(group, submission, &outbox, base.now_ms()) {
                    batch.extend(
                        (receipt.commit != CommitPoint::Now).then_some((receipt.commit, bytes)),
                    );
                }
            }
        }
        batch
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
    let changes = events.take_dropped();
    if changes > 0 {
        tracing::warn!(
            changes,
            "the event exchange cannot keep up; the events of some changes are lost. Check the \
             disk, and that the bound queues have a majority"
        );
    }
    changes > 0
}

impl EventExchange {
    /// Publishes the node's events. Never returns.
    pub async fn publish(self: Arc<Self>) {
        let mut source: Source = Box::new(std::iter::empty());
        let mut in_flight: Vec<Batch> = Vec::new();
        let mut next_warning = leveret_host::now();
        self.base.events.added.notified().await;
        loop {
            if leveret_host::now() >= next_warning && warn_of_drops(&self.base.events) {
                next_warning = leveret_host::now() + WARNING_INTERVAL;
            }
            in_flight.retain(|batch| !batch.iter().all(|(at, _)| self.queues.has_reached(*at)));
            let bytes: usize = in_flight.iter().flatten().map(|(_, bytes)| bytes).sum();
            if bytes >= IN_FLIGHT_BYTES_MAX
                || in_flight.len() >= IN_FLIGHT_BATCHES_MAX
                || !self.base.store.journal().has_room(0)
                || !self.metadata.metadata_is_current(self.base.now_ms())
            {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            let (mut entries, mut work) = (Entries::default(), 0);
            while work < SLICE_MAX
                && let Some(event) = next_event(&self.base.events, &mut source)
            {
                work += 1 + entries.add(&self.base, &event);
            }
            in_flight.push(entries.submit(&self.base, &self.queues));
            if work < SLICE_MAX {
                self.base.events.added.notified().await;
            }
            tokio::task::yield_now().await;
        }
    }
}
