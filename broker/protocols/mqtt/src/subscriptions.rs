//! A connection's copy of its session's subscriptions, which gives each delivery its options.
//!
//! The exchange has routed the message before. The originals are the bindings of the session's two
//! queues and, for shared subscriptions, the notes in the stored session.

use std::collections::BTreeMap;

use leveret_amqp_codec::{FieldTable, FieldValue};
use leveret_topology::Name;

use crate::message::Envelope;
use crate::note::Summary;
use crate::packet::Options;
use crate::packet::properties::{self, SUBSCRIPTION_ID, Value};
use crate::packet::wire::VARINT_MAX;
use crate::topic::{self, Filter};

/// The consumer tags of the session's queue for QoS 0, and of that for QoS 1 and 2. They are also
/// the ends of the queues' names. The tag of a shared queue is its name.
pub(crate) const TAGS: [&str; 2] = ["qos0", "qos1"];
const ARGUMENT: &str = "x-mqtt-subscription-opts";

/// The queue that a delivery comes from.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Source {
    /// One of the session's queues, as an index of [`TAGS`].
    Own(usize),
    Shared(Name),
}

impl Source {
    #[inline]
    pub fn of_tag(tag: &[u8]) -> Source {
        match TAGS.iter().position(|it| it.as_bytes() == tag) {
            Some(index) => Source::Own(index),
            None => Source::Shared((*String::from_utf8_lossy(tag)).into()),
        }
    }

    pub fn tag(&self) -> &[u8] {
        match self {
            Source::Own(index) => TAGS[*index].as_bytes(),
            Source::Shared(name) => name.as_bytes(),
        }
    }
}

impl Options {
    /// The index of the session's queue for this subscription.
    pub fn queue(&self) -> usize {
        self.qos.min(1).into()
    }

    fn has_extras(&self) -> bool {
        self.no_local || self.retain_as_published || self.id != 0
    }

    /// The binding's arguments. Before version 5 it has none if its queue says everything.
    pub fn to_arguments(self, is_v5: bool) -> FieldTable {
        let (mut arguments, mut table) = (FieldTable::new(), FieldTable::new());
        if is_v5 || self.qos == 2 || self.has_extras() {
            if self.id != 0 {
                table.insert("id", i64::from(self.id));
            }
            table.insert("no-local", self.no_local);
            table.insert("qos", i64::from(self.qos));
            table.insert("retain-as-published", self.retain_as_published);
            table.insert("retain-handling", i64::from(self.retain_handling));
            arguments.insert(ARGUMENT, table);
        }
        arguments
    }

    pub fn from_arguments(arguments: &FieldTable, queue: usize) -> Options {
        let field = |name: &str| match arguments.get(ARGUMENT) {
            Some(FieldValue::Table(table)) => table.get(name),
            _ => None,
        };
        let number = |name| field(name).and_then(FieldValue::as_integer).unwrap_or(0);
        Options {
            qos: if queue == 0 {
                0
            } else {
                number("qos").clamp(1, 2) as u8
            },
            no_local: field("no-local") == Some(&FieldValue::Bool(true)),
            retain_as_published: field("retain-as-published") == Some(&FieldValue::Bool(true)),
            retain_handling: 0,
            id: number("id").clamp(0, VARINT_MAX as i64) as u32,
        }
    }

    /// The stored note of a shared subscription with this binding key.
    pub fn to_note(self, key: &str) -> String {
        serde_json::json!([key, self.qos, self.retain_as_published, self.id]).to_string()
    }

    pub fn from_note(note: &str) -> Option<(Name, Options)> {
        let (key, qos, retain_as_published, id) = serde_json::from_str(note).ok()?;
        Some((
            key,
            Options {
                qos,
                retain_as_published,
                id,
                ..Options::default()
            },
        ))
    }
}

/// The flags of a PUBLISH for the client.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Grant {
    pub qos: u8,
    pub retain: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    pub client_id: Name,
    /// By binding key.
    exact: BTreeMap<Name, Options>,
    /// By a number that rises with each subscription.
    wildcards: BTreeMap<u64, (Name, Options)>,
    /// Those numbers by binding key.
    wildcard_numbers: BTreeMap<Name, u64>,
    /// The binding keys and options by queue.
    shared: BTreeMap<Name, (Name, Options)>,
    /// The subscriptions of each of the session's own queues.
    pub summaries: [Summary; 2],
    /// Some subscription has had an option besides its QoS.
    has_extras: bool,
    has_no_local: bool,
}

impl Subscriptions {
    pub fn count(&self) -> usize {
        self.exact.len() + self.wildcards.len() + self.shared.len()
    }

    /// The client id, if the client's messages must carry it.
    #[inline]
    pub fn publisher(&self) -> Option<&str> {
        self.has_no_local.then_some(&self.client_id)
    }

    pub fn contains(&self, filter: &Filter) -> bool {
        match &filter.shared {
            Some(queue) => self.shared.contains_key(queue),
            None => self.queue_of(&filter.key).is_some(),
        }
    }

    /// The index of the queue of a subscription that is not shared.
    pub fn queue_of(&self, key: &Name) -> Option<usize> {
        let wildcard = || Some(&self.wildcards.get(self.wildcard_numbers.get(key)?)?.1);
        self.exact.get(key).or_else(wildcard).map(Options::queue)
    }

    /// Adds or replaces a subscription, or without options removes it.
    pub fn set(&mut self, filter: &Filter, options: Option<Options>) {
        self.has_extras |= options.is_some_and(|it| it.has_extras());
        self.has_no_local |= options.is_some_and(|it| it.no_local);
        if filter.shared.is_none() {
            if let Some(queue) = self.queue_of(&filter.key) {
                self.summaries[queue].remove(&filter.key);
            }
            if let Some(options) = options {
                self.summaries[options.queue()].add(&filter.key);
            }
        }
        let entry = options.map(|options| (filter.key.clone(), options));
        if let Some(queue) = &filter.shared {
            self.shared.remove(queue);
            self.shared
                .extend(entry.map(|entry| (queue.clone(), entry)));
        } else if topic::wildcard_prefix(&filter.key).is_some() {
            if let Some(number) = self.wildcard_numbers.remove(&filter.key) {
                self.wildcards.remove(&number);
            }
            if let Some(entry) = entry {
                let number = self.wildcards.last_key_value().map_or(0, |it| it.0 + 1);
                self.wildcard_numbers.insert(filter.key.clone(), number);
                self.wildcards.insert(number, entry);
            }
        } else {
            self.exact.remove(&filter.key);
            self.exact.extend(entry);
        }
    }

    /// Whether the way of sending a message depends on the subscriptions that it matches.
    #[inline]
    fn needs_matches(&self, message: &Envelope<'_>) -> bool {
        self.has_extras || message.key.starts_with(b"$") || message.qos >= 2
    }

    /// The most filters that [`Subscriptions::grant`] tests a message against.
    #[inline]
    pub fn tested_filters(&self, message: &Envelope<'_>) -> usize {
        if self.needs_matches(message) {
            self.wildcards.len()
        } else {
            0
        }
    }

    /// Decides how a message is sent, and appends its subscription identifiers to `properties`.
    /// Returns `None` if the client must not get it.
    #[inline]
    pub fn grant(
        &self,
        source: &Source,
        message: &Envelope<'_>,
        properties: &mut Vec<u8>,
    ) -> Option<Grant> {
        // This also serves an operator's binding, and a backlog whose subscription has ended.
        let plain = Grant {
            qos: message.qos.min((*source != Source::Own(0)).into()),
            retain: message.retained_for.is_some(),
        };
        let is_system = message.key.starts_with(b"$");
        let (mut grant, mut is_matched) = (None::<Grant>, false);
        let levels = topic::Levels::of(message.key);
        let mut add = |key: &Name, options: &Options| {
            let key = key.as_bytes();
            if message.retained_for.is_some_and(|filter| filter != key)
                || !levels.match_binding(key)
            {
                return;
            }
            is_matched = true;
            if options.id != 0 {
                properties::put(properties, SUBSCRIPTION_ID, Value::Number(options.id));
            }
            if options.no_local && message.client_id == Some(self.client_id.as_bytes()) {
                return;
            }
            let grant = grant.get_or_insert_default();
            grant.qos = grant.qos.max(options.qos.min(message.qos));
            grant.retain |= plain.retain || options.retain_as_published && message.retain;
        };
        match source {
            Source::Own(_) if !self.needs_matches(message) => {}
            Source::Own(queue) => {
                let exact = std::str::from_utf8(message.key)
                    .ok()
                    .and_then(|key| self.exact.get_key_value(key));
                let all = self
                    .wildcards
                    .values()
                    .map(|it| (&it.0, &it.1))
                    .chain(exact);
                all.filter(|it| it.1.queue() == *queue)
                    .for_each(|(key, options)| add(key, options));
            }
            Source::Shared(queue) => self
                .shared
                .get(queue)
                .into_iter()
                .for_each(|(key, options)| add(key, options)),
        }
        if is_matched || is_system {
            grant
        } else {
            Some(plain)
        }
    }
}
