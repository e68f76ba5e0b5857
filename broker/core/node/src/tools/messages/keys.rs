//! Lists a queue's message keys. The queue's leader has the keys, and each node knows its own
//! clients that hold them.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::NodeId;
use leveret_topology::QueueInfo;
use serde_json::{Value, json};

use super::read::{ITEMS_MAX, Query};
use super::{KeyHolders, Messages, Result};
use crate::queues::reports::message_keys::{Holder, KeyListing, KeyRow};
use crate::queues::search::unavailable;

impl Messages {
    /// Pairs those of `holders` that are clients of this node with their descriptions.
    pub(super) fn holders_here(
        &self,
        queue: &QueueInfo,
        holders: &BTreeSet<Holder>,
    ) -> Vec<(Holder, Value)> {
        let group = self.queues.replicated_group(queue.group);
        let node = group.map(|it| it.cluster.groups.id());
        let slots = BTreeSet::from_iter(holders.iter().filter(|it| it.0 == node).map(|it| it.1));
        if slots.is_empty() {
            return Vec::new();
        }
        let connections = self.base.connections();
        // Only its deliveries reveal the channel of a `basic.get` or of a cancelled consumer.
        let query = connections.unacked.ask_for_slots(queue.id, slots.clone());
        let reports = connections.channels_of_readers(queue.id);
        let (_, deliveries) = query.finish();
        let mut found = BTreeMap::new();
        for (connection, channels) in &reports {
            let mut add = |slot: u64, channel: u16, tag: Option<&[u8]>| {
                let holder = json!({
                    "node": self.base.name(), "connection": connection.name,
                    "client": connection.client_name, "user": connection.user,
                    "channel": channel, "consumer_tag": tag.map(String::from_utf8_lossy),
                });
                found.insert((node, slot), holder);
            };
            for it in deliveries
                .iter()
                .filter(|it| it.connection == connection.id)
            {
                add(it.slot.key(), it.channel, None);
            }
            for channel in channels {
                for it in &channel.consumers {
                    if it.queue.id == queue.id && slots.contains(&it.slot.key()) {
                        add(it.slot.key(), channel.number, Some(&it.tag));
                    }
                }
            }
        }
        Vec::from_iter(found)
    }

    fn describe_holders(&self, queue: &QueueInfo, listing: &KeyListing) -> BTreeMap<Holder, Value> {
        let rows = listing.largest.iter().chain(&listing.blocked);
        let holders = BTreeSet::from_iter(rows.flat_map(|it| &it.holders).copied());
        if holders.is_empty() {
            return BTreeMap::new();
        }
        BTreeMap::from_iter(self.ask_all(&KeyHolders(queue.id, holders)).concat())
    }

    pub(super) fn list_keys(&self, queue: &QueueInfo, query: &Query) -> Result {
        let limit = query.limit_or(20).min(ITEMS_MAX) as usize;
        let rules = self.base.topology().dispatch(queue);
        let listing = match rules.message_key {
            Some(_) => self.reports.key_listing(queue, limit),
            None => Some(KeyListing::default()),
        };
        let listing =
            listing.ok_or_else(|| unavailable("the queue has no leader at the moment"))?;
        let wall_ms = self.base.queue_time.steady_to_wall(self.base.now_ms());
        let described = self.describe_holders(queue, &listing);
        // A node that does not answer still holds its keys.
        let only_node = |id: Option<NodeId>| {
            Some(json!({"node": self.base.topology().node(id?)?.name.to_string()}))
        };
        let holder = |it: &Holder| described.get(it).cloned().or_else(|| only_node(it.0));
        let show = |row: &KeyRow| {
            let mut shown = json!(row);
            shown["holders"] = row.holders.iter().filter_map(holder).collect();
            shown["held_since"] = json!(row.held_ms.map(|ms| wall_ms.saturating_sub(ms)));
            shown
        };
        let mut answer = json!(listing.totals);
        answer["message_key"] = json!(rules.message_key.map(|it| it.to_string()));
        answer["key_concurrency"] = json!(rules.key_concurrency);
        answer["largest"] = listing.largest.iter().map(show).collect();
        answer["blocked"] = listing.blocked.iter().map(show).collect();
        Ok(answer)
    }
}
