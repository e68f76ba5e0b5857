//! Sends frames that have no response. A frame for a peer without a connection is dropped.

use bytes::Bytes;
use leveret_bytes::{ByteReader, GroupId, NodeId, QueueId};
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::peers::{Link, RequestError};
use leveret_cluster::raft::types::LastingTerm;
use leveret_cluster::wire::sender::Lane;
use leveret_replication::session::Leader;
use serde::{Deserialize, Serialize};

use crate::replicas::groups::log_reports::LogReport;
use crate::replicas::rpc::query::Form;
use crate::replicas::rpc::{PeerRpc, QuietClients, kind, version_10};

/// The measurement of a virtual host's queues in one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Figure {
    /// The size of the bodies.
    pub bytes: u64,
    /// The rest of the stored size.
    pub overhead: u64,
    /// During a block, the queues that have a consumer and no message.
    pub drained: Vec<QueueId>,
}

pub(crate) type Figures = Vec<(GroupId, Figure)>;

/// Encodes a leader's term and era as a frame prefix.
pub(crate) fn encode_epoch(leader: Leader) -> Vec<u8> {
    // The capacity is for the message that follows, such as a batch with one ack.
    let mut out = Vec::with_capacity(128);
    out.extend_from_slice(&leader.term.to_le_bytes());
    out.extend_from_slice(&leader.era.to_le_bytes());
    out
}

/// Decodes the prefix of [`encode_epoch`], for a leader on `node`.
#[inline]
pub(crate) fn decode_leader(node: NodeId, input: &mut ByteReader<'_>) -> Option<Leader> {
    let (term, era) = (input.u64().ok()?, input.u64().ok()?);
    Some(Leader {
        node,
        term: LastingTerm(term),
        era,
    })
}

fn parts(head: Vec<u8>, tail: Option<Bytes>) -> Vec<Bytes> {
    let mut parts = vec![Bytes::from(head)];
    parts.extend(tail.filter(|t| !t.is_empty()));
    parts
}

/// Aborts the connection if it did not accept a frame. Returns whether the frame was accepted.
fn abort_on_error(link: &Link, pushed: Result<(), RequestError>) -> bool {
    let Err(error) = pushed else {
        return true;
    };
    // A dropped frame would go unnoticed, so abort: both ends resynchronise on the next connection.
    // A connection that is already closed needs no warning.
    if !matches!(error, RequestError::NotConnected) {
        tracing::warn!(
            peer = %link.peer().name,
            %error,
            "cannot queue more data for a peer; reconnecting and resending what was in flight. \
             If this repeats, check the peer's load and the network"
        );
    }
    link.sender().abort();
    false
}

/// Like [`PeerRpc::push_in_sequence`], for a frame that is valid only on this connection.
pub(crate) fn push_parts(
    link: &Link,
    kind: u8,
    (group, sequence): (GroupId, Option<u64>),
    parts: Vec<Bytes>,
) {
    let pushed = link.push_in_sequence(kind, (group.0 as u16, sequence), parts, false);
    abort_on_error(link, pushed);
}

impl PeerRpc {
    pub(crate) fn push(
        &self,
        to: NodeId,
        kind: u8,
        group: GroupId,
        head: Vec<u8>,
        tail: Option<Bytes>,
    ) {
        if let Some(link) = self.link(to) {
            self.push_on(&link, kind, group, head, tail);
        }
    }

    /// Sends a frame that overtakes queued publishes.
    pub(crate) fn push_urgently(&self, to: NodeId, kind: u8, body: Vec<u8>) {
        if let Some(link) = self.link(to) {
            abort_on_error(
                &link,
                link.push(Lane::Urgent, kind, METADATA_GROUP.0 as u16, body),
            );
        }
    }

    /// Sends a frame whose body is the concatenation of `parts`; see [`Link::push_in_sequence`].
    pub(crate) fn push_in_sequence(
        &self,
        to: NodeId,
        kind: u8,
        (group, sequence): (GroupId, Option<u64>),
        parts: Vec<Bytes>,
        may_delay: bool,
    ) {
        if let Some(link) = self.link(to) {
            let pushed = link.push_in_sequence(kind, (group.0 as u16, sequence), parts, may_delay);
            abort_on_error(&link, pushed);
        }
    }

    /// Sends a frame on `link`. Returns `false` if the connection was closed or is aborted now.
    pub(crate) fn push_on(
        &self,
        link: &Link,
        kind: u8,
        group: GroupId,
        head: Vec<u8>,
        tail: Option<Bytes>,
    ) -> bool {
        let pushed = link.push(Lane::Bulk, kind, group.0 as u16, parts(head, tail));
        abort_on_error(link, pushed)
    }

    pub(crate) fn broadcast(&self, kind: u8, group: GroupId, body: &[u8]) {
        for node in self.others() {
            self.push(node, kind, group, body.to_vec(), None);
        }
    }

    pub(crate) fn send_quiet_clients(&self, to: NodeId, notice: QuietClients) {
        self.push(
            to,
            kind::QUIET_DELAY,
            METADATA_GROUP,
            notice.encode().to_vec(),
            None,
        );
    }

    /// Broadcasts this node's alarms.
    pub fn broadcast_alarms(&self, memory: bool, disk: bool) {
        let alarms = [u8::from(memory), u8::from(disk)];
        self.broadcast(kind::ALARMS, METADATA_GROUP, &alarms);
    }

    /// Broadcasts the size of a virtual host in the groups that this node leads.
    pub(crate) fn broadcast_figures(&self, vhost: &str, figures: &Figures) {
        let (kind, body) = match self.form() {
            Form::Named => (
                kind::VHOST_FIGURES,
                serde_json::to_vec(&(vhost, figures)).unwrap_or_default(),
            ),
            Form::Version10 => (
                kind::VHOST_BYTES,
                version_10::encode_figures(vhost, figures),
            ),
        };
        self.broadcast(kind, METADATA_GROUP, &body);
    }

    /// Broadcasts what this node has of one generation of a transient group.
    pub(crate) fn broadcast_log_report(&self, group: GroupId, generation: u32, report: LogReport) {
        let kind = match report {
            LogReport::Nothing => kind::LACKS_LOG,
            LogReport::Led => kind::LEADS_MAJORITY,
        };
        self.broadcast(kind, group, &u64::from(generation).to_le_bytes());
    }
}
