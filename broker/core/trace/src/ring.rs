//! A rate-limited ring buffer of a node's most recent trace events.

use std::collections::{BTreeMap, VecDeque};

use leveret_bytes::QueueId;
use leveret_queue::Seq;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::event::{Event, EventKind, Ids};

/// The number of events kept. They take about 10 MB if their names are long.
pub(crate) const EVENTS_MAX: usize = 16 * 1024;
/// Limit on events per second. Further ones are counted and dropped, which bounds the CPU cost of
/// watching everything.
pub(crate) const RATE_MAX: u32 = 4000;
/// Limit on events per page.
pub const PAGE_MAX: usize = 4096;

/// A page of one node's events.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The events, in the order in which they were recorded.
    pub events: Vec<Event>,
    /// The value of `after` that fetches the next page.
    pub next: u64,
    /// Events dropped by the rate limit since the node started.
    pub passed_over: u64,
}

#[derive(Debug, Default)]
struct Inner {
    events: VecDeque<Event>,
    /// The number of stored events for each (queue, sequence number).
    places: BTreeMap<(QueueId, Seq), u32>,
    last: u64,
    passed_over: u64,
    second: u64,
    in_second: u32,
}

/// The last [`EVENTS_MAX`] events of a node.
#[derive(Debug, Default)]
pub(crate) struct Ring(Mutex<Inner>);

impl Ring {
    /// Adds an event. If `at_ms` is 0, it gets the time of the previous event.
    pub fn push(&self, at_ms: u64, ids: Ids, what: EventKind) {
        let mut inner = self.0.lock();
        // Some callers have no clock.
        let at_ms = match (at_ms, inner.events.back()) {
            (0, Some(last)) => last.at_ms,
            (at_ms, _) => at_ms,
        };
        if inner.second != at_ms / 1000 {
            (inner.second, inner.in_second) = (at_ms / 1000, 0);
        }
        if inner.in_second >= RATE_MAX {
            inner.passed_over += 1;
            return;
        }
        inner.in_second += 1;
        inner.last += 1;
        let number = inner.last;
        if inner.events.len() >= EVENTS_MAX
            && let Some(place) = inner.events.pop_front().and_then(|e| e.what.place())
            && let Some(count) = inner.places.get_mut(&place)
        {
            *count -= 1;
            if *count == 0 {
                inner.places.remove(&place);
            }
        }
        if let Some(place) = what.place() {
            *inner.places.entry(place).or_default() += 1;
        }
        inner.events.push_back(Event {
            number,
            at_ms,
            ids,
            what,
        });
    }

    /// Adds an event that has only sequence numbers, if a stored event concerns one of them. Most
    /// messages that leave a queue were never watched.
    pub fn push_if_watched(&self, at_ms: u64, what: EventKind) {
        let Some(places) = what.places() else {
            return;
        };
        let known = self.0.lock().places.range(places).next().is_some();
        if known {
            self.push(at_ms, Ids::default(), what);
        }
    }

    /// Returns up to [`PAGE_MAX`] events after event number `after`.
    pub fn page(&self, after: u64) -> Page {
        let inner = self.0.lock();
        // A number that has not been issued yet is from before the node restarted.
        let after = if after > inner.last { 0 } else { after };
        let begin = inner.events.partition_point(|e| e.number <= after);
        let events: Vec<Event> = inner
            .events
            .range(begin..)
            .take(PAGE_MAX)
            .cloned()
            .collect();
        Page {
            next: events.last().map_or(after.max(inner.last), |e| e.number),
            events,
            passed_over: inner.passed_over,
        }
    }
}
