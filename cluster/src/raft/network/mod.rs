//! openraft's network over the peers: what this node's members ask others, and what they answer.
//!
//! - [`Network`] gives each group what makes its client for each other member. Appends are a stream of requests over the peer's `raft`
//!   connection, up to 64 and 16 MiB unanswered; heartbeats, votes and transfers are single requests in the urgent lane.
//!   A snapshot goes over the `stream` connection in chunks, at a bounded rate.
//! - [`RaftService`] serves both connections: it gives what comes to the groups' `Raft`s, appends of one stream in their
//!   order, and never waits for a group, so none holds up another.
//!
//! openraft's time limits are not used for streams: a follower answers when its disk is done, and a peer that ended is known from
//! its connections. What is here is for a peer that answers other things and not this.
//!
//! `client` asks one member, `pipeline` is its stream of appends, `quorum` says who gets them at once, `service` answers.

mod client;
mod commits;
mod pipeline;
mod quorum;
mod service;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use openraft::errors::RPCError;
use openraft::network::RaftNetworkFactory;
use openraft::raft::StreamAppendResult;
use openraft::rt::WatchReceiver;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::GroupId;
use crate::pace::TimingSource;
use crate::peers::Peers;
use crate::raft::group::RaftGroup;
use crate::raft::runtime::NodeRuntime;
use crate::raft::state_machine::Machine;
use crate::raft::types::{MemberId, TokioTypes};

pub use client::Client;
use quorum::Quorum;
pub use service::{RaftService, StatusHandler};

type C = TokioTypes;
type RpcError = RPCError<C>;
type AppendResult = StreamAppendResult<C>;

/// Appends of one stream without an answer.
const WINDOW_REQUESTS: usize = 64;
/// Chunks of one snapshot without an answer.
const WINDOW_CHUNKS: usize = 8;

/// Time limits and rates.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConfig {
    /// A stream of appends that has no answer for this long has failed. Slow disks and links lengthen it.
    pub append: Duration,
    /// Of pre-votes and transfers.
    pub short: Duration,
    /// Of a snapshot's beginning and of each of its chunks.
    pub chunk: Duration,
    /// Of its installation.
    pub install: Duration,
    /// Of all snapshots that this node sends, together.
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

/// What the clients of a node share.
struct Shared {
    peers: Peers,
    config: NetworkConfig,
    /// The last stream's number.
    streams: AtomicU64,
    /// When the next chunk may go.
    next_chunk: Mutex<Instant>,
}

/// Makes the networks of this node's groups, which share the rate of snapshots.
#[derive(Clone)]
pub struct Network(Arc<Shared>);

impl Network {
    /// Over these peers.
    pub fn new(peers: Peers, config: NetworkConfig) -> Network {
        Network(Arc::new(Shared {
            peers,
            config,
            streams: AtomicU64::new(0),
            next_chunk: Mutex::new(Instant::now()),
        }))
    }

    /// What the member `me` of `group` sends with.
    pub fn group(&self, group: GroupId, me: MemberId) -> GroupNetwork {
        GroupNetwork {
            shared: Arc::clone(&self.0),
            quorum: Arc::default(),
            // Numbers end at `GROUPS_END`; one that does not fit reaches nobody.
            group: u16::try_from(group).unwrap_or(u16::MAX),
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
    /// Goes on telling the network who votes, until the group ends: a majority gets each entry at once, the others what gathers in some milliseconds, and
    /// Raft hears of this node's disk when it counts. Until this is called all get all at once.
    pub fn follow_members<M: Machine>(&self, group: &RaftGroup<NodeRuntime, M>) {
        let quorum = Arc::clone(&self.quorum);
        group.log().keep_with(quorum.clone());
        let mut metrics = group.raft().server_metrics();
        tokio::spawn(async move {
            loop {
                let voters = {
                    let metrics = metrics.borrow_and_update();
                    let membership = metrics.membership_config.membership();
                    let changing = membership.get_joint_config().len() > 1;
                    (!changing).then(|| membership.voter_ids().collect())
                };
                quorum.set_voters(voters.unwrap_or_default());
                if metrics.changed().await.is_err() {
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
