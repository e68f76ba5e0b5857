//! The headers by which a moved message keeps its route and passes deduplication windows.

use leveret_protocol::PropertiesRef;
use leveret_protocol::properties::PropertiesEdit;
use leveret_topology::{Actor, DedupBy, Permission, QueueInfo, Resource};

use super::consume::with_header;
use crate::connection::{Core, Fault};

const MOVES: &str = "x-leveret-moves";
const ORIGIN: &str = "x-leveret-origin";

/// Counts a move out of a queue with a deduplication window. The count is part of the message's
/// key, so the queue takes the message again if it is moved back.
pub(super) fn count_move(core: &Core, queue: &QueueInfo, properties: &[u8]) -> Option<Vec<u8>> {
    let raw = PropertiesRef::new(properties);
    // The queue of an exchange link holds copies, which never return to it.
    raw.message_id()
        .filter(|_| !queue.name.starts_with("federation: "))?;
    let rules = core
        .node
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
/// header. The user must be allowed to write to the exchange.
pub(super) fn origin(core: &mut Core, properties: &[u8]) -> Result<Option<[Vec<u8>; 3]>, Fault> {
    let Some(origin) = core
        .is_migration
        .then(|| split_origin(properties))
        .flatten()
    else {
        return Ok(None);
    };
    let name = String::from_utf8_lossy(&origin[0]);
    core.authorized(|core| {
        let actor = Actor {
            user: &core.session.user,
            connection: None,
            variables: &[],
        };
        let exchange = Resource::exchange(&core.session.vhost, &name);
        core.node
            .topology()
            .check_permission(&actor, exchange, Permission::Write)
    })?;
    Ok(Some(origin))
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
        None => edit.remove(leveret_protocol::properties::Property::Headers),
    };
    Some([part(0)?.to_vec(), part(1)?.to_vec(), edit.to_bytes()])
}
