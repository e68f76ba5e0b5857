//! Questions that a connection asks about the other nodes. A standalone node answers them at once.

use std::sync::Arc;

use leveret_bytes::NodeId;
use leveret_cluster::pace::Timings;
use leveret_queue::Message;
use leveret_topology::OwnerId;

use crate::clients::pending_reply::{Answer, PendingReply};
use crate::clients::reply_routes::home_of;
use crate::replicas::mode::Mode;
use crate::replicas::rpc::{DeliverReply, HasReplyConsumer, QuietClients};
use crate::{Base, InUse, Taken};

/// What this node knows about the connection that owns an exclusive queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnerStatus {
    /// The queue stays: its owner is connected, or it has none.
    Connected,
    /// The queue has been deleted.
    Gone,
    /// The owner may have disconnected. Its node knows.
    Unknown(OwnerId),
}

/// The other nodes, as sessions see them.
pub(crate) struct Peers {
    base: Arc<Base>,
    mode: Arc<Mode>,
}

impl Peers {
    pub(super) fn new(base: &Arc<Base>, mode: &Arc<Mode>) -> Peers {
        Peers {
            base: Arc::clone(base),
            mode: Arc::clone(mode),
        }
    }

    /// Makes a connection's number on this node unique among all nodes and their restarts.
    pub(super) fn owner_id(&self, number: u64) -> OwnerId {
        match self
            .mode
            .member()
            .map(|cluster| cluster.groups.session_id())
        {
            Some(process) => OwnerId::of_node(process.node, process.boot, number),
            None => OwnerId::of_node(NodeId(0), self.base.now_ms(), number),
        }
    }

    /// Whether a connection can only be open on this node.
    pub(super) fn is_local(&self, owner: OwnerId) -> bool {
        self.mode
            .is_standalone_or(|cluster| cluster.groups.id() == owner.node())
    }

    /// Whether this node leads the metadata group, or is standalone.
    pub(super) fn leads_metadata(&self) -> bool {
        self.mode
            .is_standalone_or(|cluster| cluster.groups.metadata_leader().is_some())
    }

    /// The measured syncs and round trips of the cluster.
    pub(super) fn timings(&self) -> Timings {
        let peers = self.mode.member().map(|cluster| cluster.rpc.peers());
        peers.map(|peers| peers.timings()).unwrap_or_default()
    }

    /// Asks the other nodes to answer if they have quiet clients.
    pub(super) fn ask_for_quiet_clients(&self) {
        if let Some(cluster) = self.mode.member() {
            for node in cluster.rpc.others() {
                cluster.rpc.send_quiet_clients(node, QuietClients::Poll);
            }
        }
    }

    /// Whether this node is connected to a majority of its cluster, or is standalone.
    pub fn has_quorum(&self) -> bool {
        self.mode
            .is_standalone_or(|cluster| !cluster.detector.is_cut_off())
    }

    /// Asks the other nodes for their connection and channel counts. The answer is `InUse`.
    pub(crate) fn in_use_elsewhere_for(
        &self,
        user: &str,
        vhost: &str,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let Some(cluster) = self.mode.member() else {
            return Some(Answer::InUse(InUse::default()));
        };
        let reply = Arc::clone(reply);
        let on_done = move |in_use| reply.answer(Answer::InUse(in_use));
        cluster.rpc.in_use_elsewhere(user, vhost, on_done);
        None
    }

    /// The status of the owner of a queue that was refused to a client as exclusive.
    ///
    /// In a cluster the delete of an exclusive queue lags behind the close of its connection, and
    /// the same client may already have reconnected.
    pub(crate) fn exclusive_owner_status(&self, vhost: &str, queue: &str) -> OwnerStatus {
        if self.mode.is_standalone() {
            return OwnerStatus::Connected;
        }
        match self.base.topology().queue(vhost, queue) {
            Some(queue) => queue
                .exclusive_owner
                .map_or(OwnerStatus::Connected, OwnerStatus::Unknown),
            None => OwnerStatus::Gone,
        }
    }

    /// Asks whether a connection, on any node, is still open. The answer is `Found`.
    pub(crate) fn find_owner_for(
        &self,
        owner: OwnerId,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let Some(cluster) = self.mode.member() else {
            return Some(Answer::Found(true));
        };
        let reply = Arc::clone(reply);
        cluster
            .rpc
            .find_owner(owner, move |is_open| reply.answer(Answer::Found(is_open)));
        None
    }

    /// Generates the token for a new reply consumer. In a cluster it contains the node's id.
    pub(crate) fn new_reply_token(&self) -> String {
        match self.mode.member() {
            Some(cluster) => crate::base::random::name(&format!("g{}.", cluster.rpc.id())),
            None => crate::base::random::name("g1"),
        }
    }

    /// The peer that hosts a token's consumer, or `None` if the token is local or names no node.
    pub(crate) fn reply_home(&self, token: &str) -> Option<NodeId> {
        let cluster = self.mode.member()?;
        home_of(token).filter(|home| *home != cluster.rpc.id())
    }

    /// Asks the peer `home` whether a reply consumer exists.
    pub(crate) fn find_reply_for(
        &self,
        home: NodeId,
        token: &str,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let Some(cluster) = self.mode.member() else {
            return Some(Answer::Found(false));
        };
        let reply = Arc::clone(reply);
        let on_done = move |exists| reply.answer(Answer::Found(exists == Some(true)));
        cluster.rpc.send(home, &HasReplyConsumer(token), on_done);
        None
    }

    /// Sends a reply to its consumer on the peer `home`, which answers with the outcome.
    pub(crate) fn deliver_reply_for(
        &self,
        home: NodeId,
        token: &str,
        message: &Message,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let Some(cluster) = self
            .mode
            .member()
            .filter(|cluster| !cluster.detector.has_exited(home))
        else {
            return Some(Answer::Replied(Taken::Gone));
        };
        let reply = Arc::clone(reply);
        let on_done =
            move |taken: Option<Taken>| reply.answer(Answer::Replied(taken.unwrap_or(Taken::No)));
        let request = DeliverReply(token, std::borrow::Cow::Borrowed(message));
        cluster.rpc.send(home, &request, on_done);
        None
    }

    /// Sends a reply to its consumer on the peer `home` without asking for the outcome.
    pub fn send_reply(&self, home: NodeId, token: &str, message: &Message) {
        if let Some(cluster) = self.mode.member() {
            cluster.rpc.send_reply(home, token, message);
        }
    }
}
