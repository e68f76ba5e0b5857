//! Turns the destination's confirms into acks at the source.

use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::BasicAck;
use leveret_client::amqp::Event;
use tokio::time::Instant;

use super::in_flight::{InFlight, State};
use super::retry::ReturnCause;
use super::{Failure, Transfer, Watch};

impl<W: Watch> Transfer<'_, W> {
    /// Acknowledges everything up to this message.
    fn ack(&mut self, delivery_tag: u64) {
        self.watch.acknowledged(delivery_tag);
        self.source.put(BasicAck {
            delivery_tag,
            multiple: true,
        });
    }

    /// Acks the published messages once all have been written to the destination.
    pub(super) fn ack_written(&mut self) {
        if self.destination.is_written()
            && let Some((tag, count)) = self.published.take()
        {
            self.ack(tag);
            self.watch.moved(count);
        }
    }

    pub(super) fn destination_says(&mut self, event: Option<Event>) -> Result<(), Failure> {
        match event {
            Some(Event::Method(Method::BasicAck(ack))) => {
                let state = State::Confirmed;
                self.in_flight.settle(ack.delivery_tag, ack.multiple, state);
            }
            Some(Event::Method(Method::BasicNack(nack))) => {
                let state = if nack.requeue && self.destination.speaks_amqp10() {
                    self.released()
                } else {
                    State::Refused
                };
                self.in_flight
                    .settle(nack.delivery_tag, nack.multiple, state);
            }
            Some(Event::Returned(_, text)) if !self.in_flight.kept.needs_route => {
                self.returned(ReturnCause::parse(&text));
            }
            Some(Event::Returned(code, text)) => {
                return Err(Failure::Unroutable(format!("{code} {text}")));
            }
            _ => return Ok(()),
        }
        let (mut through, mut count) = (None, 0);
        while let Some((tag, state)) = self.in_flight.take() {
            self.in_flight.stall.deadline = None;
            let kept = &mut self.in_flight.kept;
            if let Some((_, content)) = kept.messages.get(&tag) {
                kept.proven_bytes = kept.proven_bytes.max(content.body.len());
            }
            if state == State::Unrouted {
                self.hold_back(tag);
                continue;
            }
            kept.unrouted.remove(tag);
            if state == State::Refused {
                kept.unsent
                    .insert(kept.unsent.partition_point(|it| *it < tag), tag);
                if self.pause.is_none() {
                    let (now, message) = (Instant::now(), kept.messages.get(&tag));
                    let is_for_queue = message.is_some_and(|it| it.0.exchange.is_empty());
                    self.pause = Some(now + kept.pace.refused(now, is_for_queue));
                }
                kept.is_refused = true;
            } else if let Some((_, content)) = kept.messages.remove(&tag) {
                kept.bytes -= content.properties.len() + content.body.len();
                count += 1;
                let is_oldest = kept.unsent.front().is_none_or(|first| *first > tag);
                kept.pace.confirmed(is_oldest);
                if kept.oldest().is_some_and(|first| first < tag) {
                    self.watch.passed(tag);
                    self.source.put(BasicAck {
                        delivery_tag: tag,
                        multiple: false,
                    });
                } else {
                    through = Some(tag);
                }
            }
        }
        if let Some(tag) = through {
            self.ack(tag);
        }
        if count > 0 {
            self.last_activity = Instant::now();
            self.watch.moved(count);
        }
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        if kept.is_refused && self.plan.refusal_fails && messages.is_empty() {
            return Err(Failure::Refused);
        }
        if kept.is_refused && kept.unsent.is_empty() && (through.is_some() || messages.is_empty()) {
            kept.is_refused = false;
        }
        Ok(())
    }
}
