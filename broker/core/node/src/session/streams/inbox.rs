//! The link of one consumer of the stream protocol.
//!
//! A subscription without credit must not hold up the others of its connection, so each has its own
//! buffer and byte credit in place of the outbox's.

use std::sync::Arc;

use leveret_amqp_codec::FieldTable;
use leveret_queue::{Delivery, Link, MemberLink, Membership, Message, Start, Waiter};
use parking_lot::Mutex;

use crate::Subscription;
use crate::clients::outbox::Outbox;
use crate::session::{ClientSession, Fault, SessionChannel, Subscribe};

/// The bytes that the inboxes of one channel share, and the bounds of each one's part.
const SHARED_BYTES: usize = 4 << 20;
const BYTES_MAX: usize = 512 << 10;
const BYTES_MIN: usize = 32 << 10;

#[derive(Debug)]
pub(in crate::session) struct Inbox {
    pub start: Start,
    outbox: Arc<Outbox>,
    pub member: Option<Arc<MemberState>>,
    buffer: Mutex<Buffer>,
}

#[derive(Debug, Default)]
struct Buffer {
    deliveries: Vec<Delivery>,
    /// The bytes that the inbox accepts until it is emptied.
    credit: usize,
    waiter: Option<Waiter>,
}

fn credit(channel: &SessionChannel, client: &ClientSession) -> usize {
    if client.base.bodies().memory_budget().is_exceeded() {
        BYTES_MIN
    } else {
        (SHARED_BYTES / channel.consumers.count().max(1)).clamp(BYTES_MIN, BYTES_MAX)
    }
}

impl Inbox {
    /// Attaches a consumer with a new inbox. This is a request.
    pub(super) fn attach(
        channel: &mut SessionChannel,
        client: &mut ClientSession,
        (stream, tag): (&str, &[u8]),
        start: Start,
        membership: Option<Membership>,
    ) -> Result<(Arc<Inbox>, Subscription), Fault> {
        // A rerun keeps the inbox that the first run gave to the stream.
        let inbox = channel.attaching_inbox.take().unwrap_or_else(|| {
            Arc::new(Inbox {
                start,
                outbox: Arc::clone(&client.outbox),
                member: membership.map(|place| {
                    Arc::new(MemberState {
                        place: Mutex::new(place),
                        outbox: Arc::clone(&client.outbox),
                    })
                }),
                buffer: Mutex::new(Buffer {
                    // A reader that replays keeps its first deliveries until the replay ends.
                    credit: BYTES_MIN,
                    ..Buffer::default()
                }),
            })
        });
        let request = Subscribe {
            queue: stream.into(),
            tag,
            no_ack: true,
            exclusive: false,
            arguments: &FieldTable::new(),
        };
        let attached = channel.attach(client, &request, None, Some(&inbox));
        channel.attaching_inbox = channel.attaching.is_some().then(|| Arc::clone(&inbox));
        let index = channel.consumers.by_tag(&attached?);
        let consumer = index.and_then(|index| channel.consumers.get(index));
        Ok((
            inbox,
            consumer
                .expect("the consumer has just attached")
                .subscription
                .clone(),
        ))
    }

    /// The oldest waiting delivery.
    pub(super) fn first(&self) -> Option<(u64, Message)> {
        let buffer = self.buffer.lock();
        let first = buffer.deliveries.first()?;
        Some((first.seq, first.message.clone()))
    }

    /// The number of the newest waiting message.
    pub(super) fn last_seq(&self) -> Option<u64> {
        Some(self.buffer.lock().deliveries.last()?.seq)
    }

    /// Takes all deliveries, and lets the stream send more.
    pub(super) fn take(&self, channel: &SessionChannel, client: &ClientSession) -> Vec<Delivery> {
        let emptied = Buffer {
            credit: credit(channel, client),
            ..Buffer::default()
        };
        let taken = std::mem::replace(&mut *self.buffer.lock(), emptied);
        if let Some(waiter) = taken.waiter {
            client.parts.queues.resume([waiter], client.now_ms);
        }
        taken.deliveries
    }
}

impl Link for Inbox {
    fn room(&self) -> usize {
        self.buffer.lock().credit
    }

    fn deliver(&self, deliveries: &mut Vec<Delivery>) {
        let bytes: usize = deliveries.iter().map(Outbox::weight).sum();
        let mut buffer = self.buffer.lock();
        buffer.credit = buffer.credit.saturating_sub(bytes);
        buffer.deliveries.append(deliveries);
        drop(buffer);
        self.outbox.wake();
    }

    fn wait_room(&self, waiter: Waiter) -> bool {
        let mut buffer = self.buffer.lock();
        if buffer.credit == 0 {
            buffer.waiter = Some(waiter);
        }
        buffer.credit == 0
    }

    fn cancelled(&self, handle: u64) {
        self.outbox.cancelled(handle);
    }
}

/// A consumer's place in its consumer group.
#[derive(Debug)]
pub(in crate::session) struct MemberState {
    pub(super) place: Mutex<Membership>,
    outbox: Arc<Outbox>,
}

impl MemberLink for MemberState {
    fn membership(&self) -> Membership {
        *self.place.lock()
    }

    fn set_membership(&self, membership: Membership) {
        *self.place.lock() = membership;
        self.outbox.wake();
    }
}
