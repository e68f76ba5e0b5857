//! Deliveries that have exceeded the consumer timeout, and that the broker has requeued.

use leveret_amqp10_codec::Value::{Bool, Encoded, Null, Uint};
use leveret_amqp10_codec::descriptor::DISPOSITION;
use leveret_amqp10_codec::put_frame;
use leveret_node::session::{ClientSession, Output, SessionChannel};

use crate::link::{Link, consumer_tag};
use crate::session::{RELEASED, Session};

/// Whether the backlog has a delivery with one of the ascending `tags`.
pub(super) fn has_unsent(session: &Session, tags: &[u64]) -> bool {
    session.backlog.iter().any(|held| {
        // A delivery that has begun is the session's latest, and has moved its tag to `unsettled`.
        let begun = (held.progress.sent > 0).then(|| session.deliveries - 1);
        let moved = begun.and_then(|number| session.unsettled.get(&number));
        let tag = held.progress.tag.or(moved.map(|(_, tag)| *tag));
        tag.is_some_and(|tag| tags.binary_search(&tag).is_ok())
    })
}

/// Gives the deliveries with the ascending `tags` the outcome `released`. With `suspends` they stay
/// unsettled, and their link gets no messages until the client settles them (RabbitMQ 4.3).
///
/// A late link needs a response from its client, and some libraries send none for a settled
/// delivery. If the link has credit, so that no flow is due either, the last delivery stays
/// unsettled.
pub(super) fn release(
    session: &mut Session,
    open: &mut SessionChannel,
    client: &ClientSession,
    out: &mut Output,
    tags: &[u64],
    suspends: bool,
) {
    session.unsettled.retain(|&number, (handle, tag)| {
        if tags.binary_search(tag).is_err() {
            return true;
        }
        let has_credit = matches!(
            session.links.get_mut(handle),
            Some(Link::Outgoing(link)) if link.credit > 0
        );
        let awaits_outcome = suspends || has_credit && tags.last() == Some(&*tag);
        let fields = [
            Bool(false),
            Uint(number as u32),
            Null,
            Bool(!awaits_outcome),
            Encoded(RELEASED),
        ];
        put_frame(out.buffer(), session.channel, DISPOSITION, &fields);
        if suspends && let Some(Link::Outgoing(link)) = session.links.get_mut(handle) {
            link.late.push(number);
            session.has_suspended = true;
            open.set_credit(client, &consumer_tag(*handle), 0);
        } else {
            session.last_late.insert(*handle, (number as u32, *tag));
        }
        suspends
    });
}

/// Handles a disposition of the ids `first..=last` for late deliveries of a link that is not
/// suspended.
#[cold]
pub(super) fn note_disposition(
    session: &mut Session,
    open: &mut SessionChannel,
    client: &ClientSession,
    (first, last): (u32, u32),
) {
    session.last_late.retain(|_, (id, tag)| {
        let is_covered = id.wrapping_sub(first) <= last.wrapping_sub(first);
        if is_covered {
            open.note_response(client, *tag, false);
        }
        !is_covered
    });
}

/// Returns the credit to the suspended links whose late deliveries are all settled.
#[cold]
pub(super) fn resume(session: &mut Session, open: &mut SessionChannel, client: &ClientSession) {
    session.has_suspended = false;
    let is_settled = |number: &mut u64| !session.unsettled.contains_key(number);
    for (&handle, link) in &mut session.links {
        if let Link::Outgoing(link) = link
            && !link.late.is_empty()
        {
            while link.late.pop_if(is_settled).is_some() {}
            session.has_suspended |= !link.late.is_empty();
            open.set_credit(client, &consumer_tag(handle), link.queue_credit());
        }
    }
}
