//! This node's handle on one replicated queue group.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_body_store::BodyStore;
use leveret_bytes::{GroupId, NodeId};
use leveret_queue::SessionId;
use leveret_replication::leader::ReplicatedGroup;
use leveret_replication::session::{GroupSession, Leader};
use leveret_replication::{FromLeader, GroupHost, Transport};
use parking_lot::Mutex;

use crate::replicas::groups::GroupTransport;
use crate::replicas::groups::changes::Changes;
use crate::replicas::groups::raft_slot::RaftSlot;
use crate::replicas::ids::LinkId;

/// This node's part in one replicated queue group.
pub(crate) struct HostedGroup {
    /// The replica's state, and the leader logic that runs while this node leads.
    pub group: Arc<ReplicatedGroup>,
    /// The group's Raft instance.
    pub raft: RaftSlot,
    /// This node's session with the group's leader.
    pub session: Arc<GroupSession>,
    /// Leader changes that this node observed.
    pub(super) changes: Changes,
    /// The leader with which the session last reattached its consumers, and the connections that it
    /// used.
    pub(crate) via: Mutex<Option<(Leader, ConnectionPair)>>,
    /// End of the cached leader lease, in milliseconds since the runtime was created.
    pub(super) lease_until_ms: AtomicU64,
}

/// The numbers of the inbound connection from a leader and of the outbound connection to it.
type ConnectionPair = (LinkId, LinkId);

impl HostedGroup {
    pub(super) fn new(
        id: GroupId,
        session: SessionId,
        bodies: &Arc<BodyStore>,
        transport: &Arc<dyn GroupTransport>,
    ) -> HostedGroup {
        HostedGroup {
            group: Arc::new(ReplicatedGroup::new(
                id,
                session.node,
                leveret_queue::Replica::new(),
                Arc::clone(bodies),
                Arc::clone(transport) as Arc<dyn GroupHost>,
            )),
            raft: RaftSlot::default(),
            changes: Changes::default(),
            via: Mutex::default(),
            lease_until_ms: AtomicU64::new(0),
            session: Arc::new(GroupSession::new(
                session,
                id,
                Arc::clone(transport) as Arc<dyn Transport>,
            )),
        }
    }

    /// Clears the cached leader lease.
    pub(crate) fn clear_leader_lease(&self) {
        self.lease_until_ms.store(0, Ordering::Relaxed);
    }

    /// Forgets the group's leader if it is `node`.
    pub(crate) fn not_led_by(&self, node: NodeId) {
        if self.session.clear_leader_on(node) {
            self.changes.lost(leveret_host::now());
        }
    }

    /// Makes the session reattach to `leader`, unless it has done so over these same connections.
    pub(crate) fn follow(&self, leader: Leader, connections: ConnectionPair) {
        let via = Some((leader, connections));
        if std::mem::replace(&mut *self.via.lock(), via) == via
            && self.session.leader() == Some(leader)
        {
            return;
        }
        self.changes
            .led(leader.node, leader.term, leveret_host::now());
        self.session.set_leader(None);
        self.session.set_leader(Some(leader));
    }

    /// Passes on a message from a remote leader, received on the inbound connection `connection`.
    pub(crate) fn receive(&self, leader: Leader, connection: LinkId, message: FromLeader) {
        let via = *self.via.lock();
        // `via` may name another leader if two announced themselves at the same moment.
        if via.is_some_and(|(known, (inbound, _))| known == leader && inbound != connection) {
            // Earlier frames may have been lost with the previous connection. The leader is about
            // to announce itself on this one and resend everything.
            return;
        }
        if matches!(message, FromLeader::NotLeading) && self.session.leader() == Some(leader) {
            self.changes.lost(leveret_host::now());
        }
        self.session.receive(leader, message);
    }
}
