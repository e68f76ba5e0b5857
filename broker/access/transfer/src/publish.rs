//! Takes deliveries from the source, and publishes them at the destination.

use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{BasicAck, BasicPublish};
use leveret_client::amqp::{Content, Delivery, Event};
use tokio::time::Instant;

use super::in_flight::{InFlight, State};
use super::unrouted::Route;
use super::{AckMode, Failure, Transfer, Watch};

impl<W: Watch> Transfer<'_, W> {
    pub(super) fn source_says(&mut self, event: Option<Event>) -> Result<(), Failure> {
        match event {
            Some(Event::Delivery(delivery)) => {
                self.watch
                    .delivered_to(self.source.consumer_tag().as_bytes());
                self.publish(&delivery)
            }
            Some(Event::Method(method)) if self.watch.handles(&method) => Ok(()),
            Some(Event::Method(Method::BasicCancel(_))) => Err(Failure::Cancelled),
            _ => Ok(()),
        }
    }

    pub(super) fn publish(&mut self, delivery: &Delivery) -> Result<(), Failure> {
        self.last_activity = Instant::now();
        if self.watch.skips(delivery) {
            if self.plan.ack_mode != AckMode::NoAck {
                // Earlier messages may still await their confirms.
                self.source.put(BasicAck {
                    delivery_tag: delivery.tag,
                    multiple: false,
                });
            }
            return Ok(());
        }
        let (publish, properties) = self.watch.forward(delivery).map_err(Failure::Source)?;
        let properties = properties
            .as_deref()
            .unwrap_or(&delivery.content.properties);
        let body = &delivery.content.body;
        self.in_flight.kept.needs_route = publish.mandatory;
        if self.plan.ack_mode != AckMode::OnConfirm {
            self.destination.publish(publish.clone(), properties, body);
            self.in_flight.stall.deadline = None;
        }
        if let Some(left) = &mut self.to_take {
            *left -= 1;
        }
        match self.plan.ack_mode {
            AckMode::OnConfirm => {
                let kept = &mut self.in_flight.kept;
                let is_for_queue = publish.exchange.is_empty() && !self.destination.speaks_amqp10();
                if delivery.redelivered {
                    kept.schedule.count_redelivery(body.len());
                }
                let waits = kept.unrouted.has_routes() && {
                    let route = Route::of(&publish, properties);
                    kept.unrouted.is_ahead_of(&publish, route, is_for_queue)
                };
                let too_large = self.destination.why_too_large(&publish, properties, body);
                kept.bytes += properties.len() + body.len();
                let content = Content {
                    properties: properties.to_vec(),
                    body: body.clone(),
                };
                kept.messages.insert(
                    delivery.tag,
                    (
                        BasicPublish {
                            mandatory: true,
                            ..publish
                        },
                        content,
                    ),
                );
                match too_large {
                    None if waits => self.hold_back(delivery.tag),
                    None => kept.unsent.push_back(delivery.tag),
                    Some(why) => self.set_aside(delivery.tag, why),
                }
            }
            AckMode::OnPublish => {
                let before = self.published.map_or(0, |(_, count)| count);
                self.published = Some((delivery.tag, before + 1));
            }
            AckMode::NoAck => self.watch.moved(1),
        }
        Ok(())
    }

    /// Publishes the kept messages that are due.
    pub(super) fn send_kept(&mut self) {
        let InFlight { messages, kept, .. } = &mut self.in_flight;
        if messages.is_empty()
            && let Some(tag) = kept.next_alone.take()
            && let Ok(at) = kept.unsent.binary_search(&tag)
            && let Some((publish, content)) = kept.messages.get(&tag)
        {
            kept.unsent.remove(at);
            kept.is_alone = true;
            self.destination
                .publish(publish.clone(), &content.properties, &content.body);
            messages.push_back((tag, State::Waits));
        }
        if self.pause.is_some() {
            return;
        }
        let window = kept.window(messages.len());
        while messages.len() < window
            && let Some(&tag) = kept.unsent.front()
            && let Some((publish, content)) = kept.messages.get(&tag)
        {
            let is_alone = kept.suspects > 0 || content.body.len() > kept.proven_bytes;
            if (is_alone || kept.is_alone) && !messages.is_empty() {
                let may_pass = kept.is_refused && kept.suspects == 0 && window == usize::MAX;
                kept.next_alone = (is_alone && may_pass).then_some(tag).or(kept.next_alone);
                return;
            }
            (kept.is_alone, kept.suspects) = (is_alone, kept.suspects.saturating_sub(1));
            kept.unsent.pop_front();
            self.destination
                .publish(publish.clone(), &content.properties, &content.body);
            messages.push_back((tag, State::Waits));
        }
    }
}
