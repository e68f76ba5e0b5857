//! Direct reply-to (a RabbitMQ extension): finds a reply's consumer by its token, on this node or
//! on a peer.

use std::sync::Arc;

use leveret_queue::{Delivery, Link, Message};
use parking_lot::RwLock;
use rustc_hash::FxHashMap;

use super::Node;
use crate::outbox::Outbox;
use crate::pending_reply::{Answer, PendingReply};
use crate::rpc::RequestKind;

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
    fn of(answer: Option<&[u8]>) -> Taken {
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

    /// Removes a reply consumer.
    pub fn remove(&self, token: &str) {
        self.0.write().remove(token);
    }

    /// Looks up the consumer for a token.
    pub fn find(&self, token: &str) -> Option<Consumer> {
        self.0.read().get(token).cloned()
    }
}

/// The id of the node that issued a token of the form `g<node id>.<random>`.
fn home_of(token: &str) -> Option<u64> {
    token.strip_prefix('g')?.split_once('.')?.0.parse().ok()
}

impl Node {
    /// Generates the token for a new reply consumer. In a cluster it contains the node's id.
    pub fn new_reply_token(&self) -> String {
        match self.cluster() {
            Some(cluster) => self.new_name(&format!("g{}.", cluster.id())),
            None => self.new_name("g1"),
        }
    }

    /// The peer that hosts a token's consumer, or `None` if the token is local or names no node.
    pub fn reply_home(&self, token: &str) -> Option<u64> {
        let cluster = self.cluster()?;
        home_of(token).filter(|home| *home != cluster.id())
    }

    /// Asks the peer `home` whether a reply consumer exists.
    pub fn find_reply_for(
        &self,
        home: u64,
        token: &str,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let Some(cluster) = self.cluster() else {
            return Some(Answer::Found(false));
        };
        let reply = Arc::clone(reply);
        let on_done = move |answer: Option<bytes::Bytes>| {
            let exists = answer.is_some_and(|bytes| bytes[..] == [1]);
            reply.answer(Answer::Found(exists));
        };
        cluster.request(
            home,
            RequestKind::Reply,
            token.as_bytes(),
            Box::new(on_done),
        );
        None
    }

    /// Sends a reply to its consumer on the peer `home`, which answers with the outcome.
    pub fn deliver_reply_for(
        &self,
        home: u64,
        token: &str,
        message: &Message,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let Some(cluster) = self.cluster().filter(|cluster| !cluster.has_exited(home)) else {
            return Some(Answer::Replied(Taken::Gone));
        };
        let reply = Arc::clone(reply);
        let on_done = move |answer: Option<bytes::Bytes>| {
            reply.answer(Answer::Replied(Taken::of(answer.as_deref())));
        };
        cluster.deliver_reply(home, token, message, Box::new(on_done));
        None
    }

    /// Sends a reply to its consumer on the peer `home` without asking for the outcome.
    pub fn send_reply(&self, home: u64, token: &str, message: &Message) {
        if let Some(cluster) = self.cluster() {
            cluster.send_reply(home, token, message);
        }
    }

    /// Delivers a reply to its consumer on this node.
    pub fn take_reply(&self, token: &str, message: Message) -> Taken {
        let Some((link, handle)) = self.reply_routes.find(token) else {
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_token_names_its_home_node() {
        assert_eq!(home_of("g12.abc"), Some(12));
        for other in ["", "spec", "g1abc", "g.abc", "gx.abc", "12.abc"] {
            assert_eq!(home_of(other), None, "{other}");
        }
    }
}
