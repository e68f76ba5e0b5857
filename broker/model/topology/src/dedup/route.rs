//! Finds the deduplication rules on a message's route.

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_bytes::QueueId;

use super::rules::exchange_rule;
use super::{DedupRule, exchange_id};
use crate::budget::{Budget, Interruption};
use crate::model::QueueInfo;
use crate::state::VHost;

/// The steps of following one edge.
const EDGE_STEPS: usize = 8;

/// A queue, or an exchange by its number on the route. The first exchange has the number 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Vertex {
    Queue(QueueId),
    Exchange(usize),
}

/// Records where each exchange has sent a message.
#[derive(Default)]
pub(crate) struct RouteGraph {
    edges: Vec<(usize, Vertex)>,
    /// The length of `edges` when it was last sorted and had no duplicates.
    distinct_edges: usize,
    /// The vertices that the message reaches without passing a deduplicating exchange.
    unchecked: Option<BTreeSet<Vertex>>,
    /// The exchanges below this number have added their rules.
    next_exchange: usize,
}

impl RouteGraph {
    pub fn add_edge(&mut self, from: usize, to: Vertex) {
        self.edges.push((from, to));
        if self.edges.len() > 2 * self.distinct_edges.max(1024) {
            self.sort();
        }
    }

    fn sort(&mut self) {
        if self.edges.len() > self.distinct_edges {
            self.edges.sort_unstable();
            self.edges.dedup();
            self.distinct_edges = self.edges.len();
        }
    }

    /// The vertices that the sorted edges lead to from `start`, without leaving an exchange for
    /// which `stops` returns `true`.
    fn reached(
        &self,
        start: usize,
        stops: impl Fn(usize) -> bool,
        budget: &mut Budget,
    ) -> Result<BTreeSet<Vertex>, Interruption> {
        let mut found = BTreeSet::new();
        let mut pending = vec![start];
        while let Some(exchange) = pending.pop() {
            if stops(exchange) {
                continue;
            }
            let first = self.edges.partition_point(|(from, _)| *from < exchange);
            let own = self.edges[first..].iter();
            for (_, vertex) in own.take_while(|(from, _)| *from == exchange) {
                budget.spend(EDGE_STEPS)?;
                if let (true, Vertex::Exchange(next)) = (found.insert(*vertex), vertex) {
                    pending.push(*next);
                }
            }
        }
        Ok(found)
    }

    /// Gives a queue that the message reaches only through deduplicating exchanges the rule of each
    /// of them. A call after a pause continues with the next exchange.
    pub fn add_rules<'a>(
        &mut self,
        vhost: &VHost,
        name_of: impl Fn(usize) -> Option<&'a str>,
        budget: &mut Budget,
        rules: &mut Vec<DedupRule>,
    ) -> Result<(), Interruption> {
        let deduplicates = |number| {
            name_of(number)
                .and_then(|n| vhost.exchange_rule(n))
                .is_some()
        };
        while let Some(name) = name_of(self.next_exchange) {
            budget.begin_unit(EDGE_STEPS)?;
            if let Some(rule) = vhost.exchange_rule(name) {
                if self.unchecked.is_none() {
                    self.sort();
                    self.unchecked = Some(self.reached(0, deduplicates, budget)?);
                }
                let reached = self.reached(self.next_exchange, |_| false, budget)?;
                budget.spend(EDGE_STEPS * reached.len())?;
                let unchecked = self.unchecked.get_or_insert_default();
                for vertex in reached.difference(unchecked) {
                    if let Vertex::Queue(id) = vertex {
                        rules.push(rule(*id));
                    }
                }
            }
            self.next_exchange += 1;
        }
        Ok(())
    }
}

impl VHost {
    pub(crate) fn has_dedup_exchanges(&self) -> bool {
        !self.dedup.exchanges.is_empty()
    }

    /// Adds the queues' own rules to those of the exchanges, and sorts them.
    pub(crate) fn finish_rules(&self, queues: &[Arc<QueueInfo>], rules: &mut Vec<DedupRule>) {
        if self.deduplicates() {
            for queue in queues {
                self.add_queue_rules(queue, rules);
            }
        }
        rules.sort_unstable();
    }

    fn add_queue_rules(&self, queue: &QueueInfo, rules: &mut Vec<DedupRule>) {
        if let Some(rule) = self.dedup.queues.get(&queue.id) {
            rule.add_to(queue, rules);
        }
    }

    /// The rules for a message that was published to `exchange` and is in `queue`, as far as they
    /// are known without its route. Exchanges that were bound to the first are left out.
    pub fn dedup_rules(&self, exchange: &str, queue: &QueueInfo) -> Vec<DedupRule> {
        let rule = self.exchange_rule(exchange);
        let mut rules = Vec::from_iter(rule.map(|rule| rule(queue.id)));
        self.add_queue_rules(queue, &mut rules);
        rules
    }

    fn exchange_rule(&self, name: &str) -> Option<impl Fn(QueueId) -> DedupRule + use<>> {
        let info = &self.exchanges.get(name)?.info;
        let (id, policies) = (exchange_id(info)?, self.dedup_policy(info.policy.as_ref()));
        Some(exchange_rule(info, id, policies))
    }
}
