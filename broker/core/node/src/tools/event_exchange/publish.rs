//! The task that routes the backlog of events and submits it, as a connection does with publishes.
//!
//! Alarms do not block it, because `alarm.set` must arrive during the alarm. It waits while too
//! much is in flight, the journal is full or the metadata is stale.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::PropertiesRef;
use leveret_queue::NewMessage;
use leveret_topology::{EVENT_EXCHANGE, LOG_EXCHANGE};

use super::EventExchange;
use crate::base::event_backlog::{Event, Events, Source};
use crate::queues::OwnMessage;
use crate::session::publish::own_entries::{OwnEntries, Submitted};
use crate::{Attributes, Base, enqueue_route};

/// Limit on the work between two yields: each event and each of its queues counts as one.
const SLICE_MAX: usize = 256;
/// Limits on the submissions that are not yet durable or committed.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
const IN_FLIGHT_BATCHES_MAX: usize = 1024;
/// How often a blocked task checks whether it can continue.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The minimum time between two warnings about dropped events.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the number of queues that the event is routed to.
fn add(entries: &mut OwnEntries, base: &Base, event: &Event) -> usize {
    let (properties, key) = (PropertiesRef::new(&event.properties), event.key.as_bytes());
    let attributes = Attributes::new(&properties);
    let (vhost, exchange) = match event.log_line {
        Some(_) => (base.config.access.default_vhost.as_str(), LOG_EXCHANGE),
        None => (base.events.vhost.as_str(), EVENT_EXCHANGE),
    };
    let own = OwnMessage {
        vhost,
        exchange,
        keys: &[key],
        attributes: &attributes,
    };
    let (route, checks) = own.route(base).unwrap_or_default();
    let message = NewMessage {
        exchange: exchange.as_bytes(),
        routing_key: key,
        properties: &event.properties,
        body: &[event.log_line.as_deref().unwrap_or_default()],
        persistent: properties.is_persistent(),
        expiration_ms: None,
        priority: 0,
        time_ms: base.now_ms(),
    };
    enqueue_route(entries, &route, checks.as_deref(), &message);
    route.len()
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
        let mut in_flight: Vec<Submitted> = Vec::new();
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
            let (mut entries, mut work) = (OwnEntries::default(), 0);
            while work < SLICE_MAX
                && let Some(event) = next_event(&self.base.events, &mut source)
            {
                work += 1 + add(&mut entries, &self.base, &event);
            }
            in_flight.extend(entries.submit(&self.base, &self.queues, false));
            if work < SLICE_MAX {
                self.base.events.added.notified().await;
            }
            tokio::task::yield_now().await;
        }
    }
}
