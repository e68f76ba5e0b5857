//! Dispatches the frames of `session` connections to the parts.

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use leveret_bytes::{ByteReader, GroupId, MemberId, NodeId, QueueId};
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::peers::{Handler, Inbound, Link, PeerId};
use leveret_cluster::raft::types::LastingTerm;
use leveret_cluster::wire::frame::Frame;
use leveret_queue::SessionId;
use leveret_replication::leader::ReplicatedGroup;
use leveret_replication::session::Leader;
use leveret_replication::{FromLeader, ToLeader};

use crate::replicas::groups::log_reports::LogReport;
use crate::replicas::ids::{LinkId, RequestId};
use crate::replicas::rpc::version_10::decode_figures;
use crate::replicas::rpc::{QuietClients, decode_leader, decode_reply, encode_epoch, kind};
use crate::wiring::cluster_node::parts::Parts;
use crate::wiring::cluster_node::receiver::Receiver;
use crate::wiring::cluster_node::{ClusterNode, requests};
use crate::{Counts, Taken};

pub(super) const SHORT: &str = "truncated frame";

/// A message from a peer's session to a leader on this node.
pub(super) struct Forwarded {
    group: Arc<ReplicatedGroup>,
    leader: Leader,
    message: ToLeader,
}

impl Forwarded {
    pub(super) fn decode(parts: &Parts, frame: &Frame) -> Result<Forwarded, &'static str> {
        let groups = &parts.groups;
        let leader = decode_leader(groups.id(), &mut ByteReader::new(&frame.body)).ok_or(SHORT)?;
        let message = ToLeader::decode(&frame.body.slice(16..))
            .map_err(|_| "malformed message from a session to a queue group's leader")?;
        let hosted = groups
            .hosted(GroupId(frame.header.group.into()))
            .ok_or("the frame names an unknown queue group")?;
        Ok(Forwarded {
            group: Arc::clone(&hosted.group),
            leader,
            message,
        })
    }

    pub(super) fn admit(self, session: SessionId, now_ms: u64) {
        self.group
            .receive(session, self.leader, self.message, now_ms);
    }
}

/// Handles a frame that arrived on the inbound `session` connection numbered `connection`.
pub(super) fn dispatch(
    parts: &Parts,
    session: SessionId,
    connection: LinkId,
    frame: &Frame,
) -> Result<(), &'static str> {
    let (base, groups, rpc) = (&parts.base, &parts.groups, &parts.rpc);
    let (from, body) = (session.node, &frame.body);
    let group = GroupId(frame.header.group.into());
    let mut input = ByteReader::new(body);
    match frame.header.kind {
        kind::TO_LEADER => Forwarded::decode(parts, frame)?.admit(session, base.now_ms()),
        kind::FROM_LEADER => {
            let leader = decode_leader(from, &mut input).ok_or(SHORT)?;
            if input.u64().or(Err(SHORT))? != groups.session_id().boot {
                // Addressed to an earlier process of this node.
                return Ok(());
            }
            let reply = FromLeader::decode_sharing(body.slice(24..), &parts.received_bodies);
            let reply = reply.map_err(|_| "malformed message from a queue group's leader")?;
            let hosted = groups
                .hosted(group)
                .ok_or("the frame names an unknown queue group")?;
            hosted.receive(leader, connection, reply);
        }
        kind::THROTTLE => {
            let session = groups
                .session(group)
                .ok_or("the frame names an unknown queue group")?;
            session.pause_publishers(
                QueueId(input.u64().or(Err(SHORT))?),
                input.u8().or(Err(SHORT))?,
            );
        }
        kind::QUIET_DELAY => match QuietClients::decode(body).ok_or(SHORT)? {
            QuietClients::Present => parts.sessions.fairness.note_quiet_peer(base.now_ms()),
            QuietClients::Poll if base.scheduler().has_quiet_clients(base.now_ms()) => {
                rpc.send_quiet_clients(from, QuietClients::Present);
            }
            QuietClients::Poll => {}
        },
        kind::PROPOSE => {
            groups.propose_metadata(LastingTerm(input.u64().or(Err(SHORT))?), body.slice(8..))
        }
        kind::APPLIED => groups
            .proposals()
            .peer_applied(from, input.u64().or(Err(SHORT))?),
        kind::POLLED => parts
            .leases
            .record_reported_poll(NodeId(input.u64().or(Err(SHORT))?)),
        kind::LEADS => {
            let leader = decode_leader(from, &mut input).ok_or(SHORT)?;
            if parts.repair.takes_announcement(from) {
                parts.roles.handle_announcement(group, leader, connection);
            }
        }
        kind::WHO_LEADS => {
            if let Some(link) = rpc.link(from) {
                parts.roles.announce_all(&link);
            }
        }
        kind::WHO_LEADS_IT => {
            if let Some(leader) = groups.own_leader(group)
                && let Some(link) = rpc.link(from)
            {
                rpc.push_on(&link, kind::LEADS, group, encode_epoch(leader), None);
            }
        }
        kind::LACKS_LOG | kind::LEADS_MAJORITY => {
            let generation = u32::try_from(input.u64().or(Err(SHORT))?).unwrap_or(u32::MAX);
            let report = match frame.header.kind {
                kind::LACKS_LOG => LogReport::Nothing,
                _ => LogReport::Led,
            };
            if groups.hosted(group).is_some() {
                groups
                    .generations()
                    .record_report(group, from, generation, report);
            }
        }
        kind::IS_LAGGING => parts
            .majorities
            .record_lagging(group, MemberId(input.u64().or(Err(SHORT))?)),
        kind::LATENCY => {
            let received = parts.degraded.latencies.receive(from, &frame.body);
            received.ok_or(SHORT)?;
        }
        kind::REPLICA => {
            groups
                .hosted(group)
                .ok_or("the frame names an unknown queue group")?;
            let received = parts.degraded.replicas.receive(group, from, &frame.body);
            received.ok_or(SHORT)?;
        }
        kind::REQUEST => {
            let id = RequestId(input.u64().or(Err(SHORT))?);
            let code = input.u8().or(Err(SHORT))?;
            requests::handle(parts, from, id, code, body.slice(9..));
        }
        kind::RESPONSE => {
            let id = RequestId(input.u64().or(Err(SHORT))?);
            let present = input.u8().or(Err(SHORT))?;
            if let Some(on_done) = rpc.requests().take(from, id) {
                on_done((present == 1).then(|| body.slice(9..)));
            }
        }
        kind::ALARMS => {
            let [memory, disk] = body[..] else {
                return Err(SHORT);
            };
            base.blocker.set_peer_alarms(from, memory == 1, disk == 1);
        }
        kind::VHOST_FIGURES => {
            let figures =
                serde_json::from_slice(body).or(Err("malformed figures of a virtual host"))?;
            parts.vhost_bytes.receive(figures);
        }
        kind::VHOST_BYTES => parts
            .vhost_bytes
            .receive(decode_figures(body).ok_or(SHORT)?),
        kind::OUTBOX_BYTES => parts.vhost_bytes.receive_outbox(group, body).ok_or(SHORT)?,
        kind::GIVE_WAY => {}
        kind::STREAM_ENDPOINT => {
            let received = parts.sessions.stream_addresses.receive(session, body);
            received.ok_or("malformed addresses of a peer's stream listeners")?;
        }
        kind::REPLY => {
            let (token, message) = decode_reply(body)?;
            if parts.sessions.reply_routes.take_reply(token, message) != Taken::Yes {
                let mut counts = Counts::default();
                counts.unroutable(false);
                base.counters().add(&mut counts);
            }
        }
        _ => return Err("unknown frame type"),
    }
    Ok(())
}

/// Serves this node's `session` connections. The cell is empty until the node has found its
/// cluster: the runtime is built from the connections, which hold this service.
#[derive(Default)]
pub(crate) struct SessionService(pub OnceLock<Arc<ClusterNode>>);

impl SessionService {
    fn parts(&self) -> Option<&Parts> {
        Some(&self.0.get()?.parts)
    }
}

impl Handler for SessionService {
    fn serve(self: Arc<Self>, mut inbound: Inbound) -> BoxFuture<'static, ()> {
        let cluster = self.0.get().cloned();
        Box::pin(async move {
            // A peer that connects too early will reconnect.
            let Some(parts) = cluster.as_deref().map(|cluster| &cluster.parts) else {
                return;
            };
            let node = inbound.peer().node;
            let session = SessionId {
                node,
                boot: inbound.peer().boot,
            };
            let mut receiver = Receiver::new(parts, session);
            let mut is_first = true;
            loop {
                let next = match receiver.retry_at() {
                    Some(at) => tokio::time::timeout_at(at, inbound.next()).await.ok(),
                    None => Some(inbound.next().await),
                };
                let frame = match next {
                    None => None,
                    Some(Ok(Some(frame))) => Some(frame),
                    Some(Ok(None)) => break,
                    Some(Err(error)) => {
                        tracing::debug!(
                            peer = %inbound.peer().name,
                            %error,
                            "session connection from a peer ended"
                        );
                        break;
                    }
                };
                if let Err(error) = receiver.advance(frame).await {
                    tracing::error!(
                        peer = %inbound.peer().name,
                        error,
                        "invalid frame from a peer; reconnecting and resending what was in \
                         flight. Check the network, and that all nodes run the same version"
                    );
                    break;
                }
                if std::mem::take(&mut is_first) {
                    // Responses that the peer sent while it had no connection to this node are
                    // lost. Fail the requests that still wait for them.
                    parts.rpc.fail_requests_to(node);
                }
            }
            receiver.finish().await;
            parts.failover.handle_inbound_closed(node);
        })
    }

    fn replaced(&self, peer: &PeerId) {
        if let Some(parts) = self.parts() {
            parts.failover.handle_inbound_closed(peer.node);
        }
    }

    fn connected(&self, link: &Link) {
        let Some(parts) = self.parts() else { return };
        parts.rpc.renew_outbound(link.peer().node);
        parts.roles.announce_all(link);
        let push = |kind, body| parts.rpc.push_on(link, kind, METADATA_GROUP, body, None);
        let alarms = parts.base.alarms();
        push(
            kind::ALARMS,
            vec![alarms.memory().into(), alarms.disk().into()],
        );
        push(kind::APPLIED, parts.groups.applied().to_le_bytes().to_vec());
        push(kind::WHO_LEADS, Vec::new());
    }

    fn disconnected(&self, link: &Link) {
        let node = link.peer().node;
        let Some(parts) = self.parts() else { return };
        parts.rpc.fail_requests_to(node);
        for hosted in parts.groups.all_groups() {
            hosted.not_led_by(node);
        }
    }
}
