//! Direct reply-to (a RabbitMQ extension): the reply consumers of this node.

use std::hash::BuildHasher;
use std::sync::Arc;

use leveret_bytes::NodeId;
use leveret_queue::{Delivery, Link, Message};
use parking_lot::RwLock;
use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::clients::outbox::Outbox;

/// A connection with this many undelivered bytes takes no more replies. The limit is needed because
/// reply publishers get no backpressure.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// The name of the pseudo-queue.
pub const PSEUDO_QUEUE: &[u8] = b"amq.rabbitmq.reply-to";

/// The most reply addresses among the routing keys of one message.
pub(crate) const ADDRESSES_MAX: usize = 100;

/// Returns the token if the message is published to a reply address.
#[inline]
pub(crate) fn token<'a>(exchange: &[u8], routing_key: &'a [u8]) -> Option<&'a str> {
    if !exchange.is_empty() {
        return None;
    }
    let rest = routing_key.strip_prefix(PSEUDO_QUEUE)?.strip_prefix(b".")?;
    std::str::from_utf8(rest).ok()
}

/// The tokens of the reply addresses among `keys`, sorted and each once.
pub(crate) fn tokens<'a>(exchange: &[u8], keys: impl Iterator<Item = &'a [u8]>) -> Vec<&'a str> {
    let mut tokens = Vec::from_iter(keys.filter_map(|key| token(exchange, key)));
    tokens.sort_unstable();
    tokens.dedup();
    tokens
}

/// The id of the node that issued a token of the form `g<node id>.<random>`.
pub(crate) fn home_of(token: &str) -> Option<NodeId> {
    token
        .strip_prefix('g')?
        .split_once('.')?
        .0
        .parse()
        .map(NodeId)
        .ok()
}

/// The `number` of each delivery to this token. It tells a channel's reply consumers apart, because
/// the routing key of a copy for `CC` or `BCC` names another address.
pub(crate) fn delivery_number(token: &str) -> u64 {
    FxBuildHasher.hash_one(token)
}

/// The outcome of delivering a direct reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Taken {
    /// The reply is in the consumer's outbox.
    Yes = 1,
    /// The consumer does not exist.
    Gone = 2,
    /// The consumer reads too slowly, or its node is unreachable.
    No = 3,
}

/// A connection's outbox and the connection's handle for the consumer.
type Consumer = (Arc<Outbox>, u64);

/// The direct reply-to consumers of this node, by token. A channel has at most one, which bounds
/// the map.
#[derive(Default)]
pub(crate) struct ReplyRoutes(RwLock<FxHashMap<Box<str>, Consumer>>);

impl std::fmt::Debug for ReplyRoutes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ReplyRoutes({})", self.0.read().len())
    }
}

impl ReplyRoutes {
    /// Registers a channel's reply consumer.
    pub fn insert(&self, token: &str, outbox: Arc<Outbox>, handle: u64) {
        self.0.write().insert(token.into(), (outbox, handle));
    }

    /// Delivers a reply to its consumer on this node.
    pub(crate) fn take_reply(&self, token: &str, message: Message) -> Taken {
        let Some((link, handle)) = self.find(token) else {
            return Taken::Gone;
        };
        if link.queued_bytes() >= REPLY_BYTES_MAX {
            return Taken::No;
        }
        link.deliver(&mut vec![Delivery {
            handle,
            number: delivery_number(token),
            seq: 0,
            message,
            redelivered: false,
            delivery_count: None,
            turn: 0,
        }]);
        Taken::Yes
    }

    /// Removes a reply consumer.
    pub fn remove(&self, token: &str) {
        self.0.write().remove(token);
    }

    /// Looks up the consumer for a token.
    pub fn find(&self, token: &str) -> Option<Consumer> {
        self.0.read().get(token).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_token_names_its_home_node() {
        assert_eq!(home_of("g12.abc"), Some(NodeId(12)));
        for other in ["", "spec", "g1abc", "g.abc", "gx.abc", "12.abc"] {
            assert_eq!(home_of(other), None, "{other}");
        }
    }
}
