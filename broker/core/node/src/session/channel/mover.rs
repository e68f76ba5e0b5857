//! The headers by which a moved message keeps its route and passes deduplication windows.

use leveret_amqp_codec::properties::PropertiesEdit;
use leveret_amqp_codec::{FieldValue, PropertiesRef};
use leveret_amqp10_codec::hidden_keys;
use leveret_bytes::ClusterFeature;
use leveret_topology::{DedupBy, QueueInfo};

use super::consume::with_header;
use crate::Attributes;
use crate::queues::routing_keys::all_keys;
use crate::session::{ClientSession, Fault};

const MOVES: &str = "x-leveret-moves";
const ORIGIN: &str = "x-leveret-origin";

/// The tags that let a mover on another broker see hidden routing keys. Any client can call itself a
/// mover, but a policymaker could also set a shovel here.
const TRUSTED_TAGS: [&str; 3] = ["administrator", "impersonator", "policymaker"];

impl ClientSession {
    /// Whether every queue takes back what a mover has set aside, without counting a delivery.
    pub fn takes_messages_back(&self) -> bool {
        ClusterFeature::GivenBackMessages.is_on(&self.base)
    }

    /// Gives a mover's deliveries the header `BCC`, if its user may see those keys.
    pub fn deliver_hidden_keys(&mut self) {
        let has_tag = |tag| self.login.has_tag(&self.principal.user, tag);
        self.deliveries.gets_hidden_keys =
            self.principal.carries_originals || TRUSTED_TAGS.into_iter().any(has_tag);
    }
}

/// Adds the hidden routing keys as the header `BCC`. `None` if the message has no such keys.
pub(super) fn with_bcc(properties: &[u8]) -> Option<Vec<u8>> {
    let keys = hidden_keys(properties).map(|key| FieldValue::LongStr(key.to_vec()));
    let keys = Vec::from_iter(keys);
    if keys.is_empty() {
        return None;
    }
    let mut headers = PropertiesRef::new(properties).decode_headers().ok()?;
    headers.insert("BCC", keys);
    Some(PropertiesEdit::new(properties).headers(&headers).to_bytes())
}

/// Counts a move out of a queue with a deduplication window. The count is part of the message's
/// key, so the queue takes the message again if it is moved back.
pub(super) fn count_move(
    client: &ClientSession,
    queue: &QueueInfo,
    properties: &[u8],
) -> Option<Vec<u8>> {
    let raw = PropertiesRef::new(properties);
    // The queue of an exchange link holds copies, which never return to it.
    raw.message_id()
        .filter(|_| !queue.name.starts_with("federation: "))?;
    let rules = client
        .base
        .topology()
        .vhost(&queue.vhost)?
        .dedup_rules("", queue);
    rules.iter().find(|rule| rule.by == DedupBy::MessageId)?;
    let before = raw
        .headers()
        .and_then(|all| all.get(MOVES.as_bytes())?.value().ok()?.as_integer());
    Some(with_header(
        properties,
        MOVES,
        before.unwrap_or(0).wrapping_add(1),
    ))
}

/// The exchange and routing key that a migrated message had, and its properties without that
/// header. The user must be allowed to write that key to that exchange and to `exchange`.
pub(super) fn origin(
    client: &mut ClientSession,
    exchange: &[u8],
    properties: &[u8],
) -> Result<Option<[Vec<u8>; 3]>, Fault> {
    let Some(origin) = client
        .principal
        .is_migration
        .then(|| split_origin(properties))
        .flatten()
    else {
        return Ok(None);
    };
    // A delayed exchange routes the message by its stored key when it is due.
    client.check_routing_keys([&origin[0][..], exchange].map(|it| (it, &origin[1][..])))?;
    Ok(Some(origin))
}

/// Whether a mover's message was unroutable because its exchange had no bindings, and not because
/// they filtered it out.
pub(super) fn is_unbound(
    client: &ClientSession,
    exchange: &[u8],
    key: &[u8],
    properties: &[u8],
) -> bool {
    let (vhost, name) = (&client.principal.vhost, String::from_utf8_lossy(exchange));
    let topology = client.base.topology();
    let alternate = topology
        .exchange(vhost, &name)
        .and_then(|it| topology.exchange(vhost, it.alternate_exchange.as_ref()?));
    let has_rule = alternate.is_some()
        || topology
            .vhost(vhost)
            .is_some_and(|it| it.binding_count(&name) > 0);
    drop(topology);
    // The first binding may have been added since the message was routed.
    let routes_now = || {
        let keys = all_keys(key, properties, 0);
        let (queues, _) = crate::queues::route_own_checked(
            &client.base,
            vhost,
            &name,
            &Vec::from_iter(keys.iter().map(Vec::as_slice)),
            &Attributes::new(&PropertiesRef::new(properties)),
        );
        !queues.is_empty()
    };
    !has_rule || routes_now()
}

fn split_origin(properties: &[u8]) -> Option<[Vec<u8>; 3]> {
    let mut headers = PropertiesRef::new(properties).decode_headers().ok()?;
    let origin = headers.remove(ORIGIN)?;
    let part = |at: usize| {
        origin
            .as_array()?
            .get(at)?
            .as_longstr()
            .filter(|it| it.len() <= 255)
    };
    let edit = PropertiesEdit::new(properties);
    let edit = match headers.iter().next() {
        Some(_) => edit.headers(&headers),
        None => edit.remove(leveret_amqp_codec::properties::Property::Headers),
    };
    Some([part(0)?.to_vec(), part(1)?.to_vec(), edit.to_bytes()])
}
