//! Holds the message of a link without an address while `max-bytes` blocks it.
//!
//! Only a message shows whether such a link adds to a backlog, so the link needs credit for one. If
//! that message must wait, it waits in its link. In the input it would also stop the connection's
//! consumers, which are what ends the block.

use leveret_amqp10_codec::Frame;
use leveret_amqp10_codec::Value::Bool;

use super::publish::{ALARM_ALLOWANCE, Delivery, is_message_exempt};
use super::{Connection, Phase};
use crate::error::{Result, Scope};
use crate::link::{Incoming, Link, Partial};

/// Whether the message of a blocked transfer could be held, beside `partial_bytes` of others. A
/// settled message cannot: its client would not learn that a detach has dropped it.
pub(super) fn can_hold(frame: &Frame<'_>, link: &Incoming, partial_bytes: usize) -> bool {
    let began_settled = (link.partial.as_ref()).is_some_and(|first| first.unsettled_id.is_none());
    let is_settled = matches!(frame.performative.fields(), Ok([_, _, _, _, Bool(true)]));
    !began_settled && !is_settled && partial_bytes + frame.payload.len() <= ALARM_ALLOWANCE
}

impl Connection {
    /// Whether a message of this link has to wait. The publish refuses a malformed one.
    fn must_wait(&mut self, delivery: Delivery, message: &[u8]) -> Result<bool> {
        let (session, _) = self.wire.session(delivery.channel)?;
        let Link::Incoming(link) = session.link(delivery.handle)? else {
            return Ok(false);
        };
        let properties = &mut self.intake.properties;
        Ok(self.client.blocks_publish(None)
            && is_message_exempt(&self.client, &link.target, message, properties) == Some(false))
    }

    fn incoming(&mut self, channel: u16, handle: u32) -> Option<&mut Incoming> {
        match self.wire.session(channel).ok()?.0.link(handle).ok()? {
            Link::Incoming(link) => Some(link),
            _ => None,
        }
    }

    /// Holds a complete message that has to wait. Returns whether it did.
    #[cold]
    pub(super) fn hold_if_blocked(&mut self, delivery: Delivery, message: &[u8]) -> Result<bool> {
        let link = self.incoming(delivery.channel, delivery.handle);
        let holds = link.is_some_and(|link| link.is_new_in_block)
            && delivery.unsettled_id.is_some()
            && !self.is_suspended
            && self.must_wait(delivery, message)?;
        if holds && let Some(link) = self.incoming(delivery.channel, delivery.handle) {
            link.held = Some(Box::new(Partial {
                unsettled_id: delivery.unsettled_id,
                bytes: message.to_vec(),
            }));
            self.intake.partial_bytes += message.len();
            self.intake.has_held = true;
        }
        Ok(holds)
    }

    /// Publishes the held messages that may pass now. Returns `false` if a publish waits for an
    /// answer. No frame may be handled until a further call has completed it.
    #[cold]
    pub(super) fn publish_held(&mut self) -> bool {
        // The session has one open request at a time.
        if self.is_suspended || !matches!(self.phase, Phase::Running) {
            return true;
        }
        let mut links = Vec::new();
        for session in self.wire.sessions.iter().flatten() {
            for (handle, link) in &session.links {
                if matches!(link, Link::Incoming(link) if link.held.is_some()) {
                    links.push((session.channel, *handle));
                }
            }
        }
        self.intake.has_held = !links.is_empty();
        let is_done = links
            .into_iter()
            .all(|(channel, handle)| self.publish_held_of(channel, handle));
        self.intake.are_held_due = !is_done;
        self.flush();
        if self.intake.alarm_allowance.is_some() && matches!(self.phase, Phase::Running) {
            self.grant_credit(false);
        }
        is_done
    }

    fn publish_held_of(&mut self, channel: u16, handle: u32) -> bool {
        let link = self.incoming(channel, handle);
        let Some(held) = link.and_then(|link| link.held.take()) else {
            return true;
        };
        let delivery = Delivery {
            channel,
            handle,
            unsettled_id: held.unsettled_id,
        };
        let is_blocked = self.must_wait(delivery, &held.bytes).unwrap_or(false);
        let mut result = Ok(());
        if !is_blocked {
            self.client.begin_request();
            result = self.publish(delivery, &held.bytes);
        }
        let awaits_answer = matches!(&result, Err(error) if error.scope == Scope::Wait);
        if !awaits_answer {
            self.client.end_request();
        }
        if is_blocked || awaits_answer {
            if let Some(link) = self.incoming(channel, handle) {
                link.held = Some(held);
            }
            return is_blocked;
        }
        self.intake.shrink(held.bytes.len());
        match result {
            Ok(()) => {}
            Err(error) if error.scope == Scope::Link => {
                // This fails only without the session, which the link still has.
                let _ = self.reject(delivery, &error);
                self.detach_link(channel, handle, &error);
            }
            Err(error) => {
                error.note(&self.client);
                match error.scope {
                    Scope::Session => self.end_session(channel, &error),
                    _ => self.close(&error),
                }
            }
        }
        true
    }
}
