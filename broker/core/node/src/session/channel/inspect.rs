//! A channel's part in the message tools: listing its unacked deliveries, and peeking over AMQP.

use std::sync::Arc;

use leveret_amqp_codec::PropertiesRef;
use leveret_queue::{EntryBuilder, GetResult, NewMessage, Seq};
use leveret_topology::{OwnerId, QueueInfo, Refusal};

use super::SessionChannel;
use crate::clients::connections::unacked::{UnackedDelivery, UnackedQuery};
use crate::clients::pending_reply::{Answer, Question};
use crate::queues::search::{Filter, Finder, Scan};
use crate::session::login::permissions::queue_to_consume;
use crate::session::{ClientSession, Encoder, Fault, Outgoing, Recipient};

/// A `basic.get` of this prefix and a queue's name returns that queue's next message, and leaves it.
pub(super) const PEEK_PREFIX: &str = "amq.peek.";

/// The first waiting message from the number `from` on.
fn first_from(finder: &Finder, queue: &QueueInfo, from: Seq) -> Result<Option<GetResult>, Refusal> {
    let mut scan = Scan::new(Filter::default(), u32::MAX);
    (scan.seqs.start, scan.limit) = (from, 1);
    while !scan.is_finished() {
        let page = finder.next_page(queue, &mut scan)?;
        let Some(found) = page.found.first() else {
            continue;
        };
        let message = EntryBuilder::single(&NewMessage {
            exchange: &found.content.exchange,
            routing_key: &found.content.routing_key,
            properties: &found.content.properties,
            body: &[&found.content.body],
            persistent: false,
            expiration_ms: None,
            priority: 0,
            time_ms: 0,
        });
        return Ok(message.map(|message| GetResult {
            message,
            seq: found.seq,
            number: 0,
            redelivered: found.redelivered,
            delivery_count: None,
            remaining: page.total,
        }));
    }
    Ok(None)
}

impl SessionChannel {
    pub(in crate::session) fn report_unacked(&self, connection: OwnerId, query: &UnackedQuery) {
        let open = self.tags.iter().map(|(_, unacked)| unacked);
        let all = self.tx.iter().flat_map(|tx| tx.unacked()).chain(open);
        let of_queue = all.filter(|unacked| unacked.queue == query.queue);
        query.add(of_queue.map(|unacked| UnackedDelivery {
            connection,
            channel: self.number,
            slot: unacked.slot,
            number: unacked.number,
            at_s: unacked.at_s,
        }));
    }

    /// Sends the message after the one that the channel has last peeked at. Returns `false` if there
    /// is none.
    pub(super) fn peek(
        &mut self,
        client: &mut ClientSession,
        name: &str,
        out: &mut dyn Encoder,
    ) -> Result<bool, Fault> {
        let queue = client.authorized(|client| queue_to_consume(client, &name.into()))?;
        let id = queue.id;
        let from = if self.peeked.0 == id {
            self.peeked.1
        } else {
            0
        };
        let answer = client.ask(Question::Get, |parts, reply| {
            let (finder, reply) = (Arc::clone(&parts.finder), Arc::clone(reply));
            leveret_host::spawn_blocking(move || {
                let got = first_from(&finder, &queue, from);
                reply.answer(got.map_or_else(|it| Answer::Unavailable(it.text), Answer::Got));
            });
            None
        })?;
        let Answer::Got(Some(got)) = answer else {
            return Ok(false);
        };
        self.peeked = (id, got.seq + 1);
        let (exchange, routing_key, properties, body) = got.message.content();
        let plain = PropertiesRef::new(properties).without_original();
        out.deliver(&Outgoing {
            seq: got.seq,
            channel: self.number,
            recipient: Recipient::Get(got.remaining),
            delivery_tag: self.tags.skip(),
            redelivered: got.redelivered,
            is_leased: false,
            content: (
                exchange,
                routing_key,
                plain.as_deref().unwrap_or(properties),
                body,
            ),
            message: &got.message,
        });
        Ok(true)
    }
}
