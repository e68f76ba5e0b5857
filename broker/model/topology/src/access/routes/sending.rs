//! Checks a sender's own routes, on each way that its message can take: at once, after a delay, or
//! as a dead letter.
//!
//! A waiting message has no sender, so its whole way is checked beforehand. An exchange whose choice
//! cannot be foreseen counts as choosing all its bindings.

use std::borrow::Cow;

use rustc_hash::FxHashSet;

use super::{Kind, Route};
use crate::access::{Actor, Permission};
use crate::budget::{Budget, Interruption};
use crate::model::{Destination, ExchangeType, Key, Resource};
use crate::refusal::Refusal;
use crate::routing::{Cursor, Matcher, Message, NoAttributes, Publication, Target};
use crate::state::{ExchangeEntry, Topology, VHost};

/// The steps of following one route.
const STEPS: usize = 16;

/// The routing keys of a message that is being routed.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Keys<'a> {
    Unknown,
    /// Those that it was published with.
    Original,
    /// The `x-dead-letter-routing-key` of a queue that it has left.
    Fixed(&'a Key),
}

/// The last dead-letter route that a message has taken.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Death {
    None,
    OnOwnRoute,
    OnOtherRoute,
}

/// A message at a queue or an exchange.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Visit<'a> {
    at: Destination,
    keys: Keys<'a>,
    death: Death,
}

struct Search<'a> {
    topology: &'a Topology,
    vhost: &'a VHost,
    actor: &'a Actor<'a>,
    original_keys: &'a [&'a [u8]],
    /// The message as it is published, if its headers are known.
    message: Option<&'a Message<'a>>,
    budget: &'a mut Budget,
    pending: Vec<Visit<'a>>,
    visited: FxHashSet<Visit<'a>>,
    /// The first refusal. The search goes on, so that an external backend learns of every undecided
    /// request in one run.
    refusal: Option<Refusal>,
    has_met_dead_letter_route: bool,
}

impl<'a> Search<'a> {
    /// Returns `None` if no route can be refused for the actor.
    fn new(
        topology: &'a Topology,
        vhost: &str,
        actor: &'a Actor<'a>,
        budget: &'a mut Budget,
    ) -> Option<Search<'a>> {
        let vhost = topology.vhost(vhost)?;
        vhost
            .may_refuse_routes(actor, Permission::Write)
            .then(|| Search {
                topology,
                vhost,
                actor,
                original_keys: &[],
                message: None,
                budget,
                pending: Vec::new(),
                visited: FxHashSet::default(),
                refusal: None,
                has_met_dead_letter_route: false,
            })
    }

    fn walk(&mut self, at: Destination, keys: Keys<'a>, death: Death) -> Result<(), Interruption> {
        let vhost = self.vhost;
        self.add(Visit { at, keys, death });
        while let Some(visit) = self.pending.pop() {
            match &visit.at {
                Destination::Queue(_) => self.visit_queue(&visit)?,
                Destination::Exchange(name) if name.is_empty() => self.visit_default(&visit)?,
                Destination::Exchange(name) => {
                    if let Some(exchange) = vhost.exchanges.get(name) {
                        self.visit_exchange(&visit, exchange)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Searches with a budget that does not pause.
    fn run(mut self, start: Resource<'_>, keys: Keys<'a>, death: Death) -> Result<(), Refusal> {
        self.walk(start.into(), keys, death)
            .map_err(|_| Budget::refusal(start.vhost, start.name))?;
        self.refusal.map_or(Ok(()), Err)
    }

    fn add(&mut self, visit: Visit<'a>) {
        if self.visited.insert(visit.clone()) {
            self.pending.push(visit);
        }
    }

    fn keys_of(&self, visit: &Visit<'a>) -> Cow<'a, [&'a [u8]]> {
        match visit.keys {
            Keys::Unknown => Cow::Borrowed(&[]),
            Keys::Original => Cow::Borrowed(self.original_keys),
            Keys::Fixed(key) => Cow::Owned(vec![key.as_bytes()]),
        }
    }

    /// Checks the step of a message on `route`, which `next` ends, and goes on from there.
    fn follow(&mut self, route: &Route<'_>, next: Visit<'a>) -> Result<(), Interruption> {
        let topology = self.topology;
        let vhost = self.vhost;
        let actor = self.actor;
        let is_own = route.is_by(actor);
        let mut steps = STEPS;
        let mut checked = Ok(());
        if is_own {
            checked = topology.check_destination(vhost, actor, route);
        }
        // The keys of a stored user's dead letter are checked when the letter leaves its queue. An
        // external backend cannot be asked at that time.
        let checks_keys = if next.death == Death::OnOwnRoute {
            actor.external.is_some()
        } else {
            is_own
        };
        if checks_keys
            && let Destination::Exchange(name) = &next.at
            && let Some(entry) = vhost.exchanges.get(name)
        {
            let keys = self.keys_of(&next);
            let allowed = topology.check_forwarding(vhost, actor, &entry.info, &keys, &mut steps);
            checked = checked.and(allowed.map_err(|refusal| {
                if is_own {
                    route.named_in(refusal)
                } else {
                    Refusal::access(format!("{}, behind its dead-letter route", refusal.text))
                }
            }));
        }
        self.refusal = self.refusal.take().or(checked.err());
        self.add(next);
        self.budget.spend(steps)
    }

    fn visit_queue(&mut self, visit: &Visit<'a>) -> Result<(), Interruption> {
        let Some(route) = Route::leaving(self.vhost, &visit.at) else {
            return Ok(());
        };
        self.has_met_dead_letter_route = true;
        let death = if route.is_by(self.actor) {
            Death::OnOwnRoute
        } else {
            Death::OnOtherRoute
        };
        let at = route.to.clone();
        let keys = route.key.map_or(visit.keys, Keys::Fixed);
        self.follow(&route, Visit { at, keys, death })
    }

    fn visit_default(&mut self, visit: &Visit<'a>) -> Result<(), Interruption> {
        for key in self.keys_of(visit).iter() {
            self.budget.scan(key.len())?;
            let queue = str::from_utf8(key).ok();
            if let Some(queue) = queue.and_then(|name| self.vhost.queues.get(name)) {
                let at = Destination::Queue(queue.name.clone());
                self.add(Visit { at, ..*visit });
            }
        }
        Ok(())
    }

    /// The targets that `matcher` chooses for the message, or `None` if they cannot be foreseen.
    fn targets(
        &mut self,
        visit: &Visit<'a>,
        exchange: &ExchangeEntry,
        matcher: &Matcher,
    ) -> Result<Option<Vec<Target>>, Interruption> {
        let keys = self.keys_of(visit);
        let with_keys = Message::new(Publication {
            routing_keys: &keys,
            attributes: &NoAttributes,
        });
        let mut targets = Vec::new();
        let found = |target| targets.push(target);
        let mut cursor = Cursor::default();
        // A death adds headers.
        let published = self.message.filter(|_| visit.death == Death::None);
        let goes_by_headers =
            exchange.info.kind == ExchangeType::Headers || matches!(matcher, Matcher::Jms(_));
        // The search cannot continue after a pause, so the table gets a budget without one.
        let mut unit = Budget::of_unit(self.budget.unit_steps_left());
        let routed = if let Some(message) = published.filter(|_| goes_by_headers) {
            matcher.route(message, &mut cursor, &mut unit, found)
        } else if matcher.goes_by_key() && visit.keys != Keys::Unknown {
            matcher.route(&with_keys, &mut cursor, &mut unit, found)
        } else {
            return Ok(None);
        };
        self.budget.spend(unit.used()).and(routed)?;
        Ok(Some(targets))
    }

    /// Whether a binding of another user also takes the message to `target`.
    fn has_other_binding(
        &mut self,
        visit: &Visit<'a>,
        exchange: &ExchangeEntry,
        target: Target,
    ) -> Result<bool, Interruption> {
        let mut others = Matcher::new(&exchange.info);
        let mut has_others = false;
        for binding in self.vhost.bindings_to(&self.vhost.destination(target)) {
            self.budget.spend(STEPS)?;
            if binding.id.source == exchange.info.name
                && !Route::of_binding(&binding).is_by(self.actor)
            {
                others.add(&binding, target);
                has_others = true;
            }
        }
        let targets = self.targets(visit, exchange, &others)?;
        Ok(targets.map_or(has_others, |targets| !targets.is_empty()))
    }

    /// Whether the actor's binding to `to` is the subscription of an MQTT client. A backend may give
    /// each client of one user the right to its own queue only.
    fn is_subscription(&self, to: &Destination) -> bool {
        let has_client_id = (self.actor.variables.iter()).any(|(name, _)| *name == "client_id");
        has_client_id
            && self.actor.external.is_some()
            && matches!(to, Destination::Queue(name) if name.starts_with("mqtt-"))
    }

    fn visit_exchange(
        &mut self,
        visit: &Visit<'a>,
        exchange: &ExchangeEntry,
    ) -> Result<(), Interruption> {
        let topology = self.topology;
        let vhost = self.vhost;
        let actor = self.actor;
        let foreseen = self.targets(visit, exchange, &exchange.matcher)?;
        let is_surely_routed = foreseen.as_ref().is_some_and(|targets| !targets.is_empty());
        let mut targets = foreseen.unwrap_or_else(|| {
            let destinations = exchange
                .bindings
                .iter()
                .map(|binding| &binding.0.id.destination);
            destinations.filter_map(|to| vhost.target(to)).collect()
        });
        targets.sort_unstable();
        targets.dedup();
        let own_targets = exchange.targets_by_author.get(actor.user);
        for target in targets {
            let is_own = own_targets.is_some_and(|own| own.contains(target));
            let is_last = matches!(target, Target::Queue(slot)
                if vhost.queues[slot].settings.dead_letter_exchange.is_none());
            if is_last && !is_own {
                continue;
            }
            let to = vhost.destination(target);
            let mut route = Route {
                kind: Kind::Binding,
                author: (is_own && !self.is_subscription(&to)).then_some(actor.user),
                from: visit.at.clone(),
                to: to.clone(),
                key: None,
            };
            if route.is_by(actor)
                && topology.check_destination(vhost, actor, &route).is_err()
                && self.has_other_binding(visit, exchange, target)?
            {
                route.author = None;
            }
            self.follow(&route, Visit { at: to, ..*visit })?;
        }
        if let Some(route) = Route::of_exchange(&exchange.info).filter(|_| !is_surely_routed) {
            let at = route.to.clone();
            self.follow(&route, Visit { at, ..*visit })?;
        }
        Ok(())
    }
}

impl Topology {
    /// Checks the actor's own routes on the way of a message that it publishes to `exchange`. Returns
    /// a 403, or whether the permission depends on the routes behind a queue.
    ///
    /// # Errors
    /// The check is one unit of `budget`, and has not finished.
    pub fn check_routes_of_message(
        &self,
        actor: &Actor<'_>,
        exchange: Resource<'_>,
        publication: Publication<'_>,
        budget: &mut Budget,
    ) -> Result<Result<bool, Refusal>, Interruption> {
        let message = Message::new(publication);
        let Some(mut search) = Search::new(self, exchange.vhost, actor, budget) else {
            return Ok(Ok(false));
        };
        search.original_keys = publication.routing_keys;
        search.message = Some(&message);
        search.walk(exchange.into(), Keys::Original, Death::None)?;
        Ok((search.refusal).map_or(Ok(search.has_met_dead_letter_route), Err))
    }

    /// Checks the actor's own routes on the way of any message that enters `resource`, or of any
    /// with the routing key `key`.
    ///
    /// # Errors
    /// A 403 that names the route.
    pub fn check_routes_from(
        &self,
        actor: &Actor<'_>,
        resource: Resource<'_>,
        key: Option<&[u8]>,
    ) -> Result<(), Refusal> {
        let mut budget = Budget::of_unit(Budget::STEPS_MAX);
        let Some(mut search) = Search::new(self, resource.vhost, actor, &mut budget) else {
            return Ok(());
        };
        search.original_keys = key.as_slice();
        let keys = key.map_or(Keys::Unknown, |_| Keys::Original);
        search.run(resource, keys, Death::None)
    }

    /// Like [`Topology::check_routes_from`], for the dead letters that a new queue sends to
    /// `exchange`.
    pub(crate) fn check_routes_of_letters(
        &self,
        actor: &Actor<'_>,
        exchange: Resource<'_>,
        key: Option<&Key>,
    ) -> Result<(), Refusal> {
        let mut budget = Budget::of_unit(Budget::STEPS_MAX);
        let Some(search) = Search::new(self, exchange.vhost, actor, &mut budget) else {
            return Ok(());
        };
        let keys = key.map_or(Keys::Unknown, Keys::Fixed);
        search.run(exchange, keys, Death::OnOwnRoute)
    }
}
