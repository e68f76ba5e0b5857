//! Deprecated method names, kept so that programs written against earlier releases compile.

use std::collections::BTreeMap;

use leveret_queue::{QueueId, Seq};
use leveret_topology::Topology;

use crate::Tracing;
use crate::event::EventKind;
use crate::ring::Ring;
use crate::timeline::{NodeEvent, QueueName, Timeline};
use crate::watch::{Watch, WatchRequest};

impl Tracing {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `has_watches`")]
    pub fn watches(&self) -> bool {
        self.has_watches()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `sync_firehose`")]
    pub fn follow(&self, topology: &Topology) {
        self.sync_firehose(topology)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `removed`")]
    pub fn gone(
        &self,
        queue: QueueId,
        range: (Seq, u32),
        reason: u8,
        index: Option<u64>,
        now_ms: u64,
    ) {
        self.removed(queue, range, reason, index, now_ms)
    }
}

impl Watch {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_active`")]
    pub fn is_on(&self, now_ms: u64) -> bool {
        self.is_active(now_ms)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `matches_ids`")]
    pub fn names(&self, raw: &[u8]) -> bool {
        self.matches_ids(raw)
    }
}

impl Timeline {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `add_queue_names`")]
    pub fn name(&mut self, queues: BTreeMap<QueueId, QueueName>) {
        self.add_queue_names(queues)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `select`")]
    pub fn pick(&mut self, asked: &WatchRequest, seen: Vec<NodeEvent>) -> Vec<NodeEvent> {
        self.select(asked, seen)
    }
}

impl Ring {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `push_if_watched`")]
    pub fn push_known(&self, at_ms: u64, what: EventKind) {
        self.push_if_watched(at_ms, what)
    }
}
