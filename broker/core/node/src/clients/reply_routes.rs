//! Direct reply-to (a RabbitMQ extension): the reply consumers of this node.

use std::sync::Arc;

use leveret_queue::{Delivery, Link, Message};
use parking_lot::RwLock;
use rustc_hash::FxHashMap;

use crate::clients::outbox::Outbox;

/// A connection with this many undelivered bytes takes no more replies. The limit is needed because
/// reply publishers get no backpressure.
const REPLY_BYTES_MAX: usize = 64 << 20;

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

impl Taken {
    /// Decodes the answer of the consumer's node. No answer counts as `No`.
    pub(crate) fn of(answer: Option<&[u8]>) -> Taken {
        match answer {
            Some([1]) => Taken::Yes,
            Some([2]) => Taken::Gone,
            _ => Taken::No,
        }
    }
}

/// A connection's outbox and the connection's handle for the consumer.
type Consumer = (Arc<Outbox>, u64);

/// The direct reply-to consumers of this node, by token. A channel has at most one, which bounds
/// the map.
#[derive(Default)]
pub struct ReplyRoutes(RwLock<FxHashMap<Box<str>, Consumer>>);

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
            number: 0,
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
