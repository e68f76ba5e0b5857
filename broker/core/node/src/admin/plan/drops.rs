//! Counts the messages that the new settings of queues would remove.
//!
//! A new `message-ttl` removes none, because a message keeps the TTL that it had when it arrived.

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_queue::Seq;
use leveret_stats::plan::{Level, Plan, PlannedDrop, some_of};
use leveret_topology::setting::{EXPIRES, MAX_AGE, MAX_LENGTH, MAX_LENGTH_BYTES};
use leveret_topology::{Overflow, QueueInfo, QueueType, Topology};

use crate::QueueReports;
use crate::admin::Admin;
use crate::queues::reports::contents::{QueueCensus, QueueCounts};
use crate::queues::search::{Filter, Finder, Scan};

/// The pages of up to 1,000 messages that one plan reads. It estimates the rest.
const PAGES_MAX: usize = 200;
/// The reads of one message, or of a length, that one plan spends on estimates for streams.
const PROBES_MAX: usize = 1000;

/// The reads that a plan has left.
struct Budget {
    pages: usize,
    probes: usize,
}

impl Budget {
    fn take_probe(&mut self) -> Option<()> {
        self.probes = self.probes.checked_sub(1)?;
        Some(())
    }
}

/// The limits at which a queue removes its oldest messages.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Limits {
    age_ms: u64,
    messages: u64,
    bytes: u64,
    /// The time after which an unused queue is deleted.
    unused_ms: u64,
}

impl Limits {
    pub fn of(queue: &QueueInfo) -> Limits {
        let settings = &queue.settings;
        let limit =
            |value: Option<u64>, applies: bool| value.filter(|_| applies).unwrap_or(u64::MAX);
        let drops_head = settings.overflow == Overflow::DropHead;
        Limits {
            age_ms: limit(settings.max_age_ms, queue.kind == QueueType::Stream),
            messages: limit(settings.max_length, drops_head),
            bytes: limit(settings.max_length_bytes, drops_head),
            unused_ms: limit(settings.expires_ms, true),
        }
    }

    /// The limits that a queue has met once it has had these, and then `next`. It does not expire in
    /// the moment between them.
    pub fn then(self, next: Limits) -> Limits {
        Limits {
            age_ms: self.age_ms.min(next.age_ms),
            messages: self.messages.min(next.messages),
            bytes: self.bytes.min(next.bytes),
            unused_ms: next.unused_ms,
        }
    }
}

/// A queue that gets a lower limit of any kind.
pub(super) struct Limited {
    /// The queue after the request.
    pub queue: Arc<QueueInfo>,
    lowest: Limits,
    expires_sooner: bool,
}

impl Limited {
    /// `lowest` has the lowest limits that the queue has between `before` and `after`.
    pub fn new(
        topology: &Topology,
        before: &QueueInfo,
        after: &Arc<QueueInfo>,
        lowest: Limits,
    ) -> Option<Limited> {
        let before = Limits::of(before);
        let expires_sooner = lowest.unused_ms < before.unused_ms && !topology.is_pinned(after);
        let is_lower = expires_sooner
            || lowest.age_ms < before.age_ms
            || lowest.messages < before.messages
            || lowest.bytes < before.bytes;
        is_lower.then(|| Limited {
            queue: Arc::clone(after),
            lowest,
            expires_sooner,
        })
    }
}

/// Adds the drops of queues to `plan`, and the streams that exceed the budget to `uncounted`.
/// Returns the queues that expire unless a client uses them.
pub(super) fn predict(
    admin: &Admin,
    census: &QueueCensus,
    queues: &[Limited],
    uncounted: &mut BTreeSet<QueueId>,
    plan: &mut Plan,
) -> Vec<Arc<QueueInfo>> {
    let finder = Finder::new(&admin.base, &admin.queues);
    let mut expiring = Vec::new();
    let mut in_passing = Vec::new();
    let mut budget = Budget {
        pages: PAGES_MAX,
        probes: PROBES_MAX,
    };
    for Limited {
        queue,
        lowest,
        expires_sooner,
    } in queues
    {
        let Some(counts) = census.of(queue) else {
            continue;
        };
        let mut trim = Trim::new(queue, *lowest, &counts);
        if queue.kind == QueueType::Stream && trim.limits.bytes < u64::MAX {
            if budget.take_probe().is_none() {
                uncounted.insert(queue.id);
                continue;
            }
            let length = QueueReports::new(&admin.base, &admin.queues).length_everywhere(queue);
            let overhead = length.map_or(0, |(_, bytes)| bytes.saturating_sub(trim.bytes));
            trim.average_overhead = overhead / trim.messages.max(1);
        }
        if trim.run(&finder, &mut budget).is_none() {
            uncounted.insert(queue.id);
            continue;
        }
        if !trim.drops.is_empty() && *lowest != Limits::of(queue) {
            in_passing.push(queue.name.as_str());
        }
        if *expires_sooner && counts.view.depth.consumers == 0 {
            trim.remove(EXPIRES.key, trim.messages, trim.bytes, false);
            expiring.push(Arc::clone(queue));
        }
        if let dropped @ 1.. = trim
            .drops
            .iter()
            .map(|dropped| dropped.messages)
            .sum::<u64>()
        {
            plan.harm.count(("dropped", queue.id.0), Some(dropped));
        }
        plan.drops.append(&mut trim.drops);
    }
    if !in_passing.is_empty() {
        let text = format!(
            "Policies take effect one at a time, so a lower limit applies for a moment to \
             {}. It may drop fewer messages than planned. To avoid it, first set the policy that \
             applies in the end.",
            some_of(in_passing.into_iter())
        );
        plan.say(Level::Harm, text);
    }
    expiring
}

/// Removes a queue's oldest messages in thought.
struct Trim<'a> {
    queue: &'a QueueInfo,
    limits: Limits,
    /// The messages that are left, and the size of their bodies.
    messages: u64,
    bytes: u64,
    /// What the limit of bytes counts for a message besides its body.
    average_overhead: u64,
    drops: Vec<PlannedDrop>,
}

impl<'a> Trim<'a> {
    fn new(queue: &'a QueueInfo, limits: Limits, counts: &QueueCounts<'_>) -> Trim<'a> {
        Trim {
            queue,
            limits,
            messages: counts.view.depth.ready + counts.retrying,
            bytes: counts.view.depth.ready_bytes,
            average_overhead: 0,
            drops: Vec::new(),
        }
    }

    fn counted_bytes(&self) -> u64 {
        self.bytes + self.messages * self.average_overhead
    }

    /// The key that removes the oldest message, which has this age.
    fn reason(&self, age_ms: u64) -> Option<&'static str> {
        let rules = [
            (age_ms > self.limits.age_ms, MAX_AGE.key),
            (self.messages > self.limits.messages, MAX_LENGTH.key),
            (
                self.counted_bytes() > self.limits.bytes,
                MAX_LENGTH_BYTES.key,
            ),
        ];
        let (_, key) = rules.into_iter().find(|(applies, _)| *applies)?;
        (self.messages > 0).then_some(key)
    }

    fn remove(&mut self, reason: &'static str, messages: u64, bytes: u64, estimated: bool) {
        if messages == 0 {
            return;
        }
        self.messages = self.messages.saturating_sub(messages);
        self.bytes = self.bytes.saturating_sub(bytes);
        if let Some(known) = self.drops.iter_mut().find(|known| known.reason == reason) {
            known.messages += messages;
            known.bytes += bytes;
            known.estimated |= estimated;
            return;
        }
        let has_exchange = self.queue.settings.dead_letter_exchange.is_some();
        self.drops.push(PlannedDrop {
            vhost: Some(self.queue.vhost.clone()),
            queue: self.queue.name.clone(),
            messages,
            bytes,
            reason,
            dead_lettered: has_exchange && reason != EXPIRES.key,
            estimated,
        });
    }

    fn remove_average(&mut self, reason: &'static str, messages: u64) {
        let messages = messages.min(self.messages);
        let bytes =
            u128::from(self.bytes) * u128::from(messages) / u128::from(self.messages.max(1));
        self.remove(reason, messages, bytes as u64, true);
    }

    /// Returns `None` if the budget does not suffice for an estimate.
    fn run(&mut self, finder: &Finder, budget: &mut Budget) -> Option<()> {
        let mut scan = Scan::new(Filter::default(), 0);
        // A scan has the order of arrival, and a queue with priorities drops in another order.
        let has_priorities = self.queue.settings.max_priority.is_some();
        while budget.pages > 0
            && !has_priorities
            && !scan.is_finished()
            && self.reason(u64::MAX).is_some()
        {
            budget.pages -= 1;
            let Ok(page) = finder.next_page(self.queue, &mut scan) else {
                break;
            };
            for found in page.found {
                let Some(reason) = self.reason(found.age_ms) else {
                    return Some(());
                };
                let estimated = reason == MAX_LENGTH_BYTES.key && self.average_overhead > 0;
                let size = found.stored_size.unwrap_or(found.size);
                self.remove(reason, 1, size.into(), estimated);
            }
        }
        if self.limits.age_ms < u64::MAX && self.messages > 0 && !scan.is_finished() {
            let aged = self.count_aged(finder, scan.seqs.start, budget)?;
            self.remove_average(MAX_AGE.key, aged);
        }
        self.remove_average(
            MAX_LENGTH.key,
            self.messages.saturating_sub(self.limits.messages),
        );
        let counted = self.counted_bytes();
        let excess = u128::from(counted.saturating_sub(self.limits.bytes));
        let messages = (excess * u128::from(self.messages)).div_ceil(counted.max(1).into());
        self.remove_average(MAX_LENGTH_BYTES.key, messages as u64);
        Some(())
    }

    /// Finds by bisection how many messages of a stream, from the number `from` on, are too old.
    fn count_aged(&self, finder: &Finder, from: Seq, budget: &mut Budget) -> Option<u64> {
        let first_from = |seq: Seq| {
            let mut scan = Scan::new(Filter::default(), 0);
            (scan.seqs.start, scan.limit) = (seq, 1);
            finder.next_page(self.queue, &mut scan).ok()?.found.pop()
        };
        budget.take_probe()?;
        let Some(first) = first_from(from).map(|found| found.seq) else {
            return Some(0);
        };
        let mut aged = 0;
        let mut end = self.messages;
        while aged < end {
            budget.take_probe()?;
            let middle = aged.midpoint(end);
            match first_from(first + middle) {
                Some(found) if found.age_ms > self.limits.age_ms => aged = middle + 1,
                _ => end = middle,
            }
        }
        Some(aged)
    }
}
