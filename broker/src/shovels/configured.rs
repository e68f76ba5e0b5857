//! Reads a static shovel of `advanced.config`, in RabbitMQ's current or its pre-3.7 form.
//!
//! The term becomes the parameter of a dynamic shovel, plus the declarations for each side.

use leveret_amqp_codec::method::{ExchangeBind, ExchangeDeclare, QueueBind, QueueDeclare};
use leveret_amqp_codec::{FieldTable, Method, ShortStr};
use leveret_config::Term;
use leveret_shovel::definition::Definition;
use serde_json::{Map, Value};

/// The virtual host under which static shovels are listed.
pub(super) const VHOST: &str = "";

/// A static shovel's keys, with the corresponding fields of a dynamic one.
const FIELDS: &[(&str, &str)] = &[
    ("ack_mode", "ack-mode"),
    ("add_forward_headers", "dest-add-forward-headers"),
    ("add_timestamp_header", "dest-add-timestamp-header"),
    ("consumer_name", "src-consumer-name"),
    ("delete_after", "src-delete-after"),
    ("delete_after_duration", "src-delete-after-duration"),
    ("dest_exchange", "dest-exchange"),
    ("dest_routing_key", "dest-exchange-key"),
    ("exchange", "dest-exchange"),
    ("prefetch_count", "src-prefetch-count"),
    ("reconnect_delay", "reconnect-delay"),
    ("routing_key", "dest-exchange-key"),
    ("source_address", "src-address"),
    ("target_address", "dest-address"),
    ("unroutable", "dest-unroutable"),
];

type Parsed<T> = Result<T, String>;

/// Parses the term of a shovel.
pub(crate) fn parse(name: &str, term: &str) -> Parsed<Definition> {
    let mut shovel = Parts::default();
    shovel.add("src", &term.parse::<Term>()?)?;
    if !shovel.fields.contains_key("src-address") {
        (shovel.fields).insert("src-predeclared".to_owned(), true.into());
    }
    let mut definition = Definition::parse(VHOST, name, &shovel.fields.into())?;
    definition.src_declarations = shovel.src_declarations;
    definition.dest_declarations = shovel.dest_declarations;
    Ok(definition)
}

#[derive(Default)]
struct Parts {
    fields: Map<String, Value>,
    src_declarations: Vec<Method>,
    dest_declarations: Vec<Method>,
}

impl Parts {
    /// Adds a property list. `side` is `src` or `dest`.
    fn add(&mut self, side: &str, list: &Term) -> Parsed<()> {
        let properties = items(list)?.iter().map(property);
        let mut properties = properties.collect::<Parsed<Vec<_>>>()?;
        let names_queue = |source: &Term| {
            let keys = items(source).unwrap_or_default().iter().map(property);
            keys.flatten()
                .any(|(key, _)| matches!(key, "queue" | "source_address"))
        };
        let source = properties.iter().find(|(key, _)| *key == "source");
        if source.and_then(|(_, term)| *term).is_some_and(names_queue) {
            // The source's own queue overrides the one beside it, which is the older form.
            properties.retain(|(key, _)| *key != "queue");
        }
        for (key, term) in properties {
            let term = term.ok_or_else(|| format!("`{key}` has no value"))?;
            self.add_property(side, key, term)
                .map_err(|error| format!("{key}: {error}"))?;
        }
        Ok(())
    }

    fn add_property(&mut self, side: &str, key: &str, term: &Term) -> Parsed<()> {
        let (field, value) = match key {
            "source" | "sources" => return self.add("src", term),
            "destination" | "destinations" | "publish_fields" => return self.add("dest", term),
            "declarations" => {
                let methods = items(term)?
                    .iter()
                    .map(declaration)
                    .collect::<Parsed<_>>()?;
                match side {
                    "src" => self.src_declarations = methods,
                    _ => self.dest_declarations = methods,
                }
                return Ok(());
            }
            "uris" | "broker" | "brokers" => (format!("{side}-uri"), json(term)?),
            "protocol" | "queue" => (format!("{side}-{key}"), json(term)?),
            "consumer_args" => ("src-consumer-args".to_owned(), object(term)?.into()),
            "properties" | "application_properties" | "message_annotations" => {
                // Only their presence counts: the shovel warns that it ignores them.
                let given = items(term)?
                    .first()
                    .map(|_| (key.to_owned(), Value::from("")));
                (
                    format!("dest-{}", key.replace('_', "-")),
                    Map::from_iter(given).into(),
                )
            }
            "publish_properties" => ("dest-publish-properties".to_owned(), object(term)?.into()),
            _ => {
                let known = FIELDS.iter().find(|(known, _)| *known == key);
                (
                    known.ok_or("the key is not supported")?.1.to_owned(),
                    json(term)?,
                )
            }
        };
        self.fields.insert(field, value);
        Ok(())
    }
}

fn items(term: &Term) -> Parsed<&[Term]> {
    match term {
        Term::List(items) => Ok(items),
        _ => Err("expected a list".to_owned()),
    }
}

/// Splits `key`, `{key, Value}` or the table entry `{<<"key">>, type, Value}`.
fn property(term: &Term) -> Parsed<(&str, Option<&Term>)> {
    let parts = match term {
        Term::Atom(key) => return Ok((key, None)),
        Term::Tuple(parts) => parts.as_slice(),
        _ => &[],
    };
    match parts {
        [Term::Atom(key), value] | [Term::Text(key), Term::Atom(_), value] => {
            Ok((key, Some(value)))
        }
        _ => Err("expected `{key, Value}`".to_owned()),
    }
}

/// Converts a property list or a table. A key without a value is true.
fn object(term: &Term) -> Parsed<Map<String, Value>> {
    let entries = items(term)?.iter().map(|item| {
        let (key, value) = property(item)?;
        let value = match value {
            Some(table) if key == "arguments" => object(table)?.into(),
            Some(value) => json(value)?,
            None => true.into(),
        };
        Ok((key.to_owned(), value))
    });
    entries.collect()
}

fn json(term: &Term) -> Parsed<Value> {
    match term {
        Term::Atom(word) => Ok(word
            .parse()
            .map_or_else(|_| word.replace('_', "-").into(), Value::Bool)),
        Term::Number(number) => number.parse().map_err(|_| "invalid number".to_owned()),
        Term::Text(text) => Ok(text.as_str().into()),
        Term::List(items) => items.iter().map(json).collect(),
        Term::Tuple(_) | Term::Opaque => {
            Err("expected a text, a number, an atom or a list".to_owned())
        }
    }
}

/// The fields of a declaration that have not been read yet.
struct Fields(Map<String, Value>);

impl Fields {
    fn text(&mut self, key: &str) -> Parsed<ShortStr> {
        match self.0.remove(key) {
            None => Ok(ShortStr::default()),
            Some(Value::String(text)) if text.len() <= usize::from(u8::MAX) => {
                Ok(ShortStr::truncated(text.as_bytes()))
            }
            Some(_) => Err(format!("`{key}` takes a text of up to 255 bytes")),
        }
    }

    fn flag(&mut self, key: &str) -> Parsed<bool> {
        let value = self
            .0
            .remove(key)
            .map_or(Some(false), |value| value.as_bool());
        value.ok_or_else(|| format!("`{key}` takes true or false"))
    }

    fn arguments(&mut self) -> Parsed<FieldTable> {
        match self.0.remove("arguments") {
            Some(Value::Object(table)) => Ok(leveret_topology::arguments_from_json(&table)?
                .as_table()
                .clone()),
            _ => Ok(FieldTable::new()),
        }
    }
}

fn declaration(term: &Term) -> Parsed<Method> {
    let (name, list) = property(term)?;
    let mut fields = Fields(list.map(object).transpose()?.unwrap_or_default());
    let arguments = fields.arguments()?;
    let method = match name {
        "queue.declare" => Method::from(QueueDeclare {
            queue: fields.text("queue")?,
            passive: fields.flag("passive")?,
            durable: fields.flag("durable")?,
            exclusive: fields.flag("exclusive")?,
            auto_delete: fields.flag("auto_delete")?,
            arguments,
            ..Default::default()
        }),
        "exchange.declare" => {
            fields.0.entry("type").or_insert("direct".into());
            Method::from(ExchangeDeclare {
                exchange: fields.text("exchange")?,
                kind: fields.text("type")?,
                passive: fields.flag("passive")?,
                durable: fields.flag("durable")?,
                auto_delete: fields.flag("auto_delete")?,
                internal: fields.flag("internal")?,
                arguments,
                ..Default::default()
            })
        }
        "queue.bind" => Method::from(QueueBind {
            queue: fields.text("queue")?,
            exchange: fields.text("exchange")?,
            routing_key: fields.text("routing_key")?,
            arguments,
            ..Default::default()
        }),
        "exchange.bind" => Method::from(ExchangeBind {
            destination: fields.text("destination")?,
            source: fields.text("source")?,
            routing_key: fields.text("routing_key")?,
            arguments,
            ..Default::default()
        }),
        _ => return Err(format!("`{name}` is not supported")),
    };
    match fields.0.keys().next() {
        Some(key) => Err(format!("`{name}` has no field `{key}`")),
        None => Ok(method),
    }
}
