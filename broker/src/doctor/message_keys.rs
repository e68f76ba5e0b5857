//! The facts about message keys and delivery rates.

use leveret_doctor::facts::{FailingKey, MoreFacts};
use leveret_node::Node;

/// Keys are message content, so the facts have them only with `shows_keys`.
pub(super) fn gather(node: &Node, window_s: u64, shows_keys: bool, more: &mut MoreFacts) {
    let (topology, mut has_keys) = (node.topology(), false);
    for queue in topology.queues() {
        let rules = topology.dispatch(queue);
        has_keys |= rules.message_key.is_some();
        let rates = rules
            .delivery_rate
            .into_iter()
            .chain(rules.key_delivery_rate);
        more.delivery_rates
            .extend(rates.reduce(f64::min).map(|rate| (queue.id.0, rate)));
    }
    drop(topology);
    if !has_keys {
        return;
    }
    for (id, problems) in node.queue_reports().key_problems(window_s * 1000) {
        let totals = problems.totals;
        if totals.index_full {
            more.full_key_indexes
                .insert(id, (totals.keys, totals.messages_unindexed));
        }
        if let Some((count, row)) = problems.failing {
            let mut key = FailingKey::default();
            key.name = row.key.filter(|_| shows_keys);
            (key.ready, key.requeues) = (row.messages_ready, row.requeues.into());
            (key.held_s, key.count) = (row.held_ms.unwrap_or(0) / 1000, count);
            more.failing_keys.insert(id, key);
        }
    }
}
