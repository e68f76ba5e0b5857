//! Measures a queue for operators: its consumer capacity, waits, memory and use of the disk.
//!
//! Nothing here is stored or replicated, and no delivery depends on it. A run pays one comparison
//! unless the queue starts or stops being blocked.

use super::{Ctx, Queue};
use crate::activity::{DiscardRun, WaitTimes};
use crate::consumer::State;
use crate::ready::Hot;
use crate::settings::HIGH_PRIORITY;
use crate::{Message, Seq};

/// The time after which a period counts half for the consumer capacity, as in RabbitMQ.
const HALF_LIFE_MS: f32 = 1000.0;

/// The figures that a queue has only once it has had a message.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// When the queue last started or stopped being blocked.
    changed_ms: u64,
    /// The weighted share of the time before that in which it was blocked.
    blocked_share: f32,
    /// Messages that were read back from disk.
    pub reads: u64,
    /// Transient messages that were paged out.
    pub paged: u64,
    pub waits: WaitTimes,
    pub discards: Option<Box<DiscardRun>>,
}

impl Usage {
    /// The blocked share now, if the state has been `is_blocked` since the last change.
    fn blocked_share(&self, is_blocked: bool, now_ms: u64) -> f32 {
        let current = f32::from(u8::from(is_blocked));
        let weight = (-(now_ms.saturating_sub(self.changed_ms) as f32) / HALF_LIFE_MS).exp2();
        current + (self.blocked_share - current) * weight
    }
}

/// The measurements of one queue that its [`QueueView`](crate::QueueView) lacks.
#[derive(Clone, Debug, Default)]
pub struct Measurements {
    /// The recent share of time in which the queue could deliver at once; 0 without consumers.
    pub consumer_capacity: f32,
    /// Bytes of memory: the queue, its consumers, its lists and the bodies that they hold.
    pub memory: u64,
    /// The ready messages whose bodies are in memory, and the bytes of those.
    pub ready_in_memory: (u64, u64),
    /// The same for unacknowledged messages.
    pub unacked_in_memory: (u64, u64),
    /// Body bytes of the messages in the journal.
    pub journaled_bytes: u64,
    /// Body bytes of the dead letters that have not reached their targets.
    pub dead_letter_bytes: u64,
    /// The ready messages that have a priority above 4, and those that were requeued. Only a queue
    /// with the order of RabbitMQ 4 counts them, and no message counts as both.
    pub high_and_returned: Option<(u64, u64)>,
    /// The ready messages of each priority that were never requeued.
    by_priority: Option<Vec<u64>>,
    /// The next ready message and the oldest unacknowledged one, if they are in memory.
    pub heads: [Option<Message>; 2],
    /// The numbers of those two messages, if they are only on disk.
    pub cold_heads: [Option<Seq>; 2],
    /// The queue has an exclusive consumer or a single active one.
    pub has_sole_consumer: bool,
    /// When the queue last had work, or was used.
    pub active_ms: u64,
    /// The number of messages that the measurement looked at.
    pub cost: u64,
}

impl Measurements {
    /// The ready messages of each priority that were never requeued, in a queue with the rules of
    /// RabbitMQ 4.3.
    pub fn ready_by_priority(&self) -> Option<Vec<u64>> {
        self.by_priority.clone()
    }
}

/// The number of these messages whose bodies are in memory, and the bytes of those.
fn in_memory<'a>(messages: impl Iterator<Item = &'a Hot>) -> (u64, u64) {
    let loaded = messages.filter(|hot| hot.message.is_some());
    loaded.fold((0, 0), |(count, bytes), hot| {
        (count + 1, bytes + u64::from(hot.size))
    })
}

impl Queue {
    /// Whether messages wait while no consumer can take one.
    #[inline]
    fn lacks_consumers(&self) -> bool {
        let is_at_end = || {
            self.consumers
                .iter()
                .any(|(_, it)| it.state == State::AtEnd)
        };
        !self.ready.is_empty()
            && (self.is_paused
                || self.consumers.next().is_none() && !(self.stream.is_some() && is_at_end()))
    }

    /// Records whether the queue is blocked. Call it at the end of a run.
    #[inline]
    pub(super) fn observe_usage(&mut self, now_ms: u64) {
        self.active_ms = now_ms;
        if self.lacks_consumers() != self.is_blocked {
            self.toggle_blocked(now_ms);
        }
    }

    #[inline(never)]
    fn toggle_blocked(&mut self, now_ms: u64) {
        let usage = self.usage.get_or_insert_default();
        if usage.changed_ms != now_ms {
            usage.blocked_share = usage.blocked_share(self.is_blocked, now_ms);
            usage.changed_ms = now_ms;
        }
        self.is_blocked = !self.is_blocked;
    }

    /// Counts the wait of a message that is being delivered. The age of a redelivered message
    /// includes the time with its consumers, and a stream's reader chooses how far back it starts.
    #[inline(always)]
    pub(super) fn count_wait(&mut self, hot: &Hot, ctx: &mut Ctx<'_>) {
        if let Some(message) = &hot.message
            && !hot.redelivered
            && self.stream.is_none()
        {
            let wait = ctx
                .totals
                .count_wait(message.time_ms(), ctx.now_ms, ctx.store);
            self.usage.get_or_insert_default().waits.record(wait);
        }
    }

    pub(super) fn count_expired(&mut self, ctx: &mut Ctx<'_>) {
        self.counters.expired += 1;
        ctx.totals.expired += 1;
        self.discard_run(ctx.now_ms).expired += 1;
    }

    pub(super) fn count_dropped(&mut self, ctx: &mut Ctx<'_>) {
        self.counters.dropped += 1;
        ctx.totals.dropped += 1;
        self.discard_run(ctx.now_ms).dropped += 1;
    }

    fn discard_run(&mut self, now_ms: u64) -> &mut DiscardRun {
        let run = self
            .usage
            .get_or_insert_default()
            .discards
            .get_or_insert_default();
        run.extend_to(now_ms);
        run
    }

    /// The messages that the queue has read from disk, and those that it has written.
    pub fn disk_messages(&self) -> (u64, u64) {
        let (reads, paged) = self
            .usage
            .as_ref()
            .map_or((0, 0), |it| (it.reads, it.paged));
        (reads, self.journal_writes + paged)
    }

    /// The body bytes of all messages that the queue holds, in any state.
    pub fn body_bytes(&self) -> u64 {
        let parked = self.parked.as_ref().map_or(0, |it| it.body_bytes());
        let dead = self.letters().bytes;
        self.ready.bytes() + self.depth().unacked_bytes + self.reserved_depth().1 + parked + dead
    }

    /// The stored size of all messages that the queue holds, with the annotations of consumers.
    pub fn stored_bytes(&self) -> u64 {
        let amended = self.amendments.as_ref().zip(self.overhead.first_seq());
        let annotations = amended.map_or(0, |(all, from)| all.bytes_from(from));
        self.body_bytes() + self.overhead.bytes() + annotations
    }

    /// The memory of the queue, its consumers and its lists, without bodies.
    pub fn memory_bytes(&self) -> usize {
        let consumers = self.consumers.iter().map(|(_, it)| it.memory_bytes());
        let usage = self.usage.as_deref().map_or(0, size_of_val);
        size_of::<Queue>() + usage + self.ready.list_bytes() + consumers.sum::<usize>()
    }

    /// Looks at every message that is not part of a run.
    pub fn measure(&self, now_ms: u64) -> Measurements {
        let usage = self.usage.as_ref();
        let blocked = usage.map_or(0.0, |it| it.blocked_share(self.is_blocked, now_ms));
        let ready = || self.ready.parts().flat_map(|(_, hot, _)| hot);
        // A stream's consumers hold copies of messages that are also ready.
        let holders = || self.consumers.iter().filter(|_| self.stream.is_none());
        let ready_in_memory = in_memory(ready());
        let unacked_in_memory = in_memory(holders().flat_map(|(_, it)| it.held()));
        let bodies = ready_in_memory.1 + unacked_in_memory.1 + in_memory(self.aside()).1;
        let oldest = holders().filter_map(|(_, it)| it.held().next());
        let oldest = oldest.min_by_key(|hot| hot.seq);
        let heads = [
            self.ready.firsts().last(),
            oldest.map(|hot| (hot.seq, Some(hot))),
        ];
        let heads =
            heads.map(|head| head.map(|(seq, hot)| (seq, hot.and_then(|it| it.message.clone()))));
        Measurements {
            consumer_capacity: match self.consumers.attached {
                0 => 0.0,
                _ => 1.0 - blocked,
            },
            memory: (self.memory_bytes() + self.ready.key_index().map_or(0, |it| it.memory_bytes()))
                as u64
                + bodies,
            ready_in_memory,
            unacked_in_memory,
            journaled_bytes: self.journaled_bytes,
            dead_letter_bytes: self.letters().bytes,
            high_and_returned: (self.ready.is_rabbitmq_4() && !self.counts_only_failures)
                .then(|| self.high_and_returned()),
            by_priority: self.counts_only_failures.then(|| self.by_priority()),
            cold_heads: heads.each_ref().map(|head| match head {
                Some((seq, None)) => Some(*seq),
                _ => None,
            }),
            heads: heads.map(|head| head?.1),
            has_sole_consumer: self.consumers.exclusive || self.consumers.single.is_some(),
            active_ms: self.active_ms.max(self.last_used_ms),
            cost: ready_in_memory.0 + self.unacked,
        }
    }

    fn by_priority(&self) -> Vec<u64> {
        let amendment = |seq| self.amendments.as_ref()?.get(seq);
        let is_new = |hot: &&Hot| hot.returns == 0 && amendment(hot.seq).is_none();
        let levels = self.ready.parts();
        levels
            .map(|(_, hot, tail)| hot.filter(is_new).count() as u64 + tail.len())
            .collect()
    }

    fn high_and_returned(&self) -> (u64, u64) {
        let (mut high, mut returned) = (0, 0);
        for (level, hot, tail) in self.ready.parts() {
            let mut first_deliveries = tail.len();
            for hot in hot {
                match hot.returns {
                    0 => first_deliveries += 1,
                    _ => returned += 1,
                }
            }
            if level >= usize::from(HIGH_PRIORITY) {
                high += first_deliveries;
            }
        }
        (high, returned)
    }
}
