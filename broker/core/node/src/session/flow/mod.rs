//! Flow control: every rule by which a connection's input waits.
//!
//! | the input waits for | module |
//! |---|---|
//! | the end of a resource alarm, memory for a large body, or the client's own reads | `backpressure` |
//! | its virtual host to fall below `max-bytes` | `vhost_block` |
//! | commits, once it has its share of the node's bytes in flight | `in_flight` |
//! | the congestion window and the throttle of a replicated group | `pacing` |
//! | its turn among the bulk publishers, while the cluster has a quiet client | `fairness`, `bulk_window` |
//! | the next poll, after a read with much work | this one |
//!
//! `read_ahead` and `hang_up` let some input pass an alarm. The [driver](super::driver) applies the
//! decisions.

pub(super) mod backpressure;
pub(super) mod bulk_window;
pub(super) mod fairness;
pub(super) mod hang_up;
pub(crate) mod in_flight;
mod pacing;
pub(super) mod read_ahead;
pub(super) mod vhost_block;

use std::sync::Arc;

use leveret_bytes::GroupId;
use leveret_topology::OwnerId;

use self::backpressure::AwaitedBody;
use self::bulk_window::BulkPublisher;
use self::fairness::PublishMeter;
use self::pacing::Pacing;
use self::read_ahead::ReadAhead;
use self::vhost_block::BlockState;
use super::fair_share::Usage;
use super::{ClientSession, Principal, Sessions};
use crate::Submission;
use crate::clients::outbox::Outbox;

/// Fan-out of one read at which the remaining input waits for the next poll: a few milliseconds of
/// work. A read can hold 2,000 small messages, and a fanout exchange can have 10,000 queues.
const FAN_OUT_MAX: usize = 16 * 1024;

/// The fan-out that costs about as much as a declare. A read can hold thousands of requests.
const REQUEST_FAN_OUT: usize = 64;

/// The fan-out of one read while this node has quiet clients, or the connection uses the bulk
/// window.
const LIMITED_FAN_OUT_MAX: usize = 2048;

/// The steps of routing or filtering that cost about as much as one enqueue.
const STEPS_PER_ENQUEUE: usize = 64;

/// What each further target of a message counts in the in-flight budget of a cluster node. Its few
/// bytes in the entry would let millions of enqueues pile up for one apply.
const TARGET_BYTES: usize = 64;

/// The flow control of one connection.
#[derive(Debug)]
pub struct FlowControl {
    parts: Arc<Sessions>,
    outbox: Arc<Outbox>,
    /// The reason for the current resource alarm.
    alarm: Option<String>,
    /// Present while the virtual host is above `max-bytes`.
    vhost_block: Option<Box<BlockState>>,
    /// The version of the node's blocks at which `vhost_block` was looked up.
    vhost_blocks_version: u64,
    /// The size of the largest body that the connection has taken from a queue.
    largest_delivery: usize,
    /// The next frame is a publish that the alarm blocks.
    is_blocked: bool,
    /// The alarm has changed, so the blocked publish is judged again.
    retries_blocked: bool,
    /// Present once the connection was blocked while it held deliveries.
    read_ahead: Option<Box<ReadAhead>>,
    /// See [`FlowControl::has_hung_up`].
    has_hung_up: bool,
    body: Option<AwaitedBody>,
    /// The time since which a large body waits for memory.
    memory_wait_ms: Option<u64>,
    /// The memory that the virtual host's connections hold, once the session is open.
    usage: Option<Arc<Usage>>,
    /// The connection published faster than consumers receive, and should be throttled.
    is_congested: bool,
    pacing: Pacing,
    publish_meter: PublishMeter,
    /// Present while the connection uses the window for bulk publishers.
    bulk: Option<Box<BulkPublisher>>,
    /// Fan-out of the current read: the sum of the destination queues of its messages. Messages
    /// with a single destination are not counted. A request counts as `REQUEST_FAN_OUT`, and the
    /// steps of routing and filters count too.
    fan_out: usize,
    /// What the targets of fanouts add to the bytes in flight at the next submit.
    fanout_bytes: usize,
}

impl FlowControl {
    pub(super) fn new(parts: &Arc<Sessions>, outbox: &Arc<Outbox>) -> FlowControl {
        FlowControl {
            parts: Arc::clone(parts),
            outbox: Arc::clone(outbox),
            alarm: None,
            vhost_block: None,
            vhost_blocks_version: 0,
            largest_delivery: 0,
            is_blocked: false,
            retries_blocked: false,
            read_ahead: None,
            has_hung_up: false,
            body: None,
            memory_wait_ms: None,
            usage: None,
            is_congested: false,
            pacing: Pacing::default(),
            publish_meter: PublishMeter::default(),
            bulk: None,
            fan_out: 0,
            fanout_bytes: 0,
        }
    }

    /// Applies the node's alarm and the virtual host's limits to a connection that has just opened.
    pub(super) fn open(&mut self, principal: &Principal, connection: OwnerId) {
        self.usage = Some(self.parts.usages.of(&principal.vhost));
        self.set_alarm(principal, self.parts.base.alarms().reason());
        self.load_vhost_block(principal, connection);
    }

    /// The memory that the virtual host's connections hold, once the session is open.
    #[inline]
    pub(super) fn usage(&self) -> Option<&Usage> {
        self.usage.as_deref()
    }

    /// Starts to count the work of a read.
    #[inline]
    pub(super) fn begin_read(&mut self) {
        self.fan_out = 0;
    }

    /// Whether this read has done as much work as any read may.
    pub(super) fn is_read_overdue(&self) -> bool {
        self.fan_out >= FAN_OUT_MAX
    }

    /// Counts a request as work of this read.
    pub(super) fn count_request(&mut self) {
        self.fan_out += REQUEST_FAN_OUT;
    }

    /// Counts other work of this read, as `fan_out` enqueues. See [`ClientSession::should_yield`].
    #[inline]
    pub fn count_work(&mut self, fan_out: usize) {
        self.fan_out += fan_out;
    }

    /// Counts steps of routing or filtering as work of this read.
    #[inline]
    pub(super) fn count_steps(&mut self, steps: usize) {
        self.fan_out += steps / STEPS_PER_ENQUEUE;
    }

    /// Whether the client publishes faster than consumers receive, or waits for its turn among the
    /// bulk publishers. Clears the flag.
    #[inline]
    pub fn take_congested(&mut self) -> bool {
        // The turn is checked first, so that a paused connection passes it on.
        self.awaits_bulk_turn()
            || std::mem::take(&mut self.is_congested)
            || self.pacing.is_paused(&self.parts)
    }

    /// If the client waits for its turn, the latest time to call [`Self::take_congested`] again.
    /// The outbox wakes the task when the turn comes earlier. Zero for any other congestion.
    pub fn congestion_pause(&self) -> std::time::Duration {
        let waits = self.bulk.as_ref().is_some_and(|it| it.is_waiting());
        std::time::Duration::from_millis(if waits { bulk_window::STALL_MS } else { 0 })
    }

    /// Counts the destination queues of a message.
    pub(super) fn count_fan_out(&mut self, queues: usize) {
        self.fan_out += queues;
        if self.parts.queues.is_replicated() {
            self.fanout_bytes += queues.saturating_sub(1) * TARGET_BYTES;
        }
    }

    /// Records one part of a batch before it is submitted. `is_first` says that no earlier part had
    /// publishes.
    #[inline]
    pub(super) fn note_part(
        &mut self,
        group: GroupId,
        part: &Submission<'_>,
        is_first: bool,
        now_ms: u64,
    ) {
        self.pacing.note(&self.parts, group, part, is_first, now_ms);
    }

    /// Records the receipt for a part whose entry has `bytes`. Returns the further bytes in flight
    /// that the targets of its fanouts count as.
    #[inline]
    pub(super) fn note_receipt(&mut self, is_congested: bool, bytes: usize) -> usize {
        self.is_congested |= is_congested;
        if bytes > 0 {
            std::mem::take(&mut self.fanout_bytes)
        } else {
            0
        }
    }
}

impl ClientSession {
    /// Whether this read has done so much work that its remaining input should wait for the next.
    #[inline]
    pub fn should_yield(&self) -> bool {
        self.flow.fan_out >= LIMITED_FAN_OUT_MAX
            && (self.flow.fan_out >= FAN_OUT_MAX
                || self.flow.bulk.is_some()
                || self.base.scheduler().has_quiet_clients(self.now_ms))
    }

    /// Whether the session has used its share of the node's bytes in flight, or its window.
    #[inline]
    pub fn is_in_flight_full(&self) -> bool {
        self.publisher.confirms.is_full() || self.flow.pacing.is_full(&self.publisher.confirms)
    }
}
