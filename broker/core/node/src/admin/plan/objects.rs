//! Names the objects that a command changes.

use std::hash::BuildHasher;

use leveret_client::link::{federation, shovel};
use leveret_stats::plan::{Change, Effect, Plan};
use leveret_topology::{
    Binding, Command, ExchangeInfo, Name, Outcome, PutUser, QueueInfo, Replaceable, Topology, User,
    VHost,
};
use rustc_hash::FxBuildHasher;
use serde_json::{Map, Value, json};

use super::links;

/// How a confirmed plan recognizes an object. The number differs for one that has replaced it.
#[derive(Clone, Copy)]
pub(super) enum Identity {
    /// The change needs no confirmation.
    Harmless,
    /// The request must not reach any other object.
    Fixed(u64),
    /// It is part of what the request deletes, and clients may add others like it at any time.
    Content(u64),
}

/// Why a command runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Request,
    /// The request closes the connections that keep a queue.
    Disconnect,
    /// The request lets an unused queue expire.
    Expiry,
}

pub(super) struct Described {
    pub effect: Effect,
    pub identity: Identity,
}

impl Described {
    fn new(change: Change, kind: &'static str, vhost: Option<&Name>, name: &str) -> Described {
        let effect = Effect {
            change,
            kind,
            vhost: vhost.cloned(),
            name: name.to_owned(),
            detail: String::new(),
        };
        let identity = Identity::Fixed(0);
        Described { effect, identity }
    }

    fn detail(mut self, detail: impl Into<String>) -> Described {
        self.effect.detail = detail.into();
        self
    }

    fn identity(self, identity: Identity) -> Described {
        Described { identity, ..self }
    }

    /// Binds the effect to the object's present value.
    fn of_value(self, object: &Replaceable, topology: &Topology) -> Described {
        self.identity(Identity::Fixed(object.digest(topology).unwrap_or(0)))
    }

    /// For an object that clients may add to the one that is deleted.
    fn content_if(self, is_content: bool) -> Described {
        match self.identity {
            Identity::Fixed(digest) if is_content => self.identity(Identity::Content(digest)),
            _ => self,
        }
    }
}

fn queue(change: Change, queue: &QueueInfo) -> Described {
    Described::new(change, "queue", Some(&queue.vhost), &queue.name)
        .identity(Identity::Fixed(queue.id.0))
}

fn exchange(change: Change, exchange: &ExchangeInfo) -> Described {
    let declared = (exchange.kind, exchange.durable, exchange.auto_delete);
    let digest = FxBuildHasher.hash_one((declared, format!("{:?}", exchange.arguments)));
    let detail = if exchange.auto_delete {
        "auto-delete"
    } else {
        ""
    };
    Described::new(change, "exchange", Some(&exchange.vhost), &exchange.name)
        .detail(detail)
        .identity(Identity::Fixed(digest))
}

fn binding(change: Change, vhost: &Name, Binding { id, created, .. }: &Binding) -> Described {
    let name = format!("{} to {}", id.source, id.destination.name());
    let mut detail = format!("key \"{}\"", id.routing_key.to_string_lossy());
    if !id.arguments.is_empty() {
        detail += &format!(", arguments {}", json!(id.arguments));
    }
    Described::new(change, "binding", Some(vhost), &name)
        .detail(detail)
        .identity(Identity::Fixed(*created))
}

fn policy(
    change: Change,
    vhost: &Name,
    name: &Name,
    is_operator: bool,
    now: &Topology,
) -> Described {
    let (kind, object) = if is_operator {
        let object = Replaceable::OperatorPolicy(vhost.clone(), name.clone());
        ("operator policy", object)
    } else {
        ("policy", Replaceable::Policy(vhost.clone(), name.clone()))
    };
    Described::new(change, kind, Some(vhost), name).of_value(&object, now)
}

pub(super) fn parameter_kind(component: &str) -> &'static str {
    match component {
        shovel::COMPONENT => "shovel",
        federation::UPSTREAM => "upstream",
        _ => "parameter",
    }
}

fn parameter(change: Change, [vhost, component, name]: [&Name; 3], now: &Topology) -> Described {
    let object = Replaceable::parameter(vhost.clone(), component.clone(), name.clone());
    Described::new(change, parameter_kind(component), Some(vhost), name).of_value(&object, now)
}

fn permission(change: Change, vhost: &Name, user: &Name, now: &Topology) -> Described {
    let object = Replaceable::Permissions(vhost.clone(), user.clone());
    Described::new(change, "permission", None, &format!("{user} in {vhost}")).of_value(&object, now)
}

fn topic_permission(change: Change, vhost: &Name, user: &Name, now: &Topology) -> Described {
    let object = Replaceable::TopicPermissions(vhost.clone(), user.clone());
    Described::new(
        change,
        "topic permission",
        None,
        &format!("{user} in {vhost}"),
    )
    .of_value(&object, now)
}

/// The limits of `owner` that differ between two sets.
fn limits(owner: &str, before: &Value, after: &Map<String, Value>) -> Vec<Described> {
    let before = before.as_object().into_iter().flatten();
    let before = Map::from_iter(before.map(|(name, value)| (name.clone(), value.clone())));
    let describe = |name: &String| {
        let [old, new] = [&before, after].map(|all| all.get(name).filter(|value| !value.is_null()));
        let (change, detail) = match (old, new) {
            (Some(old), None) => (Change::Deletes, format!("it is {old}")),
            (Some(old), Some(new)) if old != new => (Change::Replaces, format!("{old} by {new}")),
            (None, Some(new)) => (Change::Adds, new.to_string()),
            _ => return None,
        };
        Some(Described::new(change, "limit", None, &format!("{name} of {owner}")).detail(detail))
    };
    before
        .keys()
        .chain(after.keys())
        .filter_map(describe)
        .collect()
}

fn vhost_limits(vhost: &Name, after: &Map<String, Value>, now: &Topology) -> Vec<Described> {
    let before = json!(now.vhost(vhost).map(VHost::limits));
    limits(&format!("vhost {vhost}"), &before, after)
}

/// A virtual host with its contents, except the queues, which the outcome has.
fn deleted_vhost(vhost: &VHost, now: &Topology) -> Vec<Described> {
    let change = Change::Deletes;
    let name = vhost.name();
    let own = Described::new(change, "virtual host", None, name);
    let mut all = vec![own.of_value(&Replaceable::Vhost(name.clone()), now)];
    let mut exchanges = vhost.exchanges();
    exchanges.retain(|declared| !declared.is_default() && !declared.name.starts_with("amq."));
    let exchanges = exchanges.iter().map(|declared| exchange(change, declared));
    let bindings = vhost.bindings();
    let bindings = bindings.iter().map(|bound| binding(change, name, bound));
    all.extend(exchanges.chain(bindings).map(|part| part.content_if(true)));
    let policies = vhost.policies().map(|set| (set, false));
    let policies = policies.chain(vhost.operator_policies().map(|set| (set, true)));
    all.extend(
        policies.map(|(set, is_operator)| policy(change, name, &set.name, is_operator, now)),
    );
    let parameters = vhost.parameters();
    all.extend(
        parameters.map(|(component, own, _)| parameter(change, [name, component, own], now)),
    );
    all.extend((vhost.permissions()).map(|(user, _)| permission(change, name, user, now)));
    all
}

fn put_user(put: &PutUser, now: &Topology) -> Vec<Described> {
    let present = now.user(&put.name);
    let tags = put.tags.as_deref().unwrap_or_default();
    let is_other = |user: &User| {
        put.password
            .as_ref()
            .is_some_and(|new| *new != user.password)
    };
    let (change, detail) = match present {
        None => (Change::Adds, ""),
        Some(user) if is_other(user) => (Change::Replaces, "with its password"),
        Some(_) => (Change::Replaces, ""),
    };
    let user = Described::new(change, "user", None, &put.name).detail(detail);
    let mut all = vec![user.of_value(&Replaceable::User(put.name.clone()), now)];
    let gained = tags
        .iter()
        .filter(|tag| present.is_none_or(|user| !user.has_tag(tag)));
    all.extend(gained.map(|tag| {
        Described::new(
            Change::Grants,
            "role",
            None,
            &format!("{tag} to {}", put.name),
        )
    }));
    all
}

/// The objects that a command changes and that its outcome does not list. Call it before the
/// command is applied.
pub(super) fn of_command(now: &Topology, command: &Command) -> Vec<Described> {
    let deletes = Change::Deletes;
    let puts = if command.overwrites(now) {
        Change::Replaces
    } else {
        Change::Adds
    };
    let one = match command {
        Command::DeleteVhost(delete) => {
            let vhost = now.vhost(&delete.name);
            return vhost.map_or_else(Vec::new, |vhost| deleted_vhost(vhost, now));
        }
        Command::PutVhost(put) => {
            let mut all = vec![Described::new(puts, "virtual host", None, &put.name)];
            let creator = put.user.as_ref().filter(|_| puts == Change::Adds);
            all.extend(creator.map(|user| permission(Change::Grants, &put.name, user, now)));
            return all;
        }
        Command::PutUser(put) => return put_user(put, now),
        Command::DeleteUser(delete) => {
            let user = Described::new(deletes, "user", None, &delete.name);
            let mut all = vec![user.of_value(&Replaceable::User(delete.name.clone()), now)];
            for vhost in now.vhosts() {
                let own = vhost
                    .permissions()
                    .filter(|(user, _)| **user == delete.name);
                all.extend(own.map(|(user, _)| permission(deletes, vhost.name(), user, now)));
            }
            return all;
        }
        Command::SetVhostLimits(set) => return vhost_limits(&set.vhost, &set.limits, now),
        Command::SetUserLimits(set) => {
            let before = json!(now.user(&set.user).map(|user| user.limits));
            return limits(&format!("user {}", set.user), &before, &set.limits);
        }
        Command::SetPermissions(set) => {
            let configure = &set.configure;
            let write = &set.write;
            let read = &set.read;
            permission(Change::Grants, &set.vhost, &set.user, now).detail(format!(
                "configure \"{configure}\", write \"{write}\", read \"{read}\""
            ))
        }
        Command::ClearPermissions(clear) => permission(deletes, &clear.vhost, &clear.user, now),
        Command::SetTopicPermissions(set) => {
            let exchange = &set.exchange;
            let write = &set.write;
            let read = &set.read;
            topic_permission(Change::Grants, &set.vhost, &set.user, now).detail(format!(
                "for {exchange}, write \"{write}\", read \"{read}\""
            ))
        }
        Command::ClearTopicPermissions(clear) => {
            let exchange = clear.exchange.as_deref().unwrap_or("all exchanges");
            topic_permission(deletes, &clear.vhost, &clear.user, now)
                .detail(format!("for {exchange}"))
        }
        Command::SetPolicy(set) => {
            let pattern = &set.pattern;
            let priority = set.priority;
            let definition = json!(set.definition);
            policy(puts, &set.vhost, &set.name, set.operator, now).detail(format!(
                "{definition} for \"{pattern}\", priority {priority}"
            ))
        }
        Command::DeletePolicy(delete) => {
            policy(deletes, &delete.vhost, &delete.name, delete.operator, now)
        }
        Command::SetParameter(set) => {
            if let ("vhost-limits", Some(after)) = (set.component.as_str(), set.value.as_object()) {
                return vhost_limits(&set.vhost, after, now);
            }
            let starts = set.component == shovel::COMPONENT;
            let change = if starts { Change::Starts } else { puts };
            parameter(change, [&set.vhost, &set.component, &set.name], now).detail(links::route_of(
                &set.vhost,
                &set.component,
                &set.value,
            ))
        }
        Command::ClearParameter(clear) => {
            parameter(deletes, [&clear.vhost, &clear.component, &clear.name], now)
        }
        Command::SetGlobalParameter(set) => {
            Described::new(puts, "global parameter", None, &set.name)
                .of_value(&Replaceable::GlobalParameter(set.name.clone()), now)
        }
        Command::ClearGlobalParameter(clear) => {
            Described::new(deletes, "global parameter", None, &clear.name)
                .of_value(&Replaceable::GlobalParameter(clear.name.clone()), now)
        }
        _ => return Vec::new(),
    };
    vec![one]
}

/// The queues, exchanges and bindings that a command has created and deleted.
pub(super) fn of_outcome(command: &Command, outcome: &Outcome, cause: Cause) -> Vec<Described> {
    let removal = if cause == Cause::Expiry {
        Change::Ends
    } else {
        Change::Deletes
    };
    let is_of_vhost = matches!(command, Command::DeleteVhost(_) | Command::PutVhost(_));
    let is_content = is_of_vhost || cause != Cause::Request;
    let queues = outcome.queues_deleted.iter();
    let mut all = Vec::from_iter(queues.map(|gone| queue(removal, gone).content_if(is_content)));
    if is_of_vhost {
        return all;
    }
    let exchanges = outcome.exchanges_deleted.iter();
    all.extend(exchanges.map(|gone| exchange(removal, gone).content_if(is_content)));
    let is_unbind = matches!(command, Command::Unbind(_));
    let bindings = outcome.bindings_deleted.iter();
    all.extend(
        bindings.map(|gone| binding(removal, &gone.vhost, &gone.binding).content_if(!is_unbind)),
    );
    for change in &outcome.queues_changed {
        if change.after.is_ending() && !change.before.is_ending() {
            let ending = match change.before.delayed_exchange() {
                Some(name) => {
                    Described::new(Change::Ends, "exchange", Some(&change.before.vhost), name)
                }
                None => queue(Change::Ends, &change.before),
            };
            all.push(ending.detail("once it has handed on its messages"));
        }
    }
    let adds = Change::Adds;
    let queues = outcome.queues_created.iter().map(|new| queue(adds, new));
    let exchanges = outcome
        .exchanges_created
        .iter()
        .map(|new| exchange(adds, new));
    let bindings = outcome.bindings_created.iter();
    let bindings = bindings.map(|new| binding(adds, &new.vhost, &new.binding));
    let created = queues.chain(exchanges).chain(bindings);
    all.extend(created.map(|new| new.identity(Identity::Harmless)));
    all
}

/// Says what a command means for clients.
pub(super) fn warn_of_command(plan: &mut Plan, command: &Command) {
    plan.warn(match command {
        Command::DeleteVhost(delete) => format!("The connections to {} are closed.", delete.name),
        Command::DeleteUser(delete) => format!("The connections of {} are closed.", delete.name),
        Command::DeleteExchange(delete) => format!("Publishes to {} will fail.", delete.name),
        Command::ClearPermissions(clear) => {
            format!(
                "The clients of {} can no longer use {}.",
                clear.user, clear.vhost
            )
        }
        Command::ClearParameter(clear) if parameter_kind(&clear.component) != "parameter" => {
            format!(
                "Messages that {} has not moved stay at its source.",
                clear.name
            )
        }
        Command::ClearTopicPermissions(clear) => {
            let exchange = clear.exchange.as_deref().unwrap_or("every exchange");
            format!(
                "{} may then use every routing key of {exchange}.",
                clear.user
            )
        }
        _ => return,
    });
}

/// Warns an administrator whose request ends its own role.
pub(super) fn warn_of_lockout(plan: &mut Plan, before: &Topology, after: &Topology, user: &str) {
    let administers = |user: &User| user.has_tag("administrator");
    if !before.user(user).is_some_and(administers) || after.user(user).is_some_and(administers) {
        return;
    }
    let remedy = if after.users().any(administers) {
        "Another administrator can undo this."
    } else {
        "No other stored user is one, so you may need leveret ctl on a node's host to undo this."
    };
    plan.warn(format!(
        "You lose your own access as an administrator. {remedy}"
    ));
}
