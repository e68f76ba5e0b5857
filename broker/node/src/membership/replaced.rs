//! A member that lost its disk and has no list of founders runs alone, under the member's name. The other members tell it. `docs/cluster.md`
//! section 4.
//!
//! One that has no data yet goes to look for its cluster, as the wiped disk of a founder does ([`super::join`]). One that has served clients
//! notes it in the file `cluster/replaced`, and from then on serves nobody: what they left on this disk is an operator's to give up.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::admin::handle_external;
use futures_util::future::join_all;
use leveret_cluster::founding::alone::{self, Alone, Commands, Replaced};
use leveret_cluster::name::NodeName;
use leveret_cluster::peers::{Handlers, Me, Peer, PeerState, Peers, PeersConfig};
use leveret_cluster::wire::hello::Cookie;
use leveret_config::Config;
use leveret_replication::proposals::nothing;
use leveret_storage::disk::{Disk, RealDisk, small};
use leveret_topology::NodeState;

use super::{join, reset};
use crate::cluster::Mirror;
use crate::cluster::start::{PORT_DEFAULT, listen_for_nodes, tls_between_nodes};
use crate::{Node, default_name};

const FILE: &str = "replaced";
/// How long a node without data waits for a word. It is more than [`LOOK`] and the time that members wait for another one that is silent.
const PATIENCE: Duration = Duration::from_secs(4);
/// How often members ask who runs alone.
const LOOK: Duration = Duration::from_secs(1);
/// For a command without effect.
const PROPOSE: Duration = Duration::from_secs(2);

/// A node that runs alone, for other nodes.
struct Listening {
    peers: Peers,
    alone: Arc<Alone>,
}

impl Listening {
    /// Nothing if the node has no cookie: no cluster can have had it. Whatever else is missing is told, and no reason not to serve.
    async fn start(config: &Config, commands: Option<Commands>) -> Option<Listening> {
        let cookie = config.cluster.cookie_file.as_deref()?;
        match Self::listen(config, cookie, commands).await {
            Ok(listening) => Some(listening),
            Err(error) => {
                tracing::warn!("should a cluster know this node, it cannot be told: {error}");
                None
            }
        }
    }

    async fn listen(
        config: &Config,
        cookie: &Path,
        commands: Option<Commands>,
    ) -> Result<Listening, String> {
        let cookie = Cookie::load(cookie).map_err(|e| e.to_string())?;
        let name = config.node.name.clone().unwrap_or_else(default_name);
        let name = NodeName::parse(&name).map_err(|e| e.to_string())?;
        let me = Me::without_cluster(name).map_err(|e| e.to_string())?;
        let alone = Arc::new(Alone::new(me.incarnation, commands));
        let mut peers = PeersConfig::new(me, cookie);
        peers.tls = tls_between_nodes(config)?;
        let handlers = Handlers {
            founding: alone.clone(),
            ..Handlers::default()
        };
        let peers = Peers::new(peers, handlers);
        listen_for_nodes(config, &peers, PORT_DEFAULT).await?;
        Ok(Listening { peers, alone })
    }
}

/// Of a node that serves alone: waits until a member that hears a majority says that this node has replaced one. For ever where no cluster can
/// have had it. Operators elsewhere who have the cookie may command the node meanwhile.
pub async fn told(node: &Arc<Node>) -> Replaced {
    let commanded = Arc::downgrade(node);
    let commands: Commands =
        Box::new(move |command| Box::pin(handle_external(commanded.clone(), command)));
    match Listening::start(node.config(), Some(commands)).await {
        Some(listening) => listening.alone.replaced(true).await,
        None => std::future::pending().await,
    }
}

/// Whether a cluster can have had this node, though neither its data nor its configuration say so: it has a cookie, and nothing else.
///
/// # Errors
/// The text names what could not be read.
pub fn may_be_missed(config: &Config) -> Result<bool, String> {
    let cluster = &config.cluster;
    if cluster.cookie_file.is_none() || !cluster.nodes.is_empty() {
        return Ok(false);
    }
    reset::has_store(&config.node.data_dir).map(|has| !has)
}

/// A node that is about to make its first data waits whether it is missed somewhere. Then it is to look for that cluster.
///
/// # Errors
/// It cannot be noted.
pub async fn look_around(config: &Config) -> Result<(), String> {
    let Some(listening) = Listening::start(config, None).await else {
        return Ok(());
    };
    let word = tokio::time::timeout(PATIENCE, listening.alone.replaced(false)).await;
    // Whoever is to listen next finds the address free.
    listening.peers.stop().await;
    let Ok(word) = word else {
        return Ok(());
    };
    tracing::warn!("this node has no data, and is a member of a cluster, which it looks for now");
    join::note(&config.node.data_dir, &word.members)
}

/// Notes that this node is to serve nobody; durable when this returns.
///
/// # Errors
/// The text says what could not be written.
pub fn note(node: &Node, word: &Replaced) -> Result<(), String> {
    let dir = node.config().node.data_dir.join("cluster");
    let names: Vec<&str> = word.members.iter().map(|m| m.name.as_str()).collect();
    RealDisk
        .create_dir_all(&dir)
        .and_then(|()| small::replace(&RealDisk, &dir.join(FILE), names.join(", ").as_bytes()))
        .map_err(|e| format!("{}: {e}", dir.display()))
}

/// Why this node is to serve nobody, if it is not to.
///
/// # Errors
/// The text says what could not be read.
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
         or force_standalone_boot to go on alone with what it has"
    )))
}

/// Lets a node serve again that was not to, with what it has; answers whether it was such a one.
///
/// # Errors
/// The text says what could not be removed.
pub fn withdraw(data_dir: &Path) -> Result<bool, String> {
    let dir = data_dir.join("cluster");
    match RealDisk.remove(&dir.join(FILE)) {
        Ok(()) => RealDisk.sync_dir(&dir).map(|()| true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
    .map_err(|e| format!("{}: {e}", dir.join(FILE).display()))
}

impl Mirror {
    /// Asks those members that are not heard whether they run alone, again and again, and tells them what they are.
    pub(crate) async fn tell_those_alone(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LOOK).await;
            let (Some(connections), Some(node)) = (self.peers.get(), self.node()) else {
                return;
            };
            let members = self.membership.peers(&node.topology());
            drop(node);
            let absent = members.iter().filter(|peer| {
                peer.node != self.id() && connections.state(peer.node).0 != PeerState::Up
            });
            join_all(absent.map(|peer| self.tell_if_alone(connections, peer, &members))).await;
        }
    }

    async fn tell_if_alone(&self, connections: &Peers, peer: &Peer, members: &[Peer]) {
        let name = &peer.address.name;
        let Some(incarnation) = alone::who_is_alone(connections, &peer.address).await else {
            return;
        };
        // It may have been let go before it got that disk, and this node not have heard of it.
        let sure = self.minority().is_none() && self.propose(&nothing(), PROPOSE).await.is_ok();
        let Some(node) = self.node() else { return };
        let state = node.topology().node(peer.node).map(|info| info.state);
        let stays = match state {
            Some(state) => state != NodeState::Leaving,
            // A start without a majority has only the list of members.
            None => !sure,
        };
        let leaves = self.membership.leaves.load(Ordering::SeqCst) || self.was_forgotten();
        if !stays || leaves || (!sure && !self.is_cut_off()) {
            return;
        }
        let others = members.iter().filter(|other| other.node != peer.node);
        let word = Replaced {
            incarnation,
            sure,
            members: others.map(|other| other.address.clone()).collect(),
        };
        match alone::tell(connections, &peer.address, &word).await {
            Ok(()) if sure => tracing::warn!(
                %name,
                "a node with another disk ran alone under this member's name, and was told: leveret ctl forget_cluster_node {name} lets it in as a new one"
            ),
            Ok(()) => {}
            // It is asked again.
            Err(error) => tracing::debug!(%name, %error, "a node that runs alone was not told"),
        }
    }
}
