//! Reports what happens to each message, for the simulation's model of the queue rules.
//!
//! Only the machine of a leader or of a standalone node reports, before anything is committed. The
//! observer cannot change what a queue does. A broker has none, and a report then costs one load.

use std::ops::Range;
use std::sync::OnceLock;

use leveret_bytes::QueueId;

use crate::account::Reason;
use crate::{EntryBuilder, Message, OverheadCount, Seq};

/// Something that has happened in a queue.
#[derive(Debug)]
pub enum Event<'a> {
    /// The metadata has created the queue. Each node reports it, also when it replays its log.
    Declared {
        /// The queue's virtual host.
        vhost: &'a str,
        /// The queue's name.
        name: &'a str,
    },
    /// The metadata has deleted the queue, or has renamed it to forward its dead letters.
    Deleted,
    /// A machine has taken over the queue, which is empty until [`Event::Restored`].
    Began,
    /// The machine has found these messages in the stored state.
    Restored(Range<Seq>),
    /// The message has got this number. It is in the queue once its entry is applied.
    Admitted(Seq, &'a Message),
    /// The message was offered, and does not enter the queue.
    Refused(Reason, &'a Message),
    /// The queue has refused the message, and stores it under this number as a dead letter.
    PassedOn(Seq, &'a Message),
    /// The entry with these messages is applied.
    Enqueued(Range<Seq>),
    /// The message goes to a consumer or a `basic.get`.
    Delivered(Seq),
    /// A consumer of an earlier leader still holds the message.
    Reclaimed(Seq),
    /// The message is requeued.
    Returned(Seq),
    /// A rule has removed the message. With a dead-letter exchange it stays until [`Event::Left`].
    Discarded(Seq, Reason),
    /// A stuck letter is dropped for the queue's length limit. [`Event::Left`] follows.
    GaveWay(Seq),
    /// The queue has given these messages up for good.
    Left(Range<Seq>, Reason),
    /// The broker itself starts or stops keeping messages from consumers.
    Hold(Hold),
    /// The queue's count of overhead, after each takeover and each entry.
    Overhead(Option<OverheadCount>),
}

/// The start or end of a time in which a queue's machine delivers a message, or all, to nobody.
#[derive(Clone, Copy, Debug)]
pub enum Hold {
    /// The message is in the batch of an operator's job.
    Reserved(Seq),
    /// The message has returned from such a batch.
    Unreserved(Seq),
    /// The machine has stopped serving the queue, for a move or a change of leader.
    Paused,
    /// The sessions have reattached and resent their batches, and the machine serves the queue.
    Resumed,
}

static OBSERVER: OnceLock<fn(QueueId, Event<'_>)> = OnceLock::new();

/// Sets the observer of all queues in this process. Only the first call has an effect.
pub fn observe(observer: fn(QueueId, Event<'_>)) {
    let _ = OBSERVER.set(observer);
}

#[inline]
pub(crate) fn is_observed() -> bool {
    OBSERVER.get().is_some()
}

/// Passes an event to the observer, if there is one.
#[inline]
pub fn report<'a>(queue: QueueId, event: impl FnOnce() -> Event<'a>) {
    if let Some(observer) = OBSERVER.get() {
        observer(queue, event());
    }
}

/// Reports a hold of each queue. Without an observer, `queues` is not read.
#[inline]
pub(crate) fn report_hold(queues: impl IntoIterator<Item = QueueId>, hold: Hold) {
    if is_observed() {
        for queue in queues {
            report(queue, || Event::Hold(hold));
        }
    }
}

/// The messages of an entry before its admission: each one's op and offset, and a queue's slot.
pub(crate) struct Offers(Vec<(u32, usize, usize)>);

impl Offers {
    #[cold]
    pub fn of(entry: &mut EntryBuilder) -> Offers {
        let mut offers = Vec::new();
        entry.refuse_where(|op, at, slot, _| {
            offers.push((op, at, slot));
            false
        });
        Offers(offers)
    }

    /// Reports each message of the admitted entry. The lists name messages by op and slot.
    #[cold]
    pub fn report(
        self,
        entry: &mut EntryBuilder,
        duplicates: &[(u32, usize)],
        passed_on: &[(u32, usize)],
    ) {
        let mut taken = Offers::of(entry).0.into_iter().peekable();
        let mut slots = Vec::from_iter(entry.slots.iter().map(|it| (it.queue, it.seq_first)));
        for offer @ (op, at, slot) in self.0 {
            let (Some(message), Some((queue, next))) =
                (entry.copy_message(at), slots.get_mut(slot))
            else {
                continue;
            };
            let is_taken = taken.next_if_eq(&offer).is_some();
            let messages = if message.is_chunk() {
                // Admission has removed the duplicates from the window.
                let kept = message.chunk_window();
                for repeated in message.views_in(0..kept.start) {
                    report(*queue, || Event::Refused(Reason::Duplicate, &repeated));
                }
                Vec::from_iter(message.views())
            } else {
                vec![message]
            };
            for message in &messages {
                report(*queue, || {
                    if is_taken {
                        if passed_on.contains(&(op, slot)) {
                            Event::PassedOn(*next, message)
                        } else {
                            Event::Admitted(*next, message)
                        }
                    } else if duplicates.contains(&(op, slot)) {
                        Event::Refused(Reason::Duplicate, message)
                    } else {
                        Event::Refused(Reason::MaxLen, message)
                    }
                });
                *next = next.saturating_add(is_taken.into());
            }
        }
    }
}
