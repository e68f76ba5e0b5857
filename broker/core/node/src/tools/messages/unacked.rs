//! Lists unacknowledged messages. Each node knows the deliveries to its own clients, and the queue's
//! leader has the messages.

use std::collections::BTreeMap;

use leveret_topology::QueueInfo;
use serde_json::{Value, json};

use super::read::{ITEMS_MAX, Query, REPLY_BYTES};
use super::{Messages, Result, Unacked, show};
use crate::clients::connections::unacked::UnackedDelivery;
use crate::queues::search::{Filter, Mode, Scan};

impl Messages {
    /// The number of this node's unacknowledged deliveries from a queue, and the `limit` oldest.
    pub(super) fn unacked_here(&self, queue: &QueueInfo, limit: usize) -> Value {
        let query = self.base.connections().unacked.ask(queue.id, limit);
        let reports = self
            .base
            .connections()
            .channels_where(|it| it.vhost == queue.vhost);
        let (total, oldest) = query.finish();
        let describe = |delivery: &UnackedDelivery| {
            let UnackedDelivery { slot, number, .. } = *delivery;
            let seq = match self.queues.session(queue.group) {
                Some(session) => session.unacked_seq(slot, number)?,
                None => self
                    .queues
                    .group(queue.group)?
                    .with_machine(|it| it.unacked_seq(queue.id, slot, number))?,
            };
            let (connection, channels) = reports
                .iter()
                .find(|(it, _)| it.id == delivery.connection)?;
            let mut consumers = channels.iter().flat_map(|channel| &channel.consumers);
            let consumer = consumers.find(|it| it.queue.id == queue.id && it.slot == slot);
            let unacked_s = self.base.uptime_s().saturating_sub(delivery.at_s);
            Some(json!({
                "id": seq, "unacked_ms": u64::from(unacked_s) * 1000, "node": self.base.name(),
                "connection": connection.name, "client": connection.client_name,
                "user": connection.user, "channel": delivery.channel,
                "consumer_tag": consumer.map(|it| String::from_utf8_lossy(&it.tag)),
            }))
        };
        json!({"total": total, "deliveries": Vec::from_iter(oldest.iter().filter_map(describe))})
    }

    pub(super) fn list_unacked(&self, queue: &QueueInfo, query: &Query) -> Result {
        let limit = query.limit_or(100).min(ITEMS_MAX) as usize;
        let answers = Vec::from_iter(self.ask_all(&Unacked(queue.id, limit)).values());
        let total: u64 = answers.iter().filter_map(|it| it["total"].as_u64()).sum();
        let mut deliveries: Vec<&Value> = answers
            .iter()
            .filter_map(|it| it["deliveries"].as_array())
            .flatten()
            .collect();
        deliveries.sort_by_key(|it| {
            (
                std::cmp::Reverse(it["unacked_ms"].as_u64()),
                it["id"].as_u64(),
            )
        });
        deliveries.truncate(limit);
        // The messages share the size of one reply.
        let truncate = query
            .truncate()
            .min((REPLY_BYTES / deliveries.len().max(1)) as u32);
        let filter = Filter::of_ids(deliveries.iter().filter_map(|it| it["id"].as_u64()));
        let mut scan = Scan {
            mode: Mode::AnyState,
            ..Scan::new(filter, truncate.max(show::PARSED_BYTES_MAX))
        };
        let (mut shown, mut property_bytes) = (BTreeMap::new(), 0);
        while !scan.is_finished() && property_bytes < REPLY_BYTES {
            for found in self.finder.next_page(queue, &mut scan)?.found {
                property_bytes += found.content.properties.len();
                shown.insert(found.seq, show::message(queue, &found, truncate));
            }
        }
        let join = |delivery: &Value| {
            let mut fields = delivery.as_object()?.clone();
            fields.extend(shown.get(&delivery["id"].as_u64()?)?.as_object()?.clone());
            fields.insert("state".to_owned(), "unacked".into());
            Some(fields)
        };
        Ok(
            json!({"total": total, "messages": Vec::from_iter(deliveries.into_iter().filter_map(join))}),
        )
    }
}
