//! Finds the deduplication rules on a message's route.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::rules::exchange_rule;
use super::{DedupRule, exchange_id};
use crate::model::QueueInfo;
use crate::refusal::Refusal;
use crate::registry::Slot;
use crate::routing::{Publication, Target, walk_edges};
use crate::state::{Topology, VHost};

/// The queues and exchanges that `edges` lead to from `start`, without leaving an exchange for
/// which `stops` returns `true`. `edges` must be sorted.
fn reached(
    edges: &[(Slot, Target)],
    start: Slot,
    stops: impl Fn(Slot) -> bool,
) -> BTreeSet<Target> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![start]);
    while let Some(exchange) = pending.pop() {
        let first = edges.partition_point(|(from, _)| *from < exchange);
        let own = edges[first..].iter().take_while(|edge| edge.0 == exchange);
        for (_, target) in own.filter(|_| !stops(exchange)) {
            if let (true, Target::Exchange(next)) = (found.insert(*target), target) {
                pending.push(*next);
            }
        }
    }
    found
}

impl Topology {
    /// Like [`Topology::route`], and also fills `rules` with the checks for duplicates on that
    /// route, in the order of their queues' ids.
    ///
    /// # Errors
    /// As [`Topology::route`].
    pub fn route_with_rules(
        &self,
        vhost: &str,
        exchange: &str,
        message: &Publication<'_>,
        out: &mut Vec<Arc<QueueInfo>>,
        rules: &mut Vec<DedupRule>,
    ) -> Result<bool, Refusal> {
        rules.clear();
        let Some(found) = self.vhosts.get(vhost).filter(|vhost| vhost.deduplicates()) else {
            return self.route(vhost, exchange, message, out);
        };
        let may_meet_one = !exchange.is_empty() && !found.dedup.exchanges.is_empty();
        let is_stable = match found.exchanges.slot(exchange).filter(|_| may_meet_one) {
            Some(start) => found.walk_with_rules(start, message, out, rules),
            None => self.route(vhost, exchange, message, out)?,
        };
        for queue in out.iter() {
            found.add_queue_rules(queue, rules);
        }
        rules.sort_unstable();
        Ok(is_stable)
    }
}

impl VHost {
    fn add_queue_rules(&self, queue: &QueueInfo, rules: &mut Vec<DedupRule>) {
        if let Some(rule) = self.dedup.queues.get(&queue.id) {
            rule.add_to(queue, rules);
        }
    }

    /// The rules for a message that was published to `exchange` and is in `queue`, as far as they
    /// are known without its route. Exchanges that were bound to the first are left out.
    pub fn dedup_rules(&self, exchange: &str, queue: &QueueInfo) -> Vec<DedupRule> {
        let rule = self.exchanges.slot(exchange);
        let rule = rule.and_then(|slot| self.exchange_rule(slot));
        let mut rules = Vec::from_iter(rule.map(|rule| rule(queue.id)));
        self.add_queue_rules(queue, &mut rules);
        rules
    }

    fn exchange_rule(&self, slot: Slot) -> Option<impl Fn(crate::QueueId) -> DedupRule> {
        let info = &self.exchanges[slot].info;
        let (id, policies) = (exchange_id(info)?, self.dedup_policy(info.policy.as_ref()));
        Some(exchange_rule(info, id, policies))
    }

    /// Routes a message. A queue that it reaches only through deduplicating exchanges gets the rule
    /// of each of them.
    fn walk_with_rules(
        &self,
        start: Slot,
        message: &Publication<'_>,
        out: &mut Vec<Arc<QueueInfo>>,
        rules: &mut Vec<DedupRule>,
    ) -> bool {
        let deduplicates = |slot: Slot| exchange_id(&self.exchanges[slot].info).is_some();
        let (exchanges, queues, mut meets_one) = (&self.exchanges, &self.queues, false);
        out.clear();
        let is_stable = walk_edges(exchanges, queues, start, message, out, |from, _| {
            meets_one |= deduplicates(from);
        });
        if !meets_one {
            return is_stable;
        }
        // A random exchange may choose differently now, so the queues come from this walk too.
        let mut edges = Vec::new();
        out.clear();
        let is_stable = walk_edges(exchanges, queues, start, message, out, |from, to| {
            edges.push((from, to));
        });
        edges.sort_unstable();
        let unchecked = reached(&edges, start, deduplicates);
        for own in edges.chunk_by(|a, b| a.0 == b.0) {
            let Some(rule) = self.exchange_rule(own[0].0) else {
                continue;
            };
            for target in reached(&edges, own[0].0, |_| false).difference(&unchecked) {
                if let Target::Queue(slot) = target {
                    rules.push(rule(queues[*slot].id));
                }
            }
        }
        is_stable
    }
}
