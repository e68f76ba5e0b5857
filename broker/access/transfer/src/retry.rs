//! Messages that the destination did not take: they are published again, requeued or set aside.

use std::collections::BTreeSet;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::ReplyCode;
use leveret_amqp_codec::method::{BasicReject, ChannelOpen, ConfirmSelect};
use leveret_amqp_codec::properties::PropertiesEdit;
use leveret_client::amqp::{Client, Closed};
use tokio::time::Instant;

use super::in_flight::{InFlight, State};
use super::unrouted::Route;
use super::{Failure, Transfer, Unroutable, Watch};

/// Why the destination has returned a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReturnCause {
    /// The exchange has no bindings at all. Only Leveret reports this.
    NoBindings,
    /// No binding or queue matches the message.
    NoMatch,
}

impl ReturnCause {
    /// Parses the text of a `basic.return`. Both causes have the same reply code.
    pub(super) fn parse(text: &str) -> ReturnCause {
        match text {
            leveret_topology::NO_BINDINGS => ReturnCause::NoBindings,
            _ => ReturnCause::NoMatch,
        }
    }
}

/// The properties without the parts that a broker leaves out of a `basic.return`.
fn visible(properties: &[u8]) -> Vec<u8> {
    let plain = PropertiesRef::new(properties).without_original();
    let plain = plain.unwrap_or_else(|| properties.to_vec());
    without_bcc(&plain).unwrap_or(plain)
}

/// Removes the header `BCC`. `None` if the message has none.
pub fn without_bcc(properties: &[u8]) -> Option<Vec<u8>> {
    let raw = PropertiesRef::new(properties).headers()?;
    raw.get(b"BCC")?;
    let mut headers = raw.decode().ok()?;
    while headers.remove("BCC").is_some() {}
    Some(PropertiesEdit::new(properties).headers(&headers).to_bytes())
}

impl<W: Watch> Transfer<'_, W> {
    /// Handles a message that the destination routed to no queue.
    pub(super) fn returned(&mut self, cause: ReturnCause) {
        let rule = self.watch.unroutable();
        let returned = self.destination.take_returned().filter(|(method, _)| {
            if method.exchange.is_empty() {
                // The client that asked for a direct reply never returns under that name.
                let key = method.routing_key.as_bytes();
                !key.starts_with(b"amq.rabbitmq.reply-to")
            } else {
                rule == Unroutable::Keep || cause == ReturnCause::NoBindings
            }
        });
        let Some((method, content)) = returned.filter(|_| rule != Unroutable::Drop) else {
            return self.watch.dropped();
        };
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        let exchange = method.exchange.to_string_lossy();
        let key = method.routing_key.to_string_lossy();
        kept.unrouted.cause = match cause {
            _ if exchange.is_empty() => format!("the destination has no queue {key:?}"),
            ReturnCause::NoBindings => {
                format!("the destination exchange {exchange:?} has no bindings")
            }
            ReturnCause::NoMatch => format!(
                "no binding of the destination exchange {exchange:?} matches a message with the \
                 routing key {key:?}"
            ),
        };
        kept.unrouted.unbound = (cause == ReturnCause::NoBindings).then(|| method.exchange.clone());
        // A return has no sequence number, and a broker may have changed its properties. Unless a
        // message is equal to it, all that have its route and body are published again.
        let mut similar = Vec::new();
        for (tag, state) in messages
            .iter_mut()
            .filter(|(_, state)| *state == State::Waits)
        {
            if let Some((publish, sent)) = kept.messages.get(tag)
                && (&publish.exchange, &publish.routing_key)
                    == (&method.exchange, &method.routing_key)
                && sent.body == content.body
            {
                if sent.properties == content.properties
                    || visible(&sent.properties) == visible(&content.properties)
                {
                    *state = State::Unrouted;
                    return;
                }
                similar.push(state);
            }
        }
        for state in similar {
            *state = State::Unrouted;
        }
    }

    /// The state of a message that an AMQP 1.0 destination has released: it has reached no queue.
    pub(super) fn released(&mut self) -> State {
        if self.watch.unroutable() == Unroutable::Drop {
            self.watch.dropped();
            return State::Confirmed;
        }
        let cause = "the destination has released a message: no binding or queue matches it";
        cause.clone_into(&mut self.in_flight.kept.unrouted.cause);
        State::Unrouted
    }

    /// Leaves a message that has found no queue at the source, until a retry finds one.
    pub(super) fn hold_back(&mut self, tag: u64) {
        let kept = &mut self.in_flight.kept;
        if kept.unrouted.contains(tag) {
            return kept.unrouted.returned_again(tag);
        }
        let Some((publish, content)) = kept.messages.get(&tag) else {
            return;
        };
        let route = Route::of(publish, &content.properties);
        let bytes = content.properties.len() + content.body.len();
        if kept.unrouted.has_room(route, bytes) || self.watch.unroutable() != Unroutable::Keep {
            kept.unrouted.insert(tag, route, bytes);
        } else {
            kept.messages.remove(&tag);
            kept.bytes -= bytes;
            kept.unrouted.insert_uncopied(tag);
        }
    }

    /// Queues the next of the messages that found no route for another attempt.
    pub(super) fn reroute(&mut self) {
        let kept = &mut self.in_flight.kept;
        kept.unsent.extend(kept.unrouted.next_stage(Instant::now()));
        kept.unsent.make_contiguous().sort_unstable();
    }

    /// Requeues at the source the refused and unroutable messages whose routing key is obsolete.
    pub fn requeue_waiting(&mut self, is_obsolete: impl Fn(&[u8]) -> bool) {
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        let mut waiting = BTreeSet::from_iter(kept.unrouted.tags());
        if kept.is_refused || kept.suspects > 0 {
            waiting.extend(&kept.unsent);
        }
        for (tag, _) in messages.iter() {
            waiting.remove(tag);
        }
        for tag in waiting {
            if let Some((publish, content)) = kept.messages.get(&tag)
                && is_obsolete(publish.routing_key.as_bytes())
            {
                kept.bytes -= content.properties.len() + content.body.len();
                kept.messages.remove(&tag);
                kept.unrouted.remove(tag);
                self.source.put(BasicReject {
                    delivery_tag: tag,
                    requeue: true,
                });
            }
        }
        kept.unsent.retain(|tag| kept.messages.contains_key(tag));
    }

    pub(super) fn set_aside(&mut self, tag: u64, why: &str) {
        let reason = format!("a message stays at the source: {why}");
        let kept = &mut self.in_flight.kept;
        kept.set_aside_reason = Some(reason);
        kept.set_aside.push(tag);
        kept.set_aside_count += 1;
        // The entry stays without its content, so that no multiple ack covers the tag.
        if let Some((_, content)) = kept.messages.get_mut(&tag) {
            let content = std::mem::take(content);
            kept.bytes -= content.properties.len() + content.body.len();
        }
    }

    /// The number of messages that the destination cannot take.
    pub(crate) fn set_aside_count(&self) -> usize {
        self.in_flight.kept.set_aside.len()
    }

    pub(super) fn set_aside_failure(&self) -> Option<Failure> {
        let reason = self.in_flight.kept.set_aside_reason.clone()?;
        Some(Failure::Destination(Closed::Refused(
            ReplyCode::PreconditionFailed.code(),
            reason,
        )))
    }

    /// Reopens a channel that the destination has closed because of one message.
    pub(super) fn recover(&mut self, closed: Closed) -> Result<(), Failure> {
        if !closed.is(ReplyCode::PreconditionFailed) || self.in_flight.messages.is_empty() {
            return Err(Failure::Destination(closed));
        }
        self.destination.put(ChannelOpen::default());
        match self.restart_confirms()[..] {
            [tag] => self.set_aside(tag, &closed.to_string()),
            ref tags => self.send_again(tags, true),
        }
        Ok(())
    }

    /// Continues on a new connection after the destination's has `closed`. The source keeps its
    /// channel, so it counts no further delivery. `mark` rewrites the properties of each message
    /// that the destination may already have.
    pub fn resume(
        &mut self,
        destination: Client,
        closed: &Closed,
        mark: fn(&[u8]) -> Option<Vec<u8>>,
    ) {
        *self.destination = destination;
        let tags = self.restart_confirms();
        let kept = &mut self.in_flight.kept;
        for tag in &tags {
            if let Some((_, content)) = kept.messages.get_mut(tag)
                && let Some(marked) = mark(&content.properties)
                && self.destination.fits_header(&marked)
            {
                kept.bytes = kept.bytes + marked.len() - content.properties.len();
                content.properties = marked;
            }
        }
        let is_refusal =
            matches!(closed, Closed::Refused(..)) && !closed.is(ReplyCode::ConnectionForced);
        self.send_again(&tags, is_refusal);
    }

    /// Turns on confirms for a new channel. Returns the tags that were in flight on the old one.
    fn restart_confirms(&mut self) -> Vec<u64> {
        self.destination.put(ConfirmSelect { no_wait: false });
        let InFlight {
            messages,
            first,
            kept,
            stall,
        } = &mut self.in_flight;
        (*first, stall.deadline, stall.is_overdue) = (1, None, false);
        let tags = Vec::from_iter(messages.drain(..).map(|(tag, _)| tag));
        for tag in &tags {
            kept.unrouted.remove(*tag);
        }
        tags
    }

    /// Queues messages for another publish. Suspects of a refusal go one at a time.
    fn send_again(&mut self, tags: &[u64], are_suspects: bool) {
        let kept = &mut self.in_flight.kept;
        kept.next_alone = None;
        kept.unsent.extend(tags);
        kept.unsent.make_contiguous().sort_unstable();
        if are_suspects {
            kept.suspects = kept.unsent.len();
        }
    }
}
