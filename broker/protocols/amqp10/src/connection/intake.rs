//! Admits incoming transfers, and reserves their memory. An alarm withdraws the credit of the links
//! that publish, so that the connection's consumers and management requests continue.

use leveret_amqp10_codec::Frame;
use leveret_node::Reservation;
use leveret_node::session::ClientSession;
use leveret_node::session::driver::RESERVED_BYTES_MIN;

use super::Connection;
use super::publish::with_publish;
use crate::link::{Incoming, Link, Target};

/// The bytes that a client may publish after the start of an alarm, because they were in flight.
pub(super) const ALARM_ALLOWANCE: usize = 256 << 10;
/// The size of one reservation. A transfer does not announce the size of its message.
const RESERVATION_BYTES: usize = 4 << 20;

/// The admission state of a connection's incoming links.
#[derive(Debug, Default)]
pub struct Intake {
    /// During an alarm, the bytes that the client may still publish.
    pub alarm_allowance: Option<usize>,
    /// A link may have a [held](super::held) delivery.
    pub has_held: bool,
    /// The block has changed since the held deliveries were last judged.
    pub are_held_due: bool,
    /// The size of all incomplete and held deliveries.
    pub(super) partial_bytes: usize,
    reservations: Vec<Reservation>,
    /// The stored properties of the message that is being published.
    pub properties: Vec<u8>,
}

fn is_management(link: &Link) -> bool {
    matches!(
        link,
        Link::Incoming(Incoming {
            target: Target::Management(_),
            ..
        })
    )
}

/// Whether `max-bytes` lets a message to the link's address pass. A link without a whole address
/// is judged by its last message, and may send a first one.
#[cold]
fn is_exempt(client: &ClientSession, link: &Link) -> bool {
    let Link::Incoming(link) = link else {
        return false;
    };
    if let Some(address) = link.target.address()
        && let Some(key) = &address.key
    {
        return client
            .flow
            .is_exempt(address.exchange.as_bytes(), key.as_bytes(), None);
    }
    match &link.last_route {
        _ if link.held.is_some() => false,
        Some(route) => client.flow.is_exempt(&route.exchange, &route.key, None),
        None => client.flow.has_exemptions(),
    }
}

/// Whether `max-bytes` lets this message pass, which may name further routing keys. `None` if it
/// is malformed.
pub(super) fn is_message_exempt(
    client: &ClientSession,
    target: &Target,
    message: &[u8],
    properties: &mut Vec<u8>,
) -> Option<bool> {
    let mut passes = None;
    let _ = with_publish(target.address(), message, false, properties, |publish| {
        let properties = Some(publish.properties);
        passes = Some(
            client
                .flow
                .is_exempt(publish.exchange, publish.routing_key, properties),
        );
        Ok(())
    });
    passes
}

impl Intake {
    /// The credit that an incoming link gets at each renewal.
    #[inline]
    pub fn credit_for(&self, client: &ClientSession, link: &Link) -> u32 {
        if self.alarm_allowance.is_some() && !is_management(link) {
            is_exempt(client, link).into()
        } else {
            client.protocols().amqp10.link_credit
        }
    }

    pub fn partial_bytes(&self) -> usize {
        self.partial_bytes
    }

    /// Reserves memory ahead of the next frame, if the incomplete deliveries have used theirs.
    #[inline]
    pub fn reserve(&mut self, client: &mut ClientSession) {
        if self.partial_bytes > RESERVED_BYTES_MIN.max(self.reservations.len() * RESERVATION_BYTES)
        {
            let may_wait = self.reservations.is_empty();
            self.reservations
                .extend(client.flow.admit_body(RESERVATION_BYTES as u64, may_wait));
        }
    }

    pub fn shrink(&mut self, bytes: usize) {
        self.partial_bytes -= bytes;
        self.reservations
            .truncate(self.partial_bytes.div_ceil(RESERVATION_BYTES));
    }
}

impl Connection {
    /// Whether the connection has a link whose credit an alarm withdraws.
    pub(super) fn has_publisher(&self) -> bool {
        let sessions = self.wire.sessions.iter().flatten();
        let mut links = sessions.flat_map(|session| session.links.values());
        links.any(|link| matches!(link, Link::Incoming(_)) && !is_management(link))
    }

    /// Handles the start or end of a resource alarm, and a change of the links that are exempt.
    pub(super) fn alarm_changed(&mut self) {
        let is_on = self.client.flow.alarm().is_some();
        let is_changed = is_on != self.intake.alarm_allowance.is_some();
        if is_changed {
            self.intake.alarm_allowance = is_on.then_some(ALARM_ALLOWANCE);
        } else if !is_on {
            return;
        }
        self.intake.are_held_due = self.intake.has_held;
        self.grant_credit(is_changed);
        if self.intake.are_held_due {
            self.publish_held();
        }
    }

    /// Gives each incoming link the credit that it may have now. Unless the alarm `is_changed`, that
    /// needs a frame only if the link has another.
    pub(super) fn grant_credit(&mut self, is_changed: bool) {
        for session in self.wire.sessions.iter_mut().flatten() {
            for link in session.links.values_mut().filter(|_| is_changed) {
                if let Link::Incoming(link) = link {
                    link.is_new_in_block = false;
                }
            }
            let credits = session.links.iter().filter_map(|(handle, link)| {
                let credit = self.intake.credit_for(&self.client, link);
                let differs = matches!(link, Link::Incoming(known) if known.credit != credit);
                (is_changed || differs && !is_management(link)).then_some((*handle, credit))
            });
            for (handle, credit) in Vec::from_iter(credits) {
                session.grant(&mut self.wire.output, handle, credit);
            }
        }
    }

    /// Whether a transfer may be handled now. A malformed one passes, and its handler refuses it.
    #[inline]
    pub(super) fn admit_transfer(&mut self, frame: &Frame<'_>) -> bool {
        let Some(allowance) = &mut self.intake.alarm_allowance else {
            return true;
        };
        let handle = frame
            .performative
            .fields()
            .and_then(|[handle]| handle.number());
        let session = self.wire.session(frame.channel);
        let Ok(link) = session.and_then(|(session, _)| session.link(handle?)) else {
            return true;
        };
        let reserved = self.intake.reservations.first();
        let reserved = reserved.filter(|_| link.partial_bytes() > 0);
        let (false, Link::Incoming(link)) = (is_management(link), &*link) else {
            return true;
        };
        if link.held.is_some() {
            return false;
        }
        // The connection's reservation is for a message that began before the block.
        let reserved = reserved.filter(|_| !link.is_new_in_block);
        if !self.client.flow.blocks_publish(reserved) {
            return true;
        }
        if link.partial.is_none() && self.client.flow.has_exemptions() {
            let properties = &mut self.intake.properties;
            if is_message_exempt(&self.client, &link.target, frame.payload, properties)
                == Some(true)
            {
                return true;
            }
        }
        if link.is_new_in_block {
            // Its message is held or refused. A settled one has no outcome, so it is never refused.
            let Ok([handle, _, _, _, settled]) = frame.performative.fields() else {
                return true;
            };
            let is_settled = settled.flag().unwrap_or(false)
                || (link.partial.as_ref()).is_some_and(|partial| partial.unsettled_id.is_none());
            let exceeds_room = |handle| self.exceeds_room(frame.channel, handle, frame.payload);
            return !(is_settled && handle.number().is_ok_and(exceeds_room));
        }
        let has_allowance = *allowance > 0;
        *allowance = allowance.saturating_sub(frame.size);
        has_allowance
    }
}
