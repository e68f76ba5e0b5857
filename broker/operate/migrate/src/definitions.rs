//! Filters the source's definitions for import, with remarks on those that are unsupported.

use std::collections::BTreeSet;

use leveret_topology::{ExchangePlugin, ExchangeType, setting, takes_queue_argument};
use serde_json::{Map, Value};

use super::http::{Http, quote};
use super::{default_passwords, queues, text};

/// The parameter components that are imported.
const COMPONENTS: &[&str] = &["federation-upstream-set", "operator_policy", "vhost-limits"];

/// The maximum number of remarks shown. Further ones are only counted.
const REMARKS_MAX: usize = 200;

/// The maximum queues or bindings per request. A broker accepts 20 MB, which allows 2000 bytes
/// each.
const OBJECTS_MAX: usize = 10_000;
/// The kinds of object that may need several requests, in import order.
const MANY: [&str; 2] = ["queues", "bindings"];
/// The sections that describe users.
const OF_USERS: &[&str] = &["users", "permissions", "topic_permissions"];

/// The importable definitions of the source, and remarks about them.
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

/// An object's virtual host and name. The virtual host is empty in a single-vhost export.
fn key(item: &Value, name: &str) -> (String, String) {
    (text(item, "vhost").to_owned(), text(item, name).to_owned())
}

impl Definitions {
    /// Fetches the source's definitions, for an import at `destination`.
    ///
    /// # Errors
    /// The source is unreachable or refuses the request.
    pub async fn fetch(
        source: &Http,
        destination: &Http,
        vhost: Option<&str>,
        with_streams: bool,
    ) -> Result<Definitions, String> {
        let path = match vhost {
            Some(vhost) => format!("/definitions/{}", quote(vhost)),
            None => "/definitions".to_owned(),
        };
        let mut definitions = Definitions::of(source.get(&path).await?, with_streams);
        let remarks = default_passwords::hold_back(&mut definitions.value, destination).await;
        // They come first, because later remarks may be only counted.
        definitions.remarks.splice(..0, remarks);
        Ok(definitions)
    }

    fn of(mut value: Value, with_streams: bool) -> Definitions {
        let mut remarks = Vec::new();
        let mut gone: BTreeSet<(&str, (String, String))> = BTreeSet::new();
        let mut kept = Vec::new();
        for queue in items(&mut value, "queues") {
            let name = key(&queue, "name");
            let arguments = queue.get("arguments").and_then(Value::as_object);
            let kind = arguments.and_then(|a| a.get(setting::QUEUE_TYPE.argument)?.as_str());
            if queues::why_not(&name.1, kind.filter(|_| !with_streams), false).is_some() {
                // The reason is reported with the list of skipped queues.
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
            if name.1 == leveret_topology::PIN_EXCHANGE {
                gone.insert(("exchange", name));
                continue;
            }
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

    /// Keeps only the `wanted` queues, their bindings and the source exchanges of those. The keys
    /// are (virtual host, name) as the export spells them.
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

    /// Removes the queues and their bindings, which a live migration declares itself.
    pub fn without_queues(mut self) -> Definitions {
        let mut bindings = items(&mut self.value, "bindings");
        bindings.retain(|binding| text(binding, "destination_type") != "queue");
        put(&mut self.value, "bindings", bindings);
        put(&mut self.value, "queues", Vec::new());
        self
    }

    /// The exchanges to which some of `queues` are bound.
    pub fn exchanges_of(&self, vhost: &str, queues: &BTreeSet<&str>) -> BTreeSet<&str> {
        let bindings = self.value["bindings"].as_array().into_iter().flatten();
        let is_wanted = |it: &&Value| {
            ["", vhost].contains(&text(it, "vhost"))
                && text(it, "destination_type") == "queue"
                && queues.contains(text(it, "destination"))
        };
        bindings
            .filter(is_wanted)
            .map(|it| text(it, "source"))
            .collect()
    }

    /// A summary of the object counts by kind.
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

    /// The remarks for the user, one per line.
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

    /// Imports the definitions at the destination.
    ///
    /// # Errors
    /// The destination is unreachable or refuses an object. Earlier objects stay imported.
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

    /// Splits the definitions into requests of bounded size. Users come last, because importing
    /// them may change the password that the migration uses.
    pub fn parts(&self) -> Vec<Value> {
        // Each part includes the version, which determines how password hashes are read.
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
    fn large_imports_are_split_with_users_last() {
        let many = |count| vec![json!({"name": "q"}); count];
        let exported = Definitions {
            value: json!({
                "rabbit_version": "3.10.8", "users": many(1), "vhosts": many(3),
                "queues": many(OBJECTS_MAX + 1), "bindings": many(2),
            }),
            remarks: Vec::new(),
        };
        let parts = exported.parts();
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
        let definitions = Definitions::of(json!({"parameters": [upstream, set]}), false);
        assert_eq!(definitions.value["parameters"], json!([set]));
        let remarks = definitions.remarks().join("\n");
        assert!(remarks.starts_with("federation upstream //u is left out"));
        assert!(!remarks.contains("s3cret"));
    }

    #[test]
    fn a_bound_exchange_that_the_export_omits_is_named_once() {
        let bound = |source: &str, to: &str| json!({"vhost": "/", "source": source, "destination": to, "destination_type": "exchange"});
        let remarks = Definitions::of(
            json!({
                "exchanges": [{"vhost": "/", "name": "x", "type": "topic"}],
                "bindings": [bound("x", "hidden"), bound("hidden", "x"), bound("amq.topic", "x")],
            }),
            false,
        )
        .remarks();
        assert!(
            remarks.len() == 1 && remarks[0].contains("//hidden"),
            "{remarks:?}"
        );
    }

    #[test]
    fn unsupported_objects_and_their_dependents_are_dropped_and_reported() {
        let queue = |name: &str, arguments: Value| json!({"vhost": "/", "name": name, "arguments": arguments});
        let bound = |source: &str, to: &str| json!({"vhost": "/", "source": source, "destination": to, "destination_type": "queue"});
        let exported = Definitions::of(
            json!({
                "rabbit_version": "3.10.8",
                "users": [{"name": "ann", "password_hash": "x"}],
                "queues": [
                    queue("kept", json!({"x-expires": 5, "x-odd": 1})),
                    queue("history", json!({"x-queue-type": "stream"})),
                    queue("reply_0123456789abcdef0123456789abcdef", json!({})),
                ],
                "exchanges": [{"vhost": "/", "name": "x", "type": "topic"}, {"vhost": "/", "name": "later", "type": "x-lvc"}],
                "bindings": [bound("x", "kept"), bound("x", "history"), bound("later", "kept")],
                "parameters": [
                    {"vhost": "/", "component": "shovel", "name": "s", "value": {"src-uri": "amqp://u:s3cret@h"}},
                    {"vhost": "/", "component": "vhost-limits", "name": "limits", "value": {"max-queues": 5}},
                    {"vhost": "/", "component": "odd", "name": "o", "value": 1},
                ],
            }),
            false,
        );
        assert_eq!(
            exported.counts(),
            "1 users, 1 exchanges, 1 queues, 1 bindings"
        );
        assert_eq!(exported.value["bindings"], json!([bound("x", "kept")]));
        assert_eq!(
            exported.value["parameters"].as_array().map(Vec::len),
            Some(1)
        );
        assert_eq!(exported.value["users"][0]["password_hash"], json!("x"));
        let remarks = exported.remarks().join("\n");
        for word in ["x-odd", "x-lvc", "shovel //s", "component odd"] {
            assert!(remarks.contains(word), "{word}: {remarks}");
        }
        assert!(!remarks.contains("s3cret"), "{remarks}");
        // A later run imports only the missing objects.
        let key = |name: &str| ("/".to_owned(), name.to_owned());
        let kept = exported.only(&[key("kept"), key("other")].into());
        let names = |kind: &str| kept.value[kind].as_array().map_or(0, Vec::len);
        assert_eq!(
            ["queues", "exchanges", "bindings", "users"].map(names),
            [1, 1, 1, 0]
        );
    }
}
