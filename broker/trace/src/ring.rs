//! What was seen lately: the last events of a node, so many a second at most.

use std::collections::{BTreeMap, VecDeque};

use leveret_queue::{QueueId, Seq};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::event::{Event, Ids, What};

/// Events that are kept: some 10 MB if their names are long.
pub const EVENTS_MAX: usize = 16 * 1024;
/// Events a second at most; more are counted and not kept, so that a watch of everything costs a bounded share of a core.
pub const RATE_MAX: u32 = 4000;
/// Events of an answer.
pub const PAGE_MAX: usize = 4096;

/// Events of a node, and where to go on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// In the order in which they were seen.
    pub events: Vec<Event>,
    /// What to ask for next.
    pub next: u64,
    /// Events that were passed over for their number since the node was started.
    pub passed_over: u64,
}

#[derive(Debug, Default)]
struct Inner {
    events: VecDeque<Event>,
    /// The messages that they are about, and how many are about each.
    places: BTreeMap<(QueueId, Seq), u32>,
    last: u64,
    passed_over: u64,
    second: u64,
    in_second: u32,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Ring(Mutex<Inner>);

impl Ring {
    /// Adds an event. `at_ms` 0: it follows from the one before.
    pub fn push(&self, at_ms: u64, ids: Ids, what: What) {
        let mut inner = self.0.lock();
        // Some things have no time of their own: they follow from the last.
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

    /// Adds what is known by number only, if a message with such a number was seen before: most of what leaves a queue was never
    /// watched.
    pub fn push_known(&self, at_ms: u64, what: What) {
        let Some(places) = what.places() else {
            return;
        };
        let known = self.0.lock().places.range(places).next().is_some();
        if known {
            self.push(at_ms, Ids::default(), what);
        }
    }

    /// What came after the event of this number.
    pub fn page(&self, after: u64) -> Page {
        let inner = self.0.lock();
        // A number that was not given yet is of an earlier life of the node.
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
