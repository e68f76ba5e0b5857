//! openraft's network, implemented on the peer connections.
//!
//! - [`Network`] gives each group a client factory. Appends are pipelined on the peer's `raft`
//!   connection, with up to 64 requests and 16 MiB in flight. Heartbeats, votes and transfers are
//!   single requests in the urgent lane. Snapshots use the `stream` connection, in rate-limited
//!   chunks.
//! - [`RaftService`] serves both connections. It dispatches requests to the groups and keeps each
//!   stream's appends in order. It never waits for a group, so groups cannot block each other.
//!
//! Streams ignore openraft's timeouts: a follower replies only after its flush, and closed
//! connections reveal a peer's exit. The timeouts here cover a reachable peer that fails to answer
//! a particular request.
//!
//! `client` sends to one member, `pipeline` is its append stream, `quorum` chooses the members that
//! get entries immediately, `leases` serves idle groups, and `service` handles requests.

mod client;
mod commits;
mod leases;
mod pipeline;
mod quorum;
mod service;
mod window;

use std::io;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_host::spawn_blocking;
use litemap::LiteMap;
use openraft::errors::RPCError;
use openraft::network::RaftNetworkFactory;
use openraft::rt::{AsyncRuntime, Select2, WatchReceiver};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::pace::TimingSource;
use crate::peers::Peers;
use crate::raft::driver::Driver;
use crate::raft::group::{RaftGroup, Role};
use crate::raft::runtime::NodeRuntime;
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::TokioTypes;

pub use client::Client;
pub use leases::LeaseOffers;
use quorum::Quorum;
pub use service::{RaftService, StatusHandler};

type C = TokioTypes;
type RpcError = RPCError<C>;
type AppendResult = openraft::raft::AppendResult<C>;

/// Maximum appends in flight per stream.
const WINDOW_REQUESTS: usize = 64;
/// Maximum chunks in flight per snapshot.
const WINDOW_CHUNKS: usize = 64;
/// How long a node's clients count as active after their last message.
const CLIENTS_ACTIVE_FOR: Duration = Duration::from_secs(1);

/// Timeouts and rate limits.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConfig {
    /// A stream of appends that has no answer for this long has failed. Slow disks and links
    /// lengthen it.
    pub append: Duration,
    /// The timeout of pre-votes and leadership transfers.
    pub short: Duration,
    /// The timeout of a snapshot offer and of each chunk.
    pub chunk: Duration,
    /// The timeout of a snapshot's installation.
    pub install: Duration,
    /// The combined rate limit of this node's outgoing snapshots.
    pub snapshot_bytes_per_second: u64,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        NetworkConfig {
            append: Duration::from_secs(10),
            short: Duration::from_secs(2),
            chunk: Duration::from_secs(30),
            install: Duration::from_secs(300),
            snapshot_bytes_per_second: 100 << 20,
        }
    }
}

/// State shared by a node's Raft clients.
struct Shared {
    peers: Peers,
    config: NetworkConfig,
    /// The last stream's number.
    streams: AtomicU64,
    /// The earliest time to send the next snapshot chunk.
    next_chunk: Mutex<Instant>,
    window_budget: window::Budget,
    driver: Arc<Driver>,
    /// The groups that may go quiet.
    leased: Mutex<LiteMap<u16, Weak<dyn leases::Leased>>>,
    /// When each peer last forwarded a message of its clients.
    clients_at: Mutex<LiteMap<NodeId, Instant>>,
}

impl Shared {
    fn has_clients(&self, node: NodeId, now: Instant) -> bool {
        let clients_at = self.clients_at.lock();
        (clients_at.get(&node)).is_some_and(|at| now < *at + CLIENTS_ACTIVE_FOR)
    }
}

/// Creates the networks of this node's groups, which share the snapshot rate limit.
#[derive(Clone)]
pub struct Network(Arc<Shared>);

impl Network {
    /// Creates a network over `peers`.
    pub fn new(peers: Peers, config: NetworkConfig) -> Network {
        Network(Arc::new(Shared {
            peers,
            config,
            streams: AtomicU64::new(0),
            leased: Mutex::default(),
            clients_at: Mutex::default(),
            driver: Arc::default(),
            next_chunk: Mutex::new(Instant::now()),
            window_budget: window::Budget::default(),
        }))
    }

    /// Records that `node` has forwarded a message of its clients. The leaders on this node then
    /// prefer its replicas for their majorities.
    pub fn note_clients_of(&self, node: NodeId) {
        self.0.clients_at.lock().insert(node, Instant::now());
    }

    /// The client factory for member `me` of `group`.
    pub fn group(&self, group: GroupId, me: MemberId) -> GroupNetwork {
        GroupNetwork {
            shared: Arc::clone(&self.0),
            quorum: Arc::default(),
            // Group ids are below `GROUPS_END`, so the fallback matches no group.
            group: u16::try_from(group.0).unwrap_or(u16::MAX),
            me,
        }
    }
}

/// Makes the clients of one group.
#[derive(Clone)]
pub struct GroupNetwork {
    shared: Arc<Shared>,
    quorum: Arc<Quorum>,
    group: u16,
    me: MemberId,
}

impl GroupNetwork {
    /// Tracks the group's voters until it stops, which enables thrifty replication. A majority gets
    /// each entry immediately, the others get batches, and local flushes
    /// reach Raft when they can advance the commit. Before this call, all members get entries
    /// immediately.
    pub fn follow_members<M: ReplicatedState>(&self, group: &RaftGroup<NodeRuntime, M>) {
        let quorum = Arc::clone(&self.quorum);
        group.log().keep_with(quorum.clone());
        group.log().drive_with(Arc::clone(&self.shared.driver));
        let mut metrics = group.raft().server_metrics();
        let mut roles = group.watch_role();
        let journal = Arc::clone(group.log().journal());
        let writes = leveret_host::spawn(Arc::clone(&quorum).write_when_due(journal));
        leveret_host::spawn(async move {
            loop {
                let is_follower = matches!(*roles.borrow_and_update(), Role::Following { .. });
                let (term, voters) = {
                    let metrics = metrics.borrow_and_update();
                    let membership = metrics.membership_config.membership();
                    let changing = membership.get_joint_config().len() > 1;
                    let voters = (!changing).then(|| membership.voter_ids().collect());
                    (metrics.vote.leader_id.term, voters)
                };
                quorum.set_term(term);
                quorum.set_voters(voters.unwrap_or_default());
                // A follower needs no voters, and its metrics change with every append.
                let changed = if is_follower {
                    roles.changed().await
                } else {
                    let (Select2::First(changed) | Select2::Second(changed)) =
                        NodeRuntime::select2(metrics.changed(), roles.changed()).await;
                    changed
                };
                if changed.is_err() {
                    writes.abort();
                    return;
                }
            }
        });
    }

    /// The measurements of the nodes that this network connects.
    pub(crate) fn timing_source(&self) -> TimingSource {
        let peers = self.shared.peers.clone();
        Arc::new(move || peers.timings())
    }

    fn client(&self, target: MemberId, heartbeat: bool) -> Client {
        Client {
            network: self.clone(),
            target,
            heartbeat,
            given_up: AtomicU32::new(0),
        }
    }
}

impl RaftNetworkFactory<C> for GroupNetwork {
    type Network = Client;

    async fn new_client(&mut self, target: MemberId, (): &()) -> Client {
        self.client(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: MemberId, (): &()) -> Client {
        self.client(target, true)
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(io::Error::other(error)))
}
