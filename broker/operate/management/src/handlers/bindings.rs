//! Bindings.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use leveret_amqp_codec::FieldTable;
use leveret_amqp_codec::method::{ExchangeBind, ExchangeUnbind, QueueBind, QueueUnbind};
use leveret_stats::{Form, ListedBinding};
use leveret_topology::{
    Arguments, Binding, BindingId, ChangeBinding, Command, Destination, Key, Name, QueueInfo, VHost,
};
use serde_json::Value;

use super::amqp::{refused, short};
use crate::call::Call;
use crate::reply::{Failure, Reply, Result};
use crate::text::{quote, unquote};
use crate::{json, listed, phash2};

const ORDER: &[&str] = &[
    "vhost",
    "source",
    "type",
    "destination",
    "routing_key",
    "properties_key",
];

/// Identifies a binding among those with the same source and destination, as RabbitMQ does: the
/// routing key, then `~` and a hash of any arguments. With neither it is `~`.
fn properties_key(id: &BindingId) -> String {
    let key = quote(&id.routing_key.to_string_lossy());
    if !id.arguments.is_empty() {
        format!("{key}~{}", hash(&id.arguments))
    } else if key.is_empty() {
        "~".to_owned()
    } else {
        key
    }
}

fn hash(arguments: &Arguments) -> String {
    let hash = phash2::of_table(arguments.clone().sorted().as_table());
    URL_SAFE_NO_PAD.encode(hash.to_be_bytes())
}

fn value(vhost: &str, id: &BindingId) -> Value {
    let mut item = listed::value(&ListedBinding { vhost, id }, Form::Http);
    item["properties_key"] = properties_key(id).into();
    item
}

/// A row of the list of all bindings.
enum Row {
    Implicit(Arc<QueueInfo>),
    Explicit(Name, Arc<Binding>),
}

impl Row {
    /// The virtual host, the source and the destination.
    fn names(&self) -> (&str, &str, &str) {
        match self {
            Row::Implicit(queue) => (&queue.vhost, "", &queue.name),
            Row::Explicit(vhost, binding) => {
                (vhost, &binding.id.source, binding.id.destination.name())
            }
        }
    }

    /// Compares by [`ORDER`]. A queue follows an exchange of the same name.
    fn compare(&self, other: &Row) -> std::cmp::Ordering {
        self.names().cmp(&other.names()).then_with(|| {
            let (Row::Explicit(_, own), Row::Explicit(_, other)) = (self, other) else {
                return std::cmp::Ordering::Equal;
            };
            let (own, other) = (&own.id, &other.id);
            let rest = |id: &BindingId| {
                (
                    properties_key(id),
                    matches!(id.destination, Destination::Queue(_)),
                )
            };
            let by_key = own
                .routing_key
                .to_string_lossy()
                .cmp(&other.routing_key.to_string_lossy());
            by_key.then_with(|| rest(own).cmp(&rest(other)))
        })
    }

    fn value(&self) -> Value {
        match self {
            Row::Implicit(queue) => value(&queue.vhost, &BindingId::implicit(&queue.name)),
            Row::Explicit(vhost, binding) => value(vhost, &binding.id),
        }
    }
}

pub fn list(call: &Call) -> Result {
    let mut rows = Vec::new();
    let topology = call.topology();
    for vhost in call.visible(&topology)? {
        rows.extend(vhost.unsorted_queues().cloned().map(Row::Implicit));
        let explicit = vhost.bindings().into_iter();
        rows.extend(explicit.map(|binding| Row::Explicit(vhost.name().clone(), binding)));
    }
    drop(topology);
    let selection = call
        .view()?
        .select_ordered(rows, ORDER, Row::compare, Row::value)?;
    Ok(selection.reply(|row| row.value()))
}

/// Lists the bindings that `of` selects from the virtual host.
fn some(call: &Call, of: impl FnOnce(&VHost) -> Vec<BindingId>) -> Result {
    let topology = call.topology();
    let vhost = topology.vhost(call.vhost()).ok_or_else(Failure::missing)?;
    let found = of(vhost);
    drop(topology);
    let vhost = call.vhost().to_owned();
    call.list_rows(found, ORDER, move |id| value(&vhost, id))
}

fn ids(bindings: &[Arc<Binding>]) -> Vec<BindingId> {
    bindings.iter().map(|binding| binding.id.clone()).collect()
}

pub fn of_source(call: &Call) -> Result {
    some(call, |vhost| match call.exchange("exchange") {
        "" => vhost
            .queues()
            .iter()
            .map(|q| BindingId::implicit(&q.name))
            .collect(),
        name => ids(&vhost.bindings_from(name)),
    })
}

pub fn of_destination(call: &Call) -> Result {
    let to = Destination::Exchange(Name::from(call.exchange("exchange")));
    some(call, |vhost| ids(&vhost.bindings_to(&to)))
}

pub fn of_queue(call: &Call) -> Result {
    let name = Name::from(call.param("queue"));
    let exists = call.topology().queue(call.vhost(), &name).is_some();
    some(call, |vhost| {
        let mut found = ids(&vhost.bindings_to(&Destination::Queue(name.clone())));
        if exists {
            found.push(BindingId::implicit(&name));
        }
        found
    })
}

fn destination(call: &Call) -> Result<Destination> {
    match call.param("dtype") {
        "q" => Ok(Destination::Queue(Name::from(call.param("destination")))),
        "e" => Ok(Destination::Exchange(Name::from(
            call.exchange("destination"),
        ))),
        _ => Err(Failure::missing()),
    }
}

/// The bindings from the path's source to `to`. `exists` says whether a queue has that name.
fn pair(call: &Call, vhost: &VHost, to: &Destination, exists: bool) -> Vec<BindingId> {
    let source = call.exchange("source");
    let mut found = ids(&vhost.bindings_to(to));
    found.retain(|id| *id.source == *source);
    if let ("", Destination::Queue(name), true) = (source, to, exists) {
        found.push(BindingId::implicit(name));
    }
    found
}

pub fn between(call: &Call) -> Result {
    let to = destination(call)?;
    let exists = call.topology().queue(call.vhost(), to.name()).is_some();
    some(call, |vhost| pair(call, vhost, &to, exists))
}

/// The binding in the path.
fn find(call: &Call) -> Result<BindingId> {
    let to = destination(call)?;
    let topology = call.topology();
    let vhost = topology.vhost(call.vhost()).ok_or_else(Failure::missing)?;
    let wanted = call.param("props");
    let (key, wanted_hash) = match wanted.strip_prefix('~') {
        Some("") => ("", None),
        Some(hash) => ("", Some(hash.trim_start_matches('~'))),
        None => match wanted.split_once('~') {
            Some((key, hash)) => (key, Some(hash)),
            None => (wanted, None),
        },
    };
    let key = unquote(key).ok_or_else(Failure::missing)?;
    let exists = topology.queue(call.vhost(), to.name()).is_some();
    let mut found = pair(call, vhost, &to, exists).into_iter();
    let is_it = |id: &BindingId| {
        let has_arguments = match wanted_hash {
            None => id.arguments.is_empty(),
            Some(_) if id.arguments.is_empty() => false,
            Some(given) => given == hash(&id.arguments),
        };
        has_arguments && id.routing_key.to_string_lossy() == key.as_str()
    };
    found.find(is_it).ok_or_else(Failure::missing)
}

pub fn get(call: &Call) -> Result {
    let id = find(call)?;
    call.one(value(call.vhost(), &id))
}

pub fn bind(call: &Call) -> Result {
    let to = destination(call)?;
    if call.topology().vhost(call.vhost()).is_none() {
        return Err(Failure::not_found("vhost_not_found"));
    }
    let body = call.json()?;
    let key = match body.get("routing_key") {
        None | Some(Value::Null) => "",
        Some(value) => json::text(value, "routing_key")?,
    };
    let arguments = json::arguments(&body)?;
    let source = call.exchange("source");
    let id = BindingId {
        source: Name::from(source),
        destination: to,
        routing_key: Key::from(key),
        arguments: Arguments::from(arguments.clone()),
    };
    change(call, &id, true)?;
    let location = format!(
        "{}/{}",
        quote(call.param("destination")),
        // Escape the key again, because it becomes a path segment.
        properties_key(&id).replace('%', "%25").replace('+', "%2B")
    );
    Ok(Reply::Created(location))
}

pub fn unbind(call: &Call) -> Result {
    let id = find(call)?;
    let Some(rehearsal) = &call.rehearsal else {
        return change(call, &id, false).map(|()| Reply::Done);
    };
    call.enter(call.vhost())?;
    let unbind = ChangeBinding {
        vhost: call.vhost().into(),
        source: id.source,
        destination: id.destination,
        routing_key: id.routing_key,
        arguments: id.arguments,
        connection: None,
        author: None,
        takes_over: false,
    };
    call.topology()
        .check_unbind(&unbind, Some(&call.caller.actor()))?;
    rehearsal.apply(&Command::Unbind(unbind))?;
    Ok(Reply::Done)
}

fn change(call: &Call, id: &BindingId, bind: bool) -> Result<()> {
    let source = short(&id.source)?;
    let target = short(id.destination.name())?;
    let routing_key = short(&id.routing_key.to_string_lossy())?;
    let arguments: FieldTable = id.arguments.as_table().clone();
    let method: leveret_amqp_codec::Method = match (&id.destination, bind) {
        (Destination::Queue(_), true) => QueueBind {
            queue: target,
            exchange: source,
            routing_key,
            arguments,
            ..Default::default()
        }
        .into(),
        (Destination::Queue(_), false) => QueueUnbind {
            queue: target,
            exchange: source,
            routing_key,
            arguments,
            ..Default::default()
        }
        .into(),
        (Destination::Exchange(_), true) => ExchangeBind {
            destination: target,
            source,
            routing_key,
            arguments,
            ..Default::default()
        }
        .into(),
        (Destination::Exchange(_), false) => ExchangeUnbind {
            destination: target,
            source,
            routing_key,
            arguments,
            ..Default::default()
        }
        .into(),
    };
    call.channel(async |channel| channel.call(method).await.map_err(|c| refused(&c)))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_key_depends_on_routing_key_and_arguments() {
        let id = |key: &str, arguments: Arguments| BindingId {
            source: Name::from("x"),
            destination: Destination::Queue(Name::from("q")),
            routing_key: Key::from(key),
            arguments,
        };
        let one = || Arguments::from([("a", leveret_amqp_codec::FieldValue::Int(1))]);
        assert_eq!(properties_key(&id("", Arguments::new())), "~");
        assert_eq!(
            properties_key(&id("a b/~c%", Arguments::new())),
            "a+b%2F%7Ec%25"
        );
        let key = properties_key(&id("a.b", one()));
        assert!(key.starts_with("a.b~") && key.len() == 10, "{key}");
        assert_eq!(properties_key(&id("", one())), key["a.b".len()..]);
    }
}
