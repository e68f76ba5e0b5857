//! Holds the message of a link without an address while `max-bytes` blocks it.
//!
//! Only a message shows whether such a link adds to a backlog, so the link needs credit for one. If
//! that message must wait, it waits in its link. In the input it would also stop the connection's
//! consumers, which are what ends the block.
//!
//! The client of a settled message would not learn of its loss from an outcome. It therefore
//! outlasts its link, and the end of its session or connection waits for it.

use super::intake::{ALARM_ALLOWANCE, is_message_exempt};
use super::publish::Delivery;
use super::{Connection, Phase};
use crate::error::{Error, LIMIT_EXCEEDED, Result, Scope};
use crate::link::{Incoming, Link, Partial, Target};

/// The unit in which held messages count, which also bounds their number.
const HELD_BYTES_MIN: usize = 1024;

/// The error for a message that can neither pass nor be held.
pub(super) fn no_room() -> Error {
    let text = "publishers are blocked, and more than 256 KiB of messages would wait. The message \
                is not stored; send it again on a link that has a target address";
    Error::link(LIMIT_EXCEEDED, text)
}

impl Connection {
    /// Whether a message of this link has to wait. The publish refuses a malformed one.
    fn must_wait(&mut self, delivery: Delivery, message: &[u8]) -> Result<bool> {
        let (session, _) = self.wire.session(delivery.channel)?;
        let Link::Incoming(link) = session.link(delivery.handle)? else {
            return Ok(false);
        };
        let properties = &mut self.intake.properties;
        Ok(self.client.flow.blocks_publish(None)
            && is_message_exempt(&self.client, &link.target, message, properties) == Some(false))
    }

    /// Whether a frame's message has to wait, and the connection's links hold too much for that.
    #[cold]
    pub(super) fn exceeds_room(&mut self, channel: u16, handle: u32, payload: &[u8]) -> bool {
        let may_hold = |link: &Incoming| link.is_new_in_block || link.held.is_some();
        let sessions = self.wire.sessions.iter().flatten();
        let holding = sessions
            .flat_map(|session| session.links.values())
            .filter(|link| matches!(link, Link::Incoming(link) if may_hold(link)));
        let held = holding.map(|link| link.partial_bytes().next_multiple_of(HELD_BYTES_MIN));
        let bytes = payload.len() + held.sum::<usize>();
        if bytes <= ALARM_ALLOWANCE || self.is_suspended || !self.client.flow.blocks_publish(None) {
            return false;
        }
        let Ok((session, _)) = self.wire.session(channel) else {
            return false;
        };
        let Ok(Link::Incoming(link)) = session.link(handle) else {
            return false;
        };
        let properties = &mut self.intake.properties;
        let passes = link.partial.is_none()
            && is_message_exempt(&self.client, &link.target, payload, properties) == Some(true);
        link.is_new_in_block && !matches!(link.target, Target::Management(_)) && !passes
    }

    /// Whether the end of the session `channel`, or without one of the connection, would drop a
    /// settled message.
    #[cold]
    pub(super) fn would_drop_settled(&self, channel: Option<u16>) -> bool {
        let mut holders = self.incoming_links(Incoming::holds_settled).into_iter();
        holders.any(|(holder, _)| channel.is_none_or(|channel| channel == holder))
    }

    pub(super) fn incoming(&mut self, channel: u16, handle: u32) -> Option<&mut Incoming> {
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
        let links = self.incoming_links(|link| link.held.is_some());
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
        let is_detached = link.as_ref().is_some_and(|link| link.is_detached);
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
        if is_detached && let Ok((session, _)) = self.wire.session(channel) {
            session.links.remove(&handle);
        }
        match result {
            Ok(()) => {}
            Err(error) if error.scope == Scope::Link && is_detached => error.note(&self.client),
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
