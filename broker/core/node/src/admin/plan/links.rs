//! What a request does to shovels and federation upstreams: where a new one moves messages, and
//! which existing ones lose something that they need.

use std::fmt;

use leveret_client::amqp::uri::{Uri, VHOST};
use leveret_client::link::webhook::Webhook;
use leveret_client::link::{federation, shovel};
use leveret_stats::plan::{Change, Effect, Level, Plan};
use leveret_topology::{Actor, Destination, LinkId, Topology};
use serde_json::Value;

use super::draft::Record;
use super::objects::parameter_kind;

/// One end of a link, by its first URI.
#[derive(PartialEq)]
struct End {
    /// The host and port, or `None` for this broker.
    address: Option<String>,
    vhost: String,
    user: Option<String>,
    password: Option<String>,
    /// `queue`, `exchange` or `address`, with the name.
    object: Option<(&'static str, String)>,
}

impl End {
    /// `None` if the field has no AMQP URI.
    fn of(value: &Value, field: &str, default_vhost: &str) -> Option<End> {
        let text = value[field].as_str().or_else(|| value[field][0].as_str())?;
        let uri = Uri::parse(text).ok()?;
        let side = field.trim_end_matches("uri");
        let is_local = value[format!("{side}protocol")] == "local";
        let named = |kind| Some((kind, value[format!("{side}{kind}")].as_str()?.to_owned()));
        let host = uri.host.as_ref().filter(|_| !is_local);
        Some(End {
            address: host.map(|host| format!("{}:{}", host.to_lowercase(), uri.port)),
            vhost: uri
                .vhost
                .clone()
                .unwrap_or_else(|| default_vhost.to_owned()),
            user: uri.user.clone(),
            password: uri.password.clone(),
            object: ["queue", "exchange", "address"].into_iter().find_map(named),
        })
    }

    /// The kind and the name of its queue or exchange, if that is on this broker and does not exist.
    fn missing(&self, topology: &Topology) -> Option<(&'static str, &str)> {
        let (kind, name) = self.object.as_ref().filter(|_| self.address.is_none())?;
        let is_missing = match *kind {
            "queue" => topology.queue(&self.vhost, name).is_none(),
            "exchange" => topology.exchange(&self.vhost, name).is_none(),
            _ => false,
        };
        is_missing.then_some((*kind, name.as_str()))
    }

    /// What the end lacks in `topology`. Each reason is judged by itself, so that a plan does not
    /// show whether a URI's password is right.
    fn obstacles(&self, topology: &Topology) -> [Option<String>; 4] {
        let vhost = &self.vhost;
        let is_local = self.address.is_none();
        let user = self.user.as_deref();
        let lacks_access = |user: &&str| {
            topology.user(user).is_none()
                || (topology.check_vhost_access(&Actor::named(user, None), vhost)).is_err()
        };
        let condition = (self.address.as_ref())
            .map(|address| format!(", if {address} is this broker"))
            .unwrap_or_default();
        let login = user.zip(self.password.as_deref()).filter(|_| is_local);
        let is_wrong = |(user, password): &(&str, &str)| {
            (topology.user(user)).is_some_and(|user| user.hash_of(password.as_bytes()).is_none())
        };
        let exchange = self
            .missing(topology)
            .filter(|(kind, _)| *kind == "exchange");
        [
            (is_local && topology.vhost(vhost).is_none())
                .then(|| format!("it needs the virtual host {vhost}")),
            (user.filter(lacks_access))
                .map(|user| format!("it enters {vhost} as {user}{condition}")),
            (login.filter(is_wrong))
                .map(|(user, _)| format!("it has the former password of {user}")),
            exchange.map(|(_, name)| format!("it needs the exchange {name}")),
        ]
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((kind, name)) = &self.object {
            write!(f, "the {kind} {name} in ")?;
        }
        f.write_str(&self.vhost)?;
        (self.address.as_ref()).map_or(Ok(()), |address| write!(f, " at {address}"))
    }
}

/// The source and the destination of a link. An upstream has only a source.
fn ends(vhost: &str, component: &str, value: &Value) -> [Option<End>; 2] {
    match component {
        shovel::COMPONENT => ["src-uri", "dest-uri"].map(|field| End::of(value, field, VHOST)),
        federation::UPSTREAM => [End::of(value, "uri", vhost), None],
        _ => [None, None],
    }
}

/// Where a link takes messages and puts them, without secrets. It is empty for another parameter.
pub(super) fn route_of(vhost: &str, component: &str, value: &Value) -> String {
    match ends(vhost, component, value) {
        [Some(from), Some(to)] => format!("from {from} to {to}"),
        [Some(from), None] => match Webhook::of(value) {
            Ok(Some(webhook)) => format!("from {from} to {}", webhook.shown),
            _ => format!("from {from}"),
        },
        [None, _] => String::new(),
    }
}

fn value_of<'a>(topology: &'a Topology, link: &LinkId) -> Option<&'a Value> {
    (topology.vhost(&link.vhost)?).parameter(&link.component, &link.name)
}

/// Adds the effects on the links of the `visible` virtual hosts, or of all.
pub(super) fn describe(
    record: &mut Record,
    before: &Topology,
    after: &Topology,
    visible: Option<&[String]>,
) {
    for link in &record.links {
        let ends_in = |topology| {
            Some(ends(
                &link.vhost,
                &link.component,
                value_of(topology, link)?,
            ))
        };
        let new = ends_in(after);
        if let Some(([Some(from), to], value)) = new.as_ref().zip(value_of(after, link))
            && link.component == shovel::COMPONENT
            && ends_in(before) != new
        {
            check_shovel(&mut record.plan, after, link, value, (from, to.as_ref()));
        }
    }
    let is_visible = |name: &str| visible.is_none_or(|all| all.iter().any(|own| own == name));
    for vhost in after.vhosts().filter(|vhost| is_visible(vhost.name())) {
        for (component, name, value) in vhost.parameters() {
            let kind = parameter_kind(component);
            for end in ends(vhost.name(), component, value).iter().flatten() {
                let mut obstacles = end.obstacles(before).into_iter().zip(end.obstacles(after));
                if let Some(detail) = obstacles.find_map(|(old, new)| new.filter(|_| old.is_none()))
                {
                    record.plan.harm.name((vhost.name(), name, &detail));
                    record.plan.effects.push(Effect {
                        change: Change::Breaks,
                        kind,
                        vhost: Some(vhost.name().clone()),
                        name: name.to_string(),
                        detail,
                    });
                } else if end.missing(after).is_some() && end.missing(before).is_none() {
                    record.plan.warn(format!(
                        "The {kind} {name} uses {end}. It declares the queue again, or fails."
                    ));
                }
            }
        }
    }
}

/// Says what may surprise the author of a shovel.
fn check_shovel(
    plan: &mut Plan,
    topology: &Topology,
    link: &LinkId,
    value: &Value,
    (from, to): (&End, Option<&End>),
) {
    let shovel = &link.name;
    if from.address.is_none() && *link.vhost != *from.vhost {
        plan.warn(format!(
            "The shovel {shovel} of {} takes its messages from another virtual host: {from}.",
            link.vhost
        ));
    }
    let lacks = |end: &End, (kind, name): (&str, &str)| {
        format!("The {kind} {name} does not exist in {}", end.vhost)
    };
    if let Some(missing) = from.missing(topology) {
        let text = format!(
            "{}, and is the source of the shovel {shovel}.",
            lacks(from, missing)
        );
        plan.say(Level::Mistake, text);
    }
    let Some(to) = to else { return };
    match to.missing(topology) {
        Some(missing @ ("queue", _)) => plan.warn(format!(
            "{}. The shovel {shovel} creates it, and moves the messages there.",
            lacks(to, missing)
        )),
        Some(missing) => {
            let text = format!(
                "{}, and is the destination of the shovel {shovel}.",
                lacks(to, missing)
            );
            plan.say(Level::Mistake, text);
        }
        None => {}
    }
    if (&from.address, &from.vhost) != (&to.address, &to.vhost) {
        return;
    }
    let (Some((kind, source)), Some((to_kind, target))) = (&from.object, &to.object) else {
        return;
    };
    let new_key = &value["dest-exchange-key"];
    let keeps_key = new_key.is_null() || *new_key == value["src-exchange-key"];
    let is_bound_back = || {
        let queue = Destination::Queue(source.as_str().into());
        let vhost = topology
            .vhost(&from.vhost)
            .filter(|_| from.address.is_none());
        let bindings = vhost
            .map(|vhost| vhost.bindings_to(&queue))
            .unwrap_or_default();
        bindings
            .iter()
            .any(|binding| *binding.id.source == **target)
    };
    if from.object == to.object && (*kind != "exchange" || keeps_key) {
        let text = format!(
            "The shovel {shovel} would move the messages of the {kind} {source} in an endless loop."
        );
        plan.say(Level::Mistake, text);
    } else if from.object == to.object
        || (*kind, *to_kind) == ("queue", "exchange") && is_bound_back()
    {
        plan.warn(format!(
            "The exchange {target} can route the messages of the shovel {shovel} back to its source, \
             in an endless loop."
        ));
    }
}
