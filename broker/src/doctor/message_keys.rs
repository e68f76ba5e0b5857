//! The facts about message keys and delivery rates.

use leveret_doctor::facts::{Facts, FailingKey};
use leveret_node::Node;

/// Keys are message content, so the facts have them only with `shows_keys`.
pub(super) fn gather(node: &Node, window_s: u64, shows_keys: bool, facts: &mut Facts) {
    let (topology, mut has_keys) = (node.topology(), false);
    for queue in topology.queues() {
        let rules = topology.dispatch(queue);
        has_keys |= rules.message_key.is_some();
        let rates = rules
            .delivery_rate
            .into_iter()
            .chain(rules.key_delivery_rate);
        facts
            .delivery_rates
            .extend(rates.reduce(f64::min).map(|rate| (queue.id, rate)));
    }
    drop(topology);
    if !has_keys {
        return;
    }
    for (id, problems) in node.queue_reports().key_problems(window_s * 1000) {
        let totals = problems.totals;
        if totals.index_full {
            facts
                .full_key_indexes
                .insert(id, (totals.keys, totals.messages_unindexed));
        }
        if let Some((count, row)) = problems.failing {
            let key = FailingKey {
                name: row.key.filter(|_| shows_keys),
                ready: row.messages_ready,
                requeues: row.requeues.into(),
                held_s: row.held_ms.unwrap_or(0) / 1000,
                count,
            };
            facts.failing_keys.insert(id, key);
        }
    }
}
