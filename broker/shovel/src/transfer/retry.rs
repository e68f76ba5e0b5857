//! Messages that the destination did not take: they are published again, requeued or set aside.

use std::collections::BTreeSet;

use leveret_client::amqp::Closed;
use leveret_protocol::ReplyCode;
use leveret_protocol::method::{BasicReject, ChannelOpen, ConfirmSelect};

use super::in_flight::{InFlight, State};
use super::{Failure, Transfer, Watch};

impl<W: Watch> Transfer<'_, W> {
    /// Handles a message that the destination routed to no queue. Only a filter may drop it.
    pub(super) fn returned(&mut self, text: &str) {
        let returned = self.destination.take_returned().filter(|(method, _)| {
            match method.exchange.is_empty() {
                // The client that asked for a direct reply never returns under that name.
                true => !method
                    .routing_key
                    .as_bytes()
                    .starts_with(b"amq.rabbitmq.reply-to"),
                false => text == leveret_topology::NO_BINDINGS,
            }
        });
        let Some((method, content)) = returned.filter(|_| self.watch.waits_for_routes()) else {
            return self.watch.dropped();
        };
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        kept.no_route = match method.exchange.is_empty() {
            true => format!(
                "the destination has no queue {:?}",
                method.routing_key.to_string_lossy()
            ),
            false => format!(
                "the destination exchange {:?} has no bindings",
                method.exchange.to_string_lossy()
            ),
        };
        // A return has no sequence number, and a broker may have changed its properties. Unless a
        // message is equal to it, all that have its route and body are published again.
        let mut similar = Vec::new();
        for (tag, state) in messages.iter_mut().filter(|it| it.1 == State::Waits) {
            if let Some((publish, sent)) = kept.messages.get(tag)
                && (&publish.exchange, &publish.routing_key)
                    == (&method.exchange, &method.routing_key)
                && sent.body == content.body
            {
                if sent.properties == content.properties {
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

    /// Queues the messages that found no route for another attempt.
    pub(super) fn reroute(&mut self) {
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        let in_flight: BTreeSet<u64> = messages.iter().map(|(tag, _)| *tag).collect();
        let due = kept.unrouted.difference(&in_flight).chain(&kept.unsent);
        let due: BTreeSet<u64> = due.copied().collect();
        (kept.unsent, kept.reroute_at) = (due.into_iter().collect(), None);
    }

    /// Requeues at the source the refused and unroutable messages whose routing key is obsolete.
    pub(crate) fn requeue_waiting(&mut self, is_obsolete: impl Fn(&[u8]) -> bool) {
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        let mut waiting = kept.unrouted.clone();
        if kept.is_refused {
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
                kept.unrouted.remove(&tag);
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
        kept.set_aside = Some(reason);
        kept.set_aside_count += 1;
        // The entry stays without its content, so that no multiple ack covers the tag.
        if let Some((_, content)) = kept.messages.get_mut(&tag) {
            let content = std::mem::take(content);
            kept.bytes -= content.properties.len() + content.body.len();
        }
    }

    /// The number of messages that the destination cannot take.
    pub(crate) fn set_aside_count(&self) -> usize {
        self.in_flight.kept.set_aside_count
    }

    pub(super) fn set_aside_failure(&self) -> Option<Failure> {
        let reason = self.in_flight.kept.set_aside.clone()?;
        Some(Failure::Destination(Closed::Refused(
            ReplyCode::PreconditionFailed.code(),
            reason,
        )))
    }

    /// Reopens a channel that the destination has closed because of one message.
    pub(super) fn recover(&mut self, closed: Closed) -> Result<(), Failure> {
        let way = &mut self.in_flight;
        if !closed.is(ReplyCode::PreconditionFailed) || way.messages.is_empty() {
            return Err(Failure::Destination(closed));
        }
        self.destination.put(ChannelOpen::default());
        self.destination.put(ConfirmSelect { no_wait: false });
        way.first = 1;
        let open = std::mem::take(&mut way.messages);
        for (tag, _) in &open {
            way.kept.unrouted.remove(tag);
        }
        if let (1, Some((tag, _))) = (open.len(), open.front()) {
            self.set_aside(*tag, &closed.to_string());
        } else {
            way.kept.unsent.extend(open.iter().map(|(tag, _)| tag));
            way.kept.unsent.make_contiguous().sort_unstable();
            way.kept.suspects = way.kept.unsent.len();
        }
        Ok(())
    }
}
