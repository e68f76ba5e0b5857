//! Gives the messages that wait in a transfer back to their queue, so that its TTL and its length
//! limit apply to them. The queue delivers the others again.
//!
//! The transfer does not know the queue's settings. It gives the messages back when their number has
//! doubled, and after a pause that grows while all of them return.

use std::time::Duration;

use leveret_amqp_codec::method::BasicNack;
use tokio::time::Instant;

use super::{Transfer, Watch};

const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Each message, and each MiB, lengthens the pause by this much, which bounds the share of the work.
const PAUSE_PER_MESSAGE: Duration = Duration::from_micros(250);
const PAUSE_PER_MIB: Duration = Duration::from_millis(125);
/// Fewer new messages than this wait for the pause to end.
const GROWTH_MIN: usize = 500;

#[derive(Default)]
pub(super) struct Schedule {
    /// When the messages were last given back, or the first one began to wait.
    since: Option<Instant>,
    pause: Duration,
    /// The number of messages that were last given back.
    given: usize,
    /// The redeliveries since then, and the bytes of their bodies.
    returned: usize,
    returned_bytes: usize,
}

impl Schedule {
    pub fn count_redelivery(&mut self, body_bytes: usize) {
        self.returned += 1;
        self.returned_bytes += body_bytes;
    }

    /// Whether messages that were given back may still be in flight to this shovel.
    pub fn is_recent(&self) -> bool {
        self.returned < self.given
            && self
                .since
                .is_some_and(|since| Instant::now() < since + PAUSE_MIN)
    }

    /// The pause after the last give-back. It starts again once the queue has removed a message.
    fn next_pause(&self) -> Duration {
        if self.returned < self.given {
            PAUSE_MIN
        } else {
            (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX)
        }
    }

    fn is_due(&mut self, waiting: usize, now: Instant) -> bool {
        if waiting == 0 {
            if self.since.is_some_and(|since| now > since + PAUSE_MAX) {
                *self = Schedule::default();
            }
            return false;
        }
        let since = *self.since.get_or_insert_with(|| {
            // Earlier redeliveries have other causes.
            (self.returned, self.returned_bytes) = (0, 0);
            now
        });
        let times = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let work = PAUSE_PER_MESSAGE * times(self.returned)
            + PAUSE_PER_MIB * times(self.returned_bytes >> 20);
        waiting >= 2 * self.returned + GROWTH_MIN || now >= since + self.next_pause().max(work)
    }

    fn restart(&mut self, given: usize, now: Instant) {
        *self = Schedule {
            since: Some(now),
            pause: self.next_pause(),
            given,
            returned: 0,
            returned_bytes: 0,
        };
    }
}

impl<W: Watch> Transfer<'_, W> {
    /// Whether the owner must replace its consumer, and then call [`Transfer::give_back`]. The owner
    /// asks after each step, and at least once a second. A stream takes nothing back.
    pub fn is_give_back_due(&mut self, is_queue: bool) -> bool {
        // A transfer with a limit is to move the messages that it has taken, and no later ones.
        let may_give_back =
            is_queue && self.source.takes_messages_back() && self.plan.limit.is_none();
        let kept = &mut self.in_flight.kept;
        kept.unrouted.is_given_back = may_give_back;
        let waiting = kept.unrouted.len() + kept.set_aside.len();
        may_give_back
            && kept.unrouted.is_idle()
            && (kept.unrouted.needs_redelivery || kept.schedule.is_due(waiting, Instant::now()))
    }

    /// Requeues the messages that are unroutable or set aside. Their consumers must be cancelled, or
    /// the queue would count a failed delivery.
    pub fn give_back(&mut self) {
        let kept = &mut self.in_flight.kept;
        let mut tags = kept.unrouted.take_all();
        tags.append(&mut kept.set_aside);
        tags.sort_unstable();
        kept.schedule.restart(tags.len(), Instant::now());
        for delivery_tag in tags {
            if let Some((_, content)) = kept.messages.remove(&delivery_tag) {
                kept.bytes -= content.properties.len() + content.body.len();
            }
            self.source.put(BasicNack {
                delivery_tag,
                multiple: false,
                requeue: true,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds between the give-backs of ten messages, of which `returning` come again.
    fn pauses(returning: usize) -> Vec<u64> {
        let mut schedule = Schedule::default();
        let mut now = Instant::now();
        Vec::from_iter((0..7).map(|_| {
            let start = now;
            while !schedule.is_due(10, now) {
                now += Duration::from_secs(1);
            }
            schedule.restart(10, now);
            (0..returning).for_each(|_| schedule.count_redelivery(1));
            (now - start).as_secs()
        }))
    }

    #[test]
    fn pause_grows_only_while_the_queue_removes_nothing() {
        assert_eq!(pauses(10), [2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(pauses(9), [2; 7]);
    }

    #[test]
    fn growing_backlog_is_given_back_when_it_has_doubled() {
        let mut schedule = Schedule::default();
        let now = Instant::now();
        let mut redelivered = 0;
        for waiting in 1..=1_000_000 {
            if schedule.is_due(waiting, now) {
                schedule.restart(waiting, now);
                (0..waiting).for_each(|_| schedule.count_redelivery(1));
                redelivered += waiting;
            }
        }
        assert!((500_000..2_000_000).contains(&redelivered), "{redelivered}");
    }
}
