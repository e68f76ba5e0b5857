//! Routes one message. It follows exchange-to-exchange bindings and alternate exchanges, and visits
//! each exchange once.
//!
//! A [`Routing`] can pause, and the topology can change before it continues. Between slices it
//! therefore keeps names and ids, and no slots. It finds every binding that exists at its end: those
//! that were added during a pause get a last pass, which does not pause.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::{Cursor, Matcher, Message, Publication, Target};
use crate::access::Actor;
use crate::budget::{Budget, Interruption};
use crate::dedup::{DedupRule, RouteGraph, Vertex};
use crate::model::{Name, QueueInfo, Resource};
use crate::refusal::Refusal;
use crate::registry::Registry;
use crate::state::{ById, ExchangeEntry, Topology, VHost};

pub(crate) type Queues = Registry<Arc<QueueInfo>>;
pub(crate) type Exchanges = Registry<ExchangeEntry>;

/// The length up to which a linear search is faster than a hash map.
const LINEAR_SEARCH_MAX: usize = 16;
/// The steps of visiting an exchange, without those of its table.
const EXCHANGE_STEPS: usize = 8;

/// The visited exchanges, followed by the pending ones. They are numbered from 0. It does not
/// allocate for a message that passes through only one exchange.
struct Itinerary<'a> {
    first: &'a str,
    others: Vec<Name>,
    numbers: FxHashMap<Name, usize>,
}

impl Itinerary<'_> {
    fn get(&self, number: usize) -> Option<&str> {
        match number.checked_sub(1) {
            None => Some(self.first),
            Some(at) => self.others.get(at).map(Name::as_str),
        }
    }

    /// Adds an exchange unless it is known, and returns its number.
    fn add(&mut self, name: &Name) -> usize {
        if name.as_str() == self.first {
            return 0;
        }
        let next = self.others.len() + 1;
        let number = if self.others.len() < LINEAR_SEARCH_MAX {
            let known = self.others.iter().position(|other| other == name);
            known.map_or(next, |at| at + 1)
        } else {
            if self.numbers.is_empty() {
                self.numbers.extend(self.others.iter().cloned().zip(1..));
            }
            *self.numbers.entry(name.clone()).or_insert(next)
        };
        if number == next {
            self.others.push(name.clone());
        }
        number
    }
}

/// The routing of one message, from its first slice to its result.
pub struct Routing<'a> {
    /// The target queues, sorted by id and without duplicates once the routing has finished.
    pub queues: Vec<Arc<QueueInfo>>,
    /// The checks for duplicates on the route, in the order of their queues' ids.
    pub rules: Vec<DedupRule>,
    /// The route depends only on the routing keys, and so may be cached.
    pub is_stable: bool,
    /// The first refusal of `sender` that has kept the message out of a topic exchange.
    pub refusal: Option<Refusal>,
    /// The publisher. Its topic permissions apply to the exchanges behind the first.
    pub sender: Option<Actor<'a>>,
    /// The user whose queue dead-letters the message. Its topic permissions apply to every
    /// exchange.
    pub author: Option<&'a str>,
    /// The work of permission checks that the budget has not been charged for yet.
    check_steps: usize,
    vhost: &'a str,
    message: Message<'a>,
    itinerary: Itinerary<'a>,
    /// The number of the exchange that is being visited.
    current: usize,
    cursor: Cursor,
    /// The current exchange has had a target.
    has_matched: bool,
    /// The length of `queues` when its duplicates were last removed.
    distinct_queues: usize,
    /// The topology's version in the first slice.
    version: Option<u64>,
    /// The visited exchanges have been searched for all bindings up to this index of creation.
    /// `u64::MAX` once the walk has ended.
    newest_binding: u64,
    /// Present if the virtual host has a deduplicating exchange.
    graph: Option<RouteGraph>,
}

impl<'a> Routing<'a> {
    /// Prepares the routing of a message that is published to `exchange`.
    #[inline]
    pub fn new(vhost: &'a str, exchange: &'a str, message: Publication<'a>) -> Routing<'a> {
        Routing {
            queues: Vec::new(),
            rules: Vec::new(),
            is_stable: true,
            refusal: None,
            sender: None,
            author: None,
            check_steps: 0,
            vhost,
            message: Message::new(message),
            itinerary: Itinerary {
                first: exchange,
                others: Vec::new(),
                numbers: FxHashMap::default(),
            },
            current: 0,
            cursor: Cursor::default(),
            has_matched: false,
            distinct_queues: 0,
            version: None,
            newest_binding: 0,
            graph: None,
        }
    }

    /// Routes until the budget's slice is over. An exchange that does not exist has no targets.
    ///
    /// # Errors
    /// The routing has paused, or is over budget. `queues` then has the targets so far.
    pub fn resume(&mut self, topology: &Topology, budget: &mut Budget) -> Result<(), Interruption> {
        let Some(vhost) = topology.vhosts.get(self.vhost) else {
            self.queues.clear();
            return Ok(());
        };
        if self.version.is_none() {
            self.version = Some(topology.version());
            self.newest_binding = vhost.newest_binding;
            self.graph = vhost.has_dedup_exchanges().then(RouteGraph::default);
        }
        let result = self.walk_to_end(topology, vhost, budget);
        if result != Err(Interruption::Paused) || self.queues.len() > 2 * self.distinct_queues {
            self.remove_duplicates();
        }
        result?;
        if let Some(graph) = &mut self.graph {
            let name_of = |number| self.itinerary.get(number);
            graph.add_rules(vhost, name_of, budget, &mut self.rules)?;
        }
        if self.version != Some(topology.version()) {
            self.is_stable = false;
            let current = |queue: &Arc<QueueInfo>| topology.queue_by_id(queue.id).cloned();
            self.queues = self.queues.iter().filter_map(current).collect();
        }
        vhost.finish_rules(&self.queues, &mut self.rules);
        Ok(())
    }

    fn remove_duplicates(&mut self) {
        if self.queues.len() > 1 {
            self.queues.sort_unstable_by_key(|queue| queue.id);
            self.queues.dedup_by_key(|queue| queue.id);
        }
        self.distinct_queues = self.queues.len();
    }

    fn walk_to_end(
        &mut self,
        topology: &Topology,
        vhost: &VHost,
        budget: &mut Budget,
    ) -> Result<(), Interruption> {
        self.walk(topology, vhost, budget)?;
        if vhost.newest_binding > self.newest_binding {
            budget.begin_unit(1)?;
            let mut unit = Budget::of_unit(budget.unit_steps_left());
            let visited = self.visit_new_bindings(topology, vhost, &mut unit);
            budget.spend(unit.used())?;
            visited?;
            // They may lead to further exchanges.
            self.walk(topology, vhost, budget)?;
        }
        self.newest_binding = u64::MAX;
        Ok(())
    }

    /// Follows the bindings that the visited exchanges have got during a pause. One of them may have
    /// replaced a binding that the walk had not reached yet.
    #[cold]
    fn visit_new_bindings(
        &mut self,
        topology: &Topology,
        vhost: &VHost,
        budget: &mut Budget,
    ) -> Result<(), Interruption> {
        let known = std::mem::replace(&mut self.newest_binding, vhost.newest_binding);
        let visited = self.current;
        for number in 0..visited {
            budget.spend(1)?;
            let name = self.itinerary.get(number);
            let exchange = name.and_then(|name| vhost.exchanges.get(name));
            let Some(exchange) = exchange.filter(|exchange| {
                exchange.newest_binding > known && !exchange.matcher.chooses_one()
            }) else {
                continue;
            };
            budget.spend(exchange.bindings.len())?;
            let mut table = Matcher::new(&exchange.info);
            for ById(binding) in &exchange.bindings {
                if binding.created > known
                    && let Some(target) = vhost.target(&binding.id.destination)
                {
                    table.add(binding, target);
                }
            }
            self.current = number;
            // The first visit has decided on the alternate exchange.
            self.has_matched = true;
            self.visit(topology, vhost, exchange, &table, budget)?;
            self.cursor = Cursor::default();
        }
        self.current = visited;
        self.has_matched = false;
        Ok(())
    }

    fn walk(
        &mut self,
        topology: &Topology,
        vhost: &VHost,
        budget: &mut Budget,
    ) -> Result<(), Interruption> {
        while let Some(name) = self.itinerary.get(self.current) {
            budget.spend(std::mem::take(&mut self.check_steps))?;
            budget.begin_unit(EXCHANGE_STEPS)?;
            if name.is_empty() && self.current == 0 {
                self.route_by_name(vhost, budget)?;
            } else if let Some(exchange) = vhost.exchanges.get(name) {
                if let Some(author) = self.author.filter(|_| self.current == 0) {
                    let author = Actor::named(author, None);
                    let keys = self.message.publication.routing_keys;
                    let steps = &mut self.check_steps;
                    if (topology.check_forwarding(vhost, &author, &exchange.info, keys, steps))
                        .is_err()
                    {
                        return Ok(());
                    }
                }
                self.visit(topology, vhost, exchange, &exchange.matcher, budget)?;
            }
            self.current += 1;
            self.cursor = Cursor::default();
            self.has_matched = false;
        }
        Ok(())
    }

    /// The default exchange: every queue is bound by its name (AMQP 0-9-1 section 3.1.3.1).
    fn route_by_name(&mut self, vhost: &VHost, budget: &mut Budget) -> Result<(), Interruption> {
        let keys = self.message.publication.routing_keys;
        self.cursor.for_each(keys, budget, |key, budget| {
            budget.scan(key.len())?;
            let name = std::str::from_utf8(key).ok();
            let name = name.filter(|name| !crate::delay::belongs_to_exchange(name));
            let queue = name.and_then(|name| vhost.queues.get(name));
            self.queues.extend(queue.cloned());
            Ok(())
        })
    }

    /// The sender's refusal on the route that a delayed message would take from `exchange` now. A
    /// message that falls due has no sender.
    fn refusal_when_due(
        &mut self,
        topology: &Topology,
        exchange: &str,
    ) -> Result<Option<Refusal>, Interruption> {
        let mut due = Routing::new(self.vhost, exchange, self.message.publication);
        due.sender = self.sender;
        due.message.end_delay();
        let mut budget = Budget::default();
        while let Err(interruption) = due.resume(topology, &mut budget) {
            if interruption == Interruption::OverBudget {
                return Err(interruption);
            }
            budget.next_slice();
        }
        self.check_steps += budget.used();
        Ok(due.refusal)
    }

    fn visit(
        &mut self,
        topology: &Topology,
        vhost: &VHost,
        exchange: &ExchangeEntry,
        table: &Matcher,
        budget: &mut Budget,
    ) -> Result<(), Interruption> {
        let is_other = |user: &&str| self.sender.is_none_or(|sender| sender.user != *user);
        let declarer = exchange.info.declared_by.as_deref().filter(is_other);
        let declarer = declarer.map(|user| Actor::named(user, None));
        let may_be_limited = !vhost.topic_permissions.is_empty()
            || self.sender.is_some_and(|sender| sender.external.is_some());
        if may_be_limited
            && self.sender.is_some()
            && exchange.delay_queue.is_some()
            && self.message.is_delayed()
            && let Some(refusal) = self.refusal_when_due(topology, &exchange.info.name)?
        {
            self.is_stable = false;
            self.refusal.get_or_insert(refusal);
            return Ok(());
        }
        let author = self.author.map(|user| Actor::named(user, None));
        // A table reports a target once for each key and binding.
        let mut verdicts = FxHashMap::default();
        let mut found = |target| {
            if may_be_limited && let Target::Exchange(slot) = target {
                let is_allowed = *verdicts.entry(slot).or_insert_with(|| {
                    let next = &vhost.exchanges[slot].info;
                    let keys = self.message.publication.routing_keys;
                    let mut refusal_of = |actor: Actor<'_>| {
                        let steps = &mut self.check_steps;
                        (topology.check_forwarding(vhost, &actor, next, keys, steps)).err()
                    };
                    if let Some(refusal) = self.sender.and_then(&mut refusal_of) {
                        self.refusal.get_or_insert(refusal);
                        return false;
                    }
                    if author.and_then(&mut refusal_of).is_some() {
                        return false;
                    }
                    declarer.and_then(refusal_of).is_none()
                        || vhost.forwards_all_keys(&exchange.info, next, &mut self.check_steps)
                });
                if !is_allowed {
                    return;
                }
            }
            let vertex = match target {
                Target::Queue(slot) => {
                    let queue = &vhost.queues[slot];
                    self.queues.push(Arc::clone(queue));
                    Vertex::Queue(queue.id)
                }
                Target::Exchange(slot) => {
                    Vertex::Exchange(self.itinerary.add(&vhost.exchanges[slot].info.name))
                }
            };
            if let Some(graph) = &mut self.graph {
                graph.add_edge(self.current, vertex);
            }
        };
        let own_queue = |name: &Name| vhost.queues.slot(name).map(Target::Queue);
        self.is_stable &= exchange.matcher.goes_by_key();
        if let Some(name) = &exchange.history_queue {
            self.is_stable = false;
            if self.message.is_kept_in_history() {
                own_queue(name).into_iter().for_each(&mut found);
            }
        }
        if let Some(name) = &exchange.delay_queue {
            self.is_stable = false;
            if self.message.is_delayed() {
                own_queue(name).into_iter().for_each(&mut found);
                return Ok(());
            }
        }
        let matched = |target| {
            self.has_matched = true;
            found(target);
        };
        table.route(&self.message, &mut self.cursor, budget, matched)?;
        if !self.has_matched
            && let Some(name) = &exchange.info.alternate_exchange
        {
            // A missing alternate exchange is ignored.
            let alternate = vhost.exchanges.slot(name).map(Target::Exchange);
            alternate.into_iter().for_each(found);
        }
        Ok(())
    }
}

impl Topology {
    /// Routes a message. Replaces the contents of `out` with the target queues, sorted by id and
    /// without duplicates. The caller handles direct reply-to (`amq.rabbitmq.reply-to.*`).
    ///
    /// Returns whether the route depends only on the routing keys. It may then be cached until
    /// [`Topology::version`] changes.
    ///
    /// # Errors
    /// 404 NOT_FOUND if the exchange does not exist, and 406 PRECONDITION_FAILED if routing the
    /// message takes too much work.
    pub fn route(
        &self,
        vhost: &str,
        exchange: &str,
        message: &Publication<'_>,
        out: &mut Vec<Arc<QueueInfo>>,
    ) -> Result<bool, Refusal> {
        out.clear();
        if self.exchange(vhost, exchange).is_none() {
            return Err(Refusal::not_found(Resource::exchange(vhost, exchange)));
        }
        let mut routing = Routing::new(vhost, exchange, *message);
        let mut budget = Budget::default();
        routing.queues = std::mem::take(out);
        loop {
            match routing.resume(self, &mut budget) {
                Ok(()) => break,
                Err(Interruption::Paused) => budget.next_slice(),
                Err(Interruption::OverBudget) => return Err(Budget::refusal(vhost, exchange)),
            }
        }
        *out = routing.queues;
        Ok(routing.is_stable)
    }
}
