//! Detects a member that lost its disk and, having no configured peers, started standalone under
//! the member's name. The other members find and notify it.
//!
//! A notified node that has no data yet goes on to look for its cluster, like an initial member
//! with a wiped disk. A node that has already served clients writes `cluster/replaced` and refuses
//! clients from then on: only an operator may discard what they stored on this disk.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use leveret_cluster::founding::alone::{self, Alone, Commands, Replaced};
use leveret_cluster::name::NodeName;
use leveret_cluster::peers::{Handlers, Me, Peer, PeerState, Peers, PeersConfig};
use leveret_config::Config;
use leveret_replication::proposals::no_op;
use leveret_storage::disk::{Disk, RealDisk, small};
use leveret_topology::NodeState;

use super::{grow, join, reset, roster};
use crate::admin::handle_external;
use crate::cluster::ClusterNode;
use crate::cluster_config::PORT_DEFAULT;
use crate::cluster_config::listener::{inter_node_tls, listen_for_nodes};
use crate::{Node, default_name};

const FILE: &str = "replaced";
/// How long a node without data waits for a notice. This exceeds the members' probe interval plus
/// their timeout for an unreachable node.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval at which members probe for absent peers that run standalone.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the no-op command that confirms a majority.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The inter-node listener of a standalone node. It keeps running when this value is dropped.
pub(super) struct Listening {
    pub(super) peers: Peers,
    alone: Arc<Alone>,
}

impl Listening {
    /// Starts the listener. Returns `None` if the node has no cookie, since it can then neither
    /// have been a member nor become one. Other failures are logged and do not keep the node from
    /// serving.
    async fn start(config: &Config, handler: impl FnOnce(u64) -> Alone) -> Option<Listening> {
        config.cluster.cookie_file.as_ref()?;
        match Self::listen(config, PORT_DEFAULT, handler).await {
            Ok(listening) => Some(listening),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot open the inter-node port; this standalone node serves clients, but other nodes cannot join or reach it. Correct the cause or set cluster.listen, and restart"
                );
                None
            }
        }
    }

    /// Listens on `port` unless the configuration names an address. `handler` is given the disk id.
    pub(super) async fn listen(
        config: &Config,
        port: u16,
        handler: impl FnOnce(u64) -> Alone,
    ) -> Result<Listening, String> {
        let cookie = crate::cluster_config::load_cookie(config)?;
        let name = config.node.name.clone().unwrap_or_else(default_name);
        let name = NodeName::parse(&name).map_err(|e| e.to_string())?;
        let me = Me::without_cluster(name).map_err(|e| e.to_string())?;
        let alone = Arc::new(handler(me.incarnation));
        let mut peers = PeersConfig::new(me, cookie);
        peers.tls = inter_node_tls(config)?;
        let handlers = Handlers {
            founding: alone.clone(),
            ..Handlers::default()
        };
        let peers = Peers::new(peers, handlers);
        listen_for_nodes(config, &peers, port).await?;
        Ok(Listening { peers, alone })
    }
}

/// On a standalone node, waits until a member with a majority reports that this node has replaced a
/// member. Never returns if the node cannot have been one. Meanwhile the listener accepts commands
/// from remote operators, and nodes that join, if they have the cookie.
pub async fn wait_for_notice(node: &Arc<Node>) -> Replaced {
    let commanded = Arc::downgrade(node);
    let commands: Commands =
        Box::new(move |command| Box::pin(handle_external(commanded.clone(), command)));
    let handler = |disk_id| {
        Alone::new(disk_id, Some(commands))
            .with_convert(grow::handler(node))
            .with_rosters(roster_handler(node, Arc::default()))
    };
    match Listening::start(node.config(), handler).await {
        Some(listening) => {
            listening
                .peers
                .set_data_version(node.store().data_version());
            listening.alone.replaced(true).await
        }
        None => std::future::pending().await,
    }
}

/// Takes the rosters of members that look for this node, and sets `is_sought` at the first.
pub(super) fn roster_handler(node: &Arc<Node>, is_sought: Arc<AtomicBool>) -> Commands {
    let node = Arc::downgrade(node);
    Box::new(move |request| {
        is_sought.store(true, Ordering::Release);
        let node = node.upgrade();
        Box::pin(async move {
            roster::answer_standalone(node.ok_or("it is shutting down")?, &request).await
        })
    })
}

/// Before a standalone node with a cookie serves its stored data, waits briefly for a cluster that
/// has grown from them or has a member of its name. Afterwards the node may have a [`refusal`], or
/// must restart.
///
/// # Errors
/// Returns an error if a marker file cannot be written.
pub async fn wait_before_serving(node: &Arc<Node>) -> Result<(), String> {
    let is_sought = Arc::new(AtomicBool::new(false));
    let rosters = roster_handler(node, Arc::clone(&is_sought));
    let handler = |disk_id| Alone::new(disk_id, None).with_rosters(rosters);
    // This fails at once without a cookie. `wait_for_notice` logs the other failures.
    let Ok(listening) = Listening::listen(node.config(), PORT_DEFAULT, handler).await else {
        return Ok(());
    };
    let timeout = async {
        tokio::time::sleep(roster::LISTEN_PERIOD).await;
        if is_sought.load(Ordering::Acquire) {
            tokio::time::sleep(NOTICE_TIMEOUT).await;
        }
    };
    let outcome = tokio::select! {
            () = timeout => Ok(()),
            () = node.stop().rejoin_requested() => Ok(()),
            notice = listening.alone.replaced(true) => mark(node, &notice),
            reason = node.stop().wait() => Err(reason),
    };
    // Free the address for the next listener.
    listening.peers.stop().await;
    outcome
}

/// Whether this node may be a member that lost its disk: it has a cookie, but no data and no
/// configured peers.
///
/// # Errors
/// Returns an error if the data directory cannot be read.
pub fn may_be_member(config: &Config) -> Result<bool, String> {
    let cluster = &config.cluster;
    if cluster.cookie_file.is_none() || !cluster.nodes.is_empty() {
        return Ok(false);
    }
    reset::has_store(&config.node.data_dir).map(|has| !has)
}

/// Before a node creates its first data, waits briefly for a cluster to report it as a member. If
/// one does, records the members to contact.
///
/// # Errors
/// Returns an error if the join file cannot be written.
pub async fn wait_before_first_start(config: &Config) -> Result<(), String> {
    let Some(listening) = Listening::start(config, |disk_id| Alone::new(disk_id, None)).await
    else {
        return Ok(());
    };
    let notice = tokio::time::timeout(NOTICE_TIMEOUT, listening.alone.replaced(false)).await;
    // Free the address for the next listener.
    listening.peers.stop().await;
    let Ok(notice) = notice else {
        return Ok(());
    };
    tracing::warn!(
        "this node has no data but a cluster member's name; it serves no clients. Run `leveret ctl forget_cluster_node` for it on a member, and it joins as a new node"
    );
    join::note(&config.node.data_dir, &notice.members)
}

/// Durably records that this node must refuse clients.
///
/// # Errors
/// Returns an error if the marker file cannot be written.
pub fn mark(node: &Node, notice: &Replaced) -> Result<(), String> {
    let dir = node.config().node.data_dir.join("cluster");
    let names: Vec<&str> = notice.members.iter().map(|m| m.name.as_str()).collect();
    RealDisk
        .create_dir_all(&dir)
        .and_then(|()| small::replace(&RealDisk, &dir.join(FILE), names.join(", ").as_bytes()))
        .map_err(|e| format!("{}: {e}", dir.display()))
}

/// The reason why this node must refuse clients, if it is marked as replaced.
///
/// # Errors
/// Returns an error if the marker file cannot be read.
pub fn refusal(node: &Node) -> Result<Option<String>, String> {
    let path = node.config().node.data_dir.join("cluster").join(FILE);
    let noted = small::read(&RealDisk, &path, 1 << 17);
    let noted = noted.map_err(|e| format!("{}: {e}", path.display()))?;
    let Some(noted) = noted else {
        return Ok(None);
    };
    let (name, members) = (node.name(), String::from_utf8_lossy(&noted));
    let queues = node.topology().queues().count();
    Ok(Some(format!(
        "{name} is a member of the cluster of {members}, with another disk, and has {queues} queues of its own here: \
         leveret ctl forget_cluster_node {name} on a member first; then, on this node, reset and join_cluster to be a member again, \
         or force_standalone_boot to keep these data as a standalone node"
    )))
}

/// Removes the marker, so that the node serves its own data again. Returns whether there was one.
///
/// # Errors
/// Returns an error if the marker file cannot be removed.
pub fn unmark(data_dir: &Path) -> Result<bool, String> {
    let dir = data_dir.join("cluster");
    match RealDisk.remove(&dir.join(FILE)) {
        Ok(()) => RealDisk.sync_dir(&dir).map(|()| true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
    .map_err(|e| format!("{}: {e}", dir.join(FILE).display()))
}

impl ClusterNode {
    /// Periodically probes the unreachable members, and notifies those that run standalone.
    pub(crate) async fn notify_replaced_nodes(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let (Some(connections), Some(node)) = (self.peers(), self.node()) else {
                return;
            };
            let members = self.directory.peers(&node.topology());
            drop(node);
            let absent = members.iter().filter(|peer| {
                peer.node != self.id() && connections.state(peer.node).0 != PeerState::Up
            });
            join_all(absent.map(|peer| self.notify_if_standalone(connections, peer, &members)))
                .await;
        }
    }

    async fn notify_if_standalone(&self, connections: &Peers, peer: &Peer, members: &[Peer]) {
        let name = &peer.address.name;
        let Some(incarnation) = alone::who_is_alone(connections, &peer.address).await else {
            return;
        };
        if roster::exchange(self, &peer.address).await.is_some() {
            // The node is an older copy of the member, and rejoins by itself.
            return;
        }
        // Commit a no-op first: the member may have been removed before it got that disk, and the
        // local metadata may be stale.
        let sure = self.missing_majority().is_none()
            && self.propose(&no_op(), PROPOSE_TIMEOUT).await.is_ok();
        let Some(node) = self.node() else { return };
        let state = node.topology().node(peer.node).map(|info| info.state);
        let stays = match state {
            Some(state) => state != NodeState::Leaving,
            // A node that started without a majority has only its address book.
            None => !sure,
        };
        let leaves = self.membership.is_leaving.load(Ordering::SeqCst) || self.was_forgotten();
        if !stays || leaves || (!sure && !self.is_cut_off()) {
            return;
        }
        let others = members.iter().filter(|other| other.node != peer.node);
        let notice = Replaced {
            incarnation,
            sure,
            members: others.map(|other| other.address.clone()).collect(),
        };
        match alone::tell(connections, &peer.address, &notice).await {
            Ok(()) if sure => tracing::warn!(
                %name,
                "a member lost its disk and started standalone; it serves no clients now. Run `leveret ctl forget_cluster_node {name}` to let it join as a new node"
            ),
            Ok(()) => {}
            // The next probe retries.
            Err(error) => {
                tracing::debug!(%name, %error, "cannot notify a member that started standalone")
            }
        }
    }
}
