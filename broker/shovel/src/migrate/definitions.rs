//! The definitions of the source: what of them can be imported here, and what is to be said about the rest.

use std::collections::BTreeSet;

use leveret_topology::{ExchangePlugin, ExchangeType, takes_queue_argument};
use serde_json::{Map, Value};

use super::http::{Http, quote};
use super::{queues, text};

/// Parameters that are kept here.
const COMPONENTS: &[&str] = &["federation-upstream-set", "operator_policy", "vhost-limits"];

/// Remarks of one kind that are shown; of more only the number.
const REMARKS_MAX: usize = 200;

/// Queues or bindings of one request. A broker takes 20 MB: so many of them may have 2000 bytes each.
const OBJECTS_MAX: usize = 10_000;
/// What there may be very many of, in the order in which they are imported.
const MANY: [&str; 2] = ["queues", "bindings"];
/// What is said of users.
const OF_USERS: &[&str] = &["users", "permissions", "topic_permissions"];

/// See the module.
#[derive(Debug)]
pub struct Definitions {
    value: Value,
    remarks: Vec<String>,
}

fn items(value: &mut Value, name: &str) -> Vec<Value> {
    match value.get_mut(name).map(Value::take) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

/// An object and its virtual host; the export of one virtual host does not name it.
fn key(item: &Value, name: &str) -> (String, String) {
    (text(item, "vhost").to_owned(), text(item, name).to_owned())
}

impl Definitions {
    /// Those of the source.
    ///
    /// # Errors
    /// It cannot be reached, or refuses.
    pub async fn fetch(source: &Http, vhost: Option<&str>) -> Result<Definitions, String> {
        let path = match vhost {
            Some(vhost) => format!("/definitions/{}", quote(vhost)),
            None => "/definitions".to_owned(),
        };
        Ok(Definitions::of(source.get(&path).await?))
    }

    fn of(mut value: Value) -> Definitions {
        let mut remarks = Vec::new();
        let mut gone: BTreeSet<(&str, (String, String))> = BTreeSet::new();
        let mut kept = Vec::new();
        for queue in items(&mut value, "queues") {
            let name = key(&queue, "name");
            let arguments = queue.get("arguments").and_then(Value::as_object);
            let kind = arguments.and_then(|a| a.get("x-queue-type")?.as_str());
            if queues::why_not(&name.1, kind, false).is_some() {
                // Why is said with the queue's messages.
                gone.insert(("queue", name));
                continue;
            }
            let unknown = arguments.into_iter().flat_map(Map::keys);
            for argument in unknown.filter(|a| !takes_queue_argument(a)) {
                remarks.push(format!(
                    "queue {}/{}: the argument {argument} is kept and has no effect",
                    name.0, name.1
                ));
            }
            kept.push(queue);
        }
        put(&mut value, "queues", kept);
        let mut kept = Vec::new();
        for exchange in items(&mut value, "exchanges") {
            let name = key(&exchange, "name");
            let kind = text(&exchange, "type");
            if ExchangeType::from_name(kind).is_none() && ExchangePlugin::from_name(kind).is_none()
            {
                remarks.push(format!(
                    "exchange {}/{} is left out, with its bindings: there is no type {kind} here",
                    name.0, name.1
                ));
                gone.insert(("exchange", name));
                continue;
            }
            kept.push(exchange);
        }
        put(&mut value, "exchanges", kept);
        let mut bindings = items(&mut value, "bindings");
        bindings.retain(|binding| {
            let kind = match text(binding, "destination_type") {
                "queue" => "queue",
                _ => "exchange",
            };
            !gone.contains(&(kind, key(binding, "destination")))
                && !gone.contains(&("exchange", key(binding, "source")))
        });
        remarks.extend(unexported_exchanges(&value, &bindings));
        put(&mut value, "bindings", bindings);
        let mut kept = Vec::new();
        for parameter in items(&mut value, "parameters") {
            let (vhost, name) = key(&parameter, "name");
            match text(&parameter, "component") {
                known if COMPONENTS.contains(&known) => kept.push(parameter),
                "shovel" => remarks.push(format!(
                    "shovel {vhost}/{name} is left out, as it would run at both brokers: set it here when it has ended there"
                )),
                "federation-upstream" => remarks.push(format!(
                    "federation upstream {vhost}/{name} is left out, as its links would run at both brokers: set it here when they have ended there"
                )),
                other => remarks.push(format!(
                    "parameter {vhost}/{name} is left out: there is no component {other} here"
                )),
            }
        }
        put(&mut value, "parameters", kept);
        Definitions { value, remarks }
    }

    /// These queues alone, by virtual host and name as they are named here, with what is bound to them and how.
    pub fn only(mut self, wanted: &BTreeSet<(String, String)>) -> Definitions {
        let mut queues = items(&mut self.value, "queues");
        queues.retain(|queue| wanted.contains(&key(queue, "name")));
        let mut bindings = items(&mut self.value, "bindings");
        bindings.retain(|binding| {
            let to_queue = text(binding, "destination_type") == "queue";
            to_queue && wanted.contains(&key(binding, "destination"))
        });
        let sources: BTreeSet<_> = bindings.iter().map(|b| key(b, "source")).collect();
        let mut exchanges = items(&mut self.value, "exchanges");
        exchanges.retain(|exchange| sources.contains(&key(exchange, "name")));
        let value = serde_json::json!({
            "queues": queues, "exchanges": exchanges, "bindings": bindings,
        });
        Definitions { value, ..self }
    }

    /// How many there are of each kind.
    pub fn counts(&self) -> String {
        let kinds = [
            "vhosts",
            "users",
            "exchanges",
            "queues",
            "bindings",
            "policies",
        ];
        let counts = kinds.iter().filter_map(|kind| {
            let items = self.value.get(kind)?.as_array()?;
            Some(format!("{} {kind}", items.len()))
        });
        counts.collect::<Vec<_>>().join(", ")
    }

    /// What is to be said about them, a line each.
    pub fn remarks(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.remarks.iter().take(REMARKS_MAX).cloned().collect();
        if self.remarks.len() > REMARKS_MAX {
            lines.push(format!(
                "and {} more like these",
                self.remarks.len() - REMARKS_MAX
            ));
        }
        lines
    }

    /// Imports them at the destination.
    ///
    /// # Errors
    /// It cannot be reached, or refuses one; those before it are imported then.
    pub async fn import(&self, destination: &Http, vhost: Option<&str>) -> Result<(), String> {
        let path = match vhost.map(quote) {
            None => "/definitions".to_owned(),
            Some(vhost) => {
                destination.put(&format!("/vhosts/{vhost}")).await?;
                format!("/definitions/{vhost}")
            }
        };
        for part in self.parts() {
            destination.post(&path, &part).await?;
        }
        Ok(())
    }

    /// The same in requests that are not too long, one after the other. Users come last: the password that this is done with may be
    /// another one then.
    fn parts(&self) -> Vec<Value> {
        // The version is in each: by it passwords are read.
        let some = |wanted: fn(&str) -> bool| -> Value {
            let fields = self.value.as_object().into_iter().flatten();
            let fields = fields.filter(|(name, value)| value.is_string() || wanted(name));
            fields
                .map(|(name, value)| (name.as_str(), value.clone()))
                .collect()
        };
        let first = some(|name| !OF_USERS.contains(&name) && !MANY.contains(&name));
        let mut parts = vec![first];
        for kind in MANY {
            let all = self.value.get(kind).and_then(Value::as_array);
            let requests = all.into_iter().flat_map(|all| all.chunks(OBJECTS_MAX));
            parts.extend(requests.map(|objects| serde_json::json!({kind: objects})));
        }
        parts.push(some(|name| OF_USERS.contains(&name)));
        parts
    }
}

/// One remark for each exchange that has bindings and is missing from the export. RabbitMQ omits
/// internal exchanges.
fn unexported_exchanges(export: &Value, bindings: &[Value]) -> Vec<String> {
    let exchanges = export.get("exchanges").and_then(Value::as_array);
    let exchanges = exchanges.into_iter().flatten();
    let exported: BTreeSet<_> = exchanges.map(|exchange| key(exchange, "name")).collect();
    let sources = bindings.iter().map(|binding| key(binding, "source"));
    let to_exchanges = bindings
        .iter()
        .filter(|b| text(b, "destination_type") == "exchange");
    let missing: BTreeSet<_> = sources
        .chain(to_exchanges.map(|binding| key(binding, "destination")))
        .filter(|bound| !exported.contains(bound))
        .filter(|(_, name)| !name.is_empty() && !name.starts_with("amq."))
        .collect();
    let remark = |(vhost, name): (String, String)| {
        format!(
            "exchange {vhost}/{name} is not exported by the source, as internal exchanges are not: \
             its bindings are skipped unless you declare it here first"
        )
    };
    missing.into_iter().map(remark).collect()
}

fn put(value: &mut Value, name: &str, items: Vec<Value>) {
    if let Some(slot) = value.get_mut(name) {
        *slot = Value::Array(items);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn many_objects_go_in_several_requests_and_users_last() {
        let many = |count| vec![json!({"name": "q"}); count];
        let told = Definitions {
            value: json!({
                "rabbit_version": "3.10.8", "users": many(1), "vhosts": many(3),
                "queues": many(OBJECTS_MAX + 1), "bindings": many(2),
            }),
            remarks: Vec::new(),
        };
        let parts = told.parts();
        let count = |part: &Value| {
            let kinds = ["users", "vhosts", "queues", "bindings"];
            kinds.map(|kind| part[kind].as_array().map_or(0, Vec::len))
        };
        let counts: Vec<[usize; 4]> = parts.iter().map(count).collect();
        assert_eq!(
            counts,
            [
                [0, 3, 0, 0],
                [0, 0, OBJECTS_MAX, 0],
                [0, 0, 1, 0],
                [0, 0, 0, 2],
                [1, 0, 0, 0],
            ]
        );
        assert_eq!(parts[4]["rabbit_version"], "3.10.8");
    }

    #[test]
    fn upstream_is_left_out_without_its_password_and_its_set_is_kept() {
        let parameter = |component: &str, value: Value| json!({"vhost": "/", "component": component, "name": "u", "value": value});
        let set = parameter("federation-upstream-set", json!([{"upstream": "u"}]));
        let upstream = parameter("federation-upstream", json!({"uri": "amqp://a:s3cret@h"}));
        let definitions = Definitions::of(json!({"parameters": [upstream, set]}));
        assert_eq!(definitions.value["parameters"], json!([set]));
        let remarks = definitions.remarks().join("\n");
        assert!(remarks.starts_with("federation upstream //u is left out"));
        assert!(!remarks.contains("s3cret"));
    }

    #[test]
    fn a_bound_exchange_that_the_export_omits_is_named_once() {
        let bound = |source: &str, to: &str| json!({"vhost": "/", "source": source, "destination": to, "destination_type": "exchange"});
        let remarks = Definitions::of(json!({
            "exchanges": [{"vhost": "/", "name": "x", "type": "topic"}],
            "bindings": [bound("x", "hidden"), bound("hidden", "x"), bound("amq.topic", "x")],
        }))
        .remarks();
        assert!(
            remarks.len() == 1 && remarks[0].contains("//hidden"),
            "{remarks:?}"
        );
    }

    #[test]
    fn what_cannot_be_here_goes_with_what_hangs_on_it_and_is_named() {
        let queue = |name: &str, arguments: Value| json!({"vhost": "/", "name": name, "arguments": arguments});
        let bound = |source: &str, to: &str| json!({"vhost": "/", "source": source, "destination": to, "destination_type": "queue"});
        let told = Definitions::of(json!({
            "rabbit_version": "3.10.8",
            "users": [{"name": "ann", "password_hash": "x"}],
            "queues": [
                queue("kept", json!({"x-expires": 5, "x-odd": 1})),
                queue("history", json!({"x-queue-type": "stream"})),
                queue("reply_0123456789abcdef0123456789abcdef", json!({})),
            ],
            "exchanges": [{"vhost": "/", "name": "x", "type": "topic"}, {"vhost": "/", "name": "later", "type": "x-recent-history"}],
            "bindings": [bound("x", "kept"), bound("x", "history"), bound("later", "kept")],
            "parameters": [
                {"vhost": "/", "component": "shovel", "name": "s", "value": {"src-uri": "amqp://u:s3cret@h"}},
                {"vhost": "/", "component": "vhost-limits", "name": "limits", "value": {"max-queues": 5}},
                {"vhost": "/", "component": "odd", "name": "o", "value": 1},
            ],
        }));
        assert_eq!(told.counts(), "1 users, 1 exchanges, 1 queues, 1 bindings");
        assert_eq!(told.value["bindings"], json!([bound("x", "kept")]));
        assert_eq!(told.value["parameters"].as_array().map(Vec::len), Some(1));
        assert_eq!(told.value["users"][0]["password_hash"], json!("x"));
        let remarks = told.remarks().join("\n");
        for word in ["x-odd", "x-recent-history", "shovel //s", "component odd"] {
            assert!(remarks.contains(word), "{word}: {remarks}");
        }
        assert!(!remarks.contains("s3cret"), "{remarks}");
        // Of a later run there is nothing but what is missing.
        let key = |name: &str| ("/".to_owned(), name.to_owned());
        let kept = told.only(&[key("kept"), key("other")].into());
        let names = |kind: &str| kept.value[kind].as_array().map_or(0, Vec::len);
        assert_eq!(
            ["queues", "exchanges", "bindings", "users"].map(names),
            [1, 1, 1, 0]
        );
    }
}
