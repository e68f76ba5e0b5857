//! Passes the settings for message keys, rates and backoff from the metadata to the queue machines.

use std::borrow::Cow;
use std::sync::Arc;

use leveret_amqp_codec::PropertiesRef;
use leveret_body_store::dispatch_rules::DispatchRules;
use leveret_queue::Message;
use leveret_queue::dispatch::{KeyRules, KeySource, Rate, Rules};
use leveret_topology::{MessageKey, Outcome, QueueInfo, Topology};

#[derive(Debug)]
struct Source(MessageKey);

/// A header as a key. An integer is its decimal digits, because clients choose different widths for
/// it, and MQTT and STOMP send only text.
fn header<'a>(properties: PropertiesRef<'a>, name: &str) -> Option<Cow<'a, [u8]>> {
    let field = properties.headers()?.get(name.as_bytes())?;
    let has_length = matches!(field.tag, b'S' | b'x' | b'A' | b'F');
    let number = (!has_length).then(|| field.value().ok()?.as_integer());
    Some(number.flatten().map_or(field.raw.into(), |value| {
        value.to_string().into_bytes().into()
    }))
}

impl KeySource for Source {
    fn key<'a>(&self, message: &'a Message) -> Cow<'a, [u8]> {
        let (_, routing_key, properties, _) = message.content();
        let properties = PropertiesRef::new(properties);
        let key = match &self.0 {
            MessageKey::RoutingKey => Some(routing_key.into()),
            MessageKey::Header(name) => header(properties, name),
            // AMQP 1.0 and MQTT store a binary or long id in this header.
            MessageKey::CorrelationId => (properties.correlation_id().map(Cow::from))
                .or_else(|| header(properties, "x-correlation-id")),
            MessageKey::UserId => properties.user_id().map(Cow::from),
            MessageKey::AppId | MessageKey::GroupId => properties.app_id().map(Cow::from),
        };
        key.unwrap_or_default()
    }

    fn name(&self) -> String {
        self.0.to_string()
    }
}

fn rules_of(topology: &Topology, queue: &QueueInfo) -> Rules {
    let (settings, mut rules) = (topology.dispatch(queue), Rules::default());
    rules.rate = settings.delivery_rate.map(Rate::per_second);
    rules.is_backoff_exponential = settings.is_backoff_exponential;
    rules.keys = settings.message_key.map(|key| {
        let mut keys = KeyRules::new(Arc::new(Source(key)));
        keys.concurrency = settings.key_concurrency;
        keys.is_fair = settings.is_fair;
        keys.rate = settings.key_delivery_rate.map(Rate::per_second);
        keys
    });
    rules
}

/// Takes the rules of all queues from a topology that replaces the previous one.
pub(crate) fn load(rules: &DispatchRules, topology: &Topology) {
    rules.replace(
        topology
            .queues()
            .map(|queue| (queue.id, rules_of(topology, queue))),
    );
}

/// Follows an applied command.
pub(super) fn update(rules: &DispatchRules, outcome: &Outcome, topology: &Topology) {
    let changed = outcome.queues_changed.iter().map(|change| &change.after);
    for queue in outcome.queues_created.iter().chain(changed) {
        rules.set(queue.id, rules_of(topology, queue));
    }
    for queue in &outcome.queues_deleted {
        rules.set(queue.id, Rules::default());
    }
}
