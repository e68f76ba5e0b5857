//! A client's reads of the retained messages, and the check before it retains one.

use std::ops::Bound;
use std::sync::Arc;

use leveret_topology::StoredMessage;

use super::read;
use crate::session::{ClientSession, Fault};

/// Checks that the user may publish a message, which is a precondition of retaining it.
pub fn check_message(
    client: &mut ClientSession,
    exchange: &str,
    message: &StoredMessage,
) -> Result<(), Fault> {
    client.check_body_size(message.body.len() as u64)?;
    client.await_metadata()?;
    let (vhost, key) = (client.principal.vhost.clone(), message.key.as_bytes());
    client.check(|topology, actor| {
        let exchange = topology.check_publish(actor, &vhost, exchange, key)?;
        topology.check_routing_key(actor, exchange.resource(), key)
    })
}

/// Whether this very message is the retained one of its topic.
pub fn has_retained(client: &ClientSession, message: &StoredMessage) -> bool {
    read(client, |stored| {
        let mut later = stored.retained_from(Bound::Included(message.key.as_str()));
        later.next().is_some_and(|found| **found == *message)
    })
}

/// Up to `max` retained messages whose keys start with `prefix` and follow `after`, in the
/// order of their keys. A client may see only those that match one of its bindings.
pub fn retained(
    client: &ClientSession,
    prefix: &str,
    after: Option<&str>,
    max: usize,
) -> Vec<Arc<StoredMessage>> {
    read(client, |stored| {
        let found = stored.retained_from(after.map_or(Bound::Included(prefix), Bound::Excluded));
        found
            .take_while(|it| it.key.starts_with(prefix))
            .take(max)
            .cloned()
            .collect()
    })
}

/// Whether a message is retained under this key. It may have expired.
pub fn is_retained(client: &ClientSession, key: &str) -> bool {
    read(client, |stored| stored.is_retained(key))
}
