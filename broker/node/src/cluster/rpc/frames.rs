//! Sends and dispatches the frames of `session` connections.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use leveret_cluster::peers::{Handler, Inbound, Link, PeerId, RequestError};
use leveret_cluster::wire::frame::Frame;
use leveret_cluster::wire::hello::Purpose;
use leveret_cluster::wire::sender::Lane;
use leveret_cluster::{GroupId, METADATA_GROUP};
use leveret_queue::SessionId;
use leveret_replication::message::ToLeader;
use leveret_replication::session::Leader;

use super::transport::encode_epoch;
use crate::cluster::log_reports::LogReport;
use crate::cluster::{ClusterNode, rpc};

/// Frame kinds on `session` connections.
pub(crate) mod kind {
    /// Session to leader: `term u64, era u64`, then a `ToLeader`.
    pub const TO_LEADER: u8 = 1;
    /// Leader to session: `term u64, era u64, boot u64`, then a `FromLeader`.
    pub const FROM_LEADER: u8 = 2;
    /// A command for the metadata leader: `term u64`, then the payload.
    pub const PROPOSE: u8 = 3;
    /// The sender has applied the metadata up to `index u64`.
    pub const APPLIED: u8 = 4;
    /// The sender leads the group: `term u64, era u64`.
    pub const LEADS: u8 = 5;
    /// Asks the receiver to announce all groups that it leads.
    pub const WHO_LEADS: u8 = 6;
    /// The sender knows no leader of the group; the leader should announce itself.
    pub const WHO_LEADS_IT: u8 = 7;
    /// The sender has no usable log of the group: `generation u64`.
    pub const LACKS_LOG: u8 = 8;
    /// The sender leads the group and a majority follows it: `generation u64`.
    pub const LEADS_MAJORITY: u8 = 9;
    /// A member of a group that the sender leads lags far behind: `member u64`.
    pub const IS_LAGGING: u8 = 10;
    /// The sender's disk latency and what is slow on it, from cluster version 3 on: `sync_us u64,
    /// slow u64`. Bit 0 of `slow` is the disk, and bit 1 the link.
    pub const LATENCY: u8 = 24;
    /// The replica of a sender that has an alarm, from cluster version 3 on: `applied_index u64,
    /// messages u64, bytes u64, free_bytes u64`.
    pub const REPLICA: u8 = 25;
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

impl ClusterNode {
    pub(crate) fn push(
        &self,
        to: u64,
        kind: u8,
        group: GroupId,
        head: Vec<u8>,
        tail: Option<Bytes>,
    ) {
        if let Some(link) = self.peers.get().and_then(|p| p.link(to, Purpose::Session)) {
            self.push_on(&link, kind, group, head, tail);
        }
    }

    /// Sends a frame whose body is the concatenation of `parts`.
    pub(crate) fn push_parts(&self, to: u64, kind: u8, group: GroupId, parts: Vec<Bytes>) {
        if let Some(link) = self.peers.get().and_then(|p| p.link(to, Purpose::Session)) {
            abort_on_error(&link, link.push(Lane::Bulk, kind, group as u16, parts));
        }
    }

    /// Sends a frame that may be delayed briefly, so that it can share a write with later frames.
    pub(crate) fn push_later(
        &self,
        to: u64,
        kind: u8,
        group: GroupId,
        head: Vec<u8>,
        tail: Option<Bytes>,
    ) {
        if let Some(link) = self.peers.get().and_then(|p| p.link(to, Purpose::Session)) {
            let pushed = link.push_later(Lane::Bulk, kind, group as u16, parts(head, tail));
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
        let pushed = link.push(Lane::Bulk, kind, group as u16, parts(head, tail));
        abort_on_error(link, pushed)
    }

    pub(crate) fn broadcast(&self, kind: u8, group: GroupId, body: &[u8]) {
        let Some(peers) = self.peers.get() else {
            return;
        };
        for node in peers.nodes() {
            self.push(node, kind, group, body.to_vec(), None);
        }
    }

    /// Records that the metadata is applied up to `index`, and notifies the lease, the queue groups
    /// and the peers.
    pub fn metadata_applied(&self, index: u64) {
        self.applied.fetch_max(index, Ordering::AcqRel);
        self.lease.applied(index);
        let now_ms = self.now_ms();
        for mirrored in self.all_groups() {
            mirrored.group.metadata_applied(index, now_ms);
        }
        self.broadcast(kind::APPLIED, METADATA_GROUP, &index.to_le_bytes());
    }

    /// Index of the last metadata command applied on this node.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    pub(crate) fn announce(&self, group: GroupId, leader: Leader) {
        self.broadcast(kind::LEADS, group, &encode_epoch(leader));
    }

    /// Announces all of this node's leaderships to one peer. Requests the peer's clock first,
    /// because the messages that its sessions then send are stamped by that clock.
    pub(crate) fn announce_all(self: &Arc<Self>, to: &Link) {
        self.request_clock(to.peer().node);
        let announce = |group: GroupId, leader: Option<Leader>| {
            if let Some(leader) = leader {
                self.push_on(to, kind::LEADS, group, encode_epoch(leader), None);
            }
        };
        announce(METADATA_GROUP, self.metadata_leader());
        for mirrored in self.all_groups() {
            announce(mirrored.group.id(), mirrored.group.leader());
        }
    }

    /// Handles a frame that arrived on the inbound `session` connection numbered `connection`.
    pub(crate) fn handle_frame(
        self: &Arc<Self>,
        from: SessionId,
        connection: u64,
        frame: &Frame,
    ) -> Result<(), &'static str> {
        let SessionId {
            node: from,
            incarnation,
        } = from;
        let group = GroupId::from(frame.header.group);
        let u64_at = |at: usize| {
            let bytes = frame.body.get(at..at + 8).ok_or("truncated frame")?;
            Ok::<u64, &'static str>(u64::from_le_bytes(
                bytes.try_into().map_err(|_| "truncated frame")?,
            ))
        };
        match frame.header.kind {
            kind::TO_LEADER => {
                let leader = Leader {
                    node: self.id,
                    term: u64_at(0)?,
                    era: u64_at(8)?,
                };
                let up = ToLeader::decode(&frame.body.slice(16..)).map_err(|_| "malformed up")?;
                let mirrored = self.mirrored(group).ok_or("unknown group")?;
                let session = SessionId {
                    node: from,
                    incarnation,
                };
                mirrored.group.receive(session, leader, up, self.now_ms());
            }
            kind::FROM_LEADER => {
                let (term, era, to) = (u64_at(0)?, u64_at(8)?, u64_at(16)?);
                if to != self.session.incarnation {
                    // Addressed to an earlier process of this node.
                    return Ok(());
                }
                let down = self.received_bodies.decode(frame.body.slice(24..));
                let down = down.map_err(|_| "malformed down")?;
                let mirrored = self.mirrored(group).ok_or("unknown group")?;
                let leader = Leader {
                    node: from,
                    term,
                    era,
                };
                let via = *mirrored.via.lock();
                // `via` may name another leader if two announced themselves at the same moment.
                if via.is_some_and(|(whose, (there, _))| whose == leader && there != connection) {
                    // Earlier frames may have been lost with the previous connection. The leader is
                    // about to announce itself on this one and resend everything.
                    return Ok(());
                }
                mirrored.session.receive(leader, down);
            }
            kind::PROPOSE => self.propose_metadata(u64_at(0)?, frame.body.slice(8..)),
            kind::APPLIED => self.proposals.peer_applied(from, u64_at(0)?),
            kind::LEADS => {
                let leader = Leader {
                    node: from,
                    term: u64_at(0)?,
                    era: u64_at(8)?,
                };
                self.handle_announcement(group, leader, connection);
            }
            kind::WHO_LEADS => {
                let peers = self.peers.get();
                if let Some(link) = peers.and_then(|p| p.link(from, Purpose::Session)) {
                    self.announce_all(&link);
                }
            }
            kind::WHO_LEADS_IT => {
                let peers = self.peers.get();
                if let Some(leader) = self.own_leader(group)
                    && let Some(link) = peers.and_then(|p| p.link(from, Purpose::Session))
                {
                    self.push_on(&link, kind::LEADS, group, encode_epoch(leader), None);
                }
            }
            kind::LACKS_LOG | kind::LEADS_MAJORITY => {
                let generation = u32::try_from(u64_at(0)?).unwrap_or(u32::MAX);
                let report = match frame.header.kind {
                    kind::LACKS_LOG => LogReport::Nothing,
                    _ => LogReport::Led,
                };
                if self.mirrored(group).is_some() {
                    self.generations
                        .record_report(group, from, generation, report);
                }
            }
            kind::IS_LAGGING => self.lagging.record((group, u64_at(0)?)),
            kind::LATENCY => {
                let received = self.health.latencies.receive(from, &frame.body);
                received.ok_or("truncated frame")?;
            }
            kind::REPLICA => {
                self.mirrored(group).ok_or("unknown group")?;
                let received = self.health.replicas.receive(group, from, &frame.body);
                received.ok_or("truncated frame")?;
            }
            rpc::kind::REQUEST..=rpc::kind::REPLY => self.handle_rpc_frame(from, frame)?,
            _ => return Err("unknown frame type"),
        }
        Ok(())
    }
}

/// Serves this node's `session` connections once the cluster runtime is set.
#[derive(Default)]
pub struct SessionService(pub OnceLock<Arc<ClusterNode>>);

impl Handler for SessionService {
    fn serve(self: Arc<Self>, mut inbound: Inbound) -> BoxFuture<'static, ()> {
        let cluster = self.0.get().cloned();
        Box::pin(async move {
            // A peer that connects too early will reconnect.
            let Some(cluster) = cluster else { return };
            let node = inbound.peer().node;
            let session = SessionId {
                node,
                incarnation: inbound.peer().boot,
            };
            let connection = cluster.connections.fetch_add(1, Ordering::Relaxed) + 1;
            let mut is_first = true;
            loop {
                match inbound.next().await {
                    Ok(Some(frame)) => {
                        if let Err(error) = cluster.handle_frame(session, connection, &frame) {
                            tracing::error!(
                                peer = %inbound.peer().name,
                                error,
                                "invalid frame from a peer; reconnecting and resending what was \
                                 in flight. Check the network, and that all nodes run the same \
                                 version"
                            );
                            return cluster.handle_inbound_closed(node);
                        }
                        if std::mem::take(&mut is_first) {
                            // Responses that the peer sent while it had no connection to this node
                            // are lost. Fail the requests that still wait for them.
                            cluster.fail_requests_to(node);
                        }
                    }
                    Ok(None) => return cluster.handle_inbound_closed(node),
                    Err(error) => {
                        tracing::debug!(
                            peer = %inbound.peer().name,
                            %error,
                            "session connection from a peer ended"
                        );
                        return cluster.handle_inbound_closed(node);
                    }
                }
            }
        })
    }

    fn replaced(&self, peer: &PeerId) {
        if let Some(cluster) = self.0.get() {
            cluster.handle_inbound_closed(peer.node);
        }
    }

    fn connected(&self, link: &Link) {
        let Some(cluster) = self.0.get() else { return };
        let number = cluster.connections.fetch_add(1, Ordering::Relaxed) + 1;
        cluster.outbound.lock().insert(link.peer().node, number);
        cluster.announce_all(link);
        if let Some(node) = cluster.node() {
            let alarms = node.alarms();
            let alarms = vec![u8::from(alarms.memory()), u8::from(alarms.disk())];
            cluster.push_on(link, rpc::kind::ALARMS, METADATA_GROUP, alarms, None);
        }
        let index = cluster.applied().to_le_bytes();
        cluster.push_on(link, kind::APPLIED, METADATA_GROUP, index.to_vec(), None);
        cluster.push_on(link, kind::WHO_LEADS, METADATA_GROUP, Vec::new(), None);
    }

    fn disconnected(&self, link: &Link) {
        let node = link.peer().node;
        let Some(cluster) = self.0.get() else { return };
        cluster.fail_requests_to(node);
        for mirrored in cluster.all_groups() {
            mirrored.not_led_by(node);
        }
    }
}
