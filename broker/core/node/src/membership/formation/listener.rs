//! The inter-node listener of a standalone node, which may be a member that lost its disk.
//!
//! A notified node that has no data yet goes on to look for its cluster, like an initial member
//! with a wiped disk. A node that has already served clients writes `cluster/replaced` and refuses
//! clients from then on: only an operator may discard what they stored on this disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret_cluster::bootstrap::standalone::{Commands, Replaced, Standalone};
use leveret_cluster::name::NodeName;
use leveret_cluster::peers::{Handlers, Me, Peers};
use leveret_config::Config;

use super::discovery::search::await_other_cluster;
use super::grow;
use crate::base::cluster_config::listener::listen_for_nodes;
use crate::base::cluster_config::{PORT_DEFAULT, SetupError, peers_config};
use crate::base::data_dir::{DataDirError, join_file, replaced_file, set_aside};
use crate::default_name;
use crate::membership::formation::{Formation, JoinError};
use crate::membership::members::roster;

/// How long a node without data waits for a notice. This exceeds the members' probe interval plus
/// their timeout for an unreachable node.
pub(super) const NOTICE_TIMEOUT: Duration = Duration::from_secs(4);

/// The inter-node listener of a standalone node. It keeps running when this value is dropped.
pub(super) struct Listening {
    pub(super) peers: Peers,
    pub(super) alone: Arc<Standalone>,
    addresses: Vec<std::net::SocketAddr>,
}

impl Listening {
    /// Starts the listener. Returns `None` if the node has no cookie, since it can then neither
    /// have been a member nor become one. Other failures are logged and do not keep the node from
    /// serving.
    async fn start(config: &Config, handler: impl FnOnce(u64) -> Standalone) -> Option<Listening> {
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
        handler: impl FnOnce(u64) -> Standalone,
    ) -> Result<Listening, JoinError> {
        let name = config.node.name.clone().unwrap_or_else(default_name);
        let name = NodeName::parse(&name)?;
        let me = Me::without_cluster(name)?;
        let alone = Arc::new(handler(me.disk_id));
        let peers = peers_config(config, me)?;
        let handlers = Handlers {
            founding: alone.clone(),
            ..Handlers::default()
        };
        let peers = Peers::new(peers, handlers);
        let addresses = listen_for_nodes(config, &peers, port)
            .await
            .map_err(SetupError::Listen)?;
        Ok(Listening {
            peers,
            alone,
            addresses,
        })
    }
}

/// Before a node creates its first data, waits briefly for a cluster to report it as a member. If
/// one does, records the members to contact.
///
/// # Errors
/// Returns an error if the join file cannot be written.
pub async fn wait_before_first_start(config: &Config) -> Result<(), JoinError> {
    let Some(listening) = Listening::start(config, |disk_id| Standalone::new(disk_id, None)).await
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
        "this node's data directory is empty, but its cluster has a member of this name; it \
         serves no clients. Run `leveret ctl forget_cluster_node` for it on another node, and it \
         joins as a new member"
    );
    Ok(join_file::note(&config.node.data_dir, &notice.members)?)
}

impl Formation {
    /// Takes the rosters of members that look for this node, and sets `is_sought` at the first.
    pub(super) fn roster_handler(&self, is_sought: Arc<AtomicBool>) -> Commands {
        let (base, disk_id) = (Arc::downgrade(&self.base), grow::disk_id(&self.base));
        Box::new(move |request| {
            is_sought.store(true, Ordering::Release);
            let base = base.upgrade();
            Box::pin(async move {
                let base = base.ok_or("it is shutting down")?;
                roster::answer_standalone(base, disk_id, &request)
                    .await
                    .map_err(|e| e.to_string())
            })
        })
    }

    /// Whether only a member with a majority may stop this node from serving. A first pod is meant
    /// to be in its StatefulSet's cluster, whose other pods may never have a majority without it.
    fn needs_sure_notice(&self) -> bool {
        !self.base.config.discovers_peers()
    }

    /// On a standalone node, waits until a member with a majority reports that this node has
    /// replaced a member. Never returns if the node cannot have been one. Meanwhile the listener
    /// accepts commands from remote operators, and nodes that join, if they have the cookie.
    pub async fn wait_for_notice(self: &Arc<Self>, commands: Commands) -> Replaced {
        let handler = |disk_id| {
            Standalone::new(disk_id, Some(commands))
                .with_convert(self.conversion_handler())
                .with_rosters(self.roster_handler(Arc::default()))
        };
        match Listening::start(&self.base.config, handler).await {
            Some(listening) => {
                *self.base.inter_node_addresses.lock() = listening.addresses;
                listening
                    .peers
                    .set_data_version(self.base.store().data_version());
                tokio::select! {
                    biased;
                    notice = listening.alone.replaced(self.needs_sure_notice()) => notice,
                    members = await_other_cluster(&self.base.config, &listening.peers) => Replaced {
                        disk_id: listening.peers.me().disk_id,
                        sure: false,
                        members,
                    },
                }
            }
            None => std::future::pending().await,
        }
    }

    /// Before a standalone node with a cookie serves its stored data, waits briefly for a cluster
    /// that has grown from them or has a member of its name. Afterwards the node may have a
    /// refusal, or must restart.
    ///
    /// # Errors
    /// Returns an error if a marker file cannot be written.
    pub async fn wait_before_serving(&self) -> Result<(), JoinError> {
        let is_sought = Arc::new(AtomicBool::new(false));
        let rosters = self.roster_handler(Arc::clone(&is_sought));
        let handler = |disk_id| Standalone::new(disk_id, None).with_rosters(rosters);
        // This fails at once without a cookie. `wait_for_notice` logs the other failures.
        let Ok(listening) = Listening::listen(&self.base.config, PORT_DEFAULT, handler).await
        else {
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
            () = self.base.stop().rejoin_requested() => Ok(()),
            notice = listening.alone.replaced(self.needs_sure_notice()) => {
                self.mark_replaced(&notice).map_err(Into::into)
            }
            reason = self.base.stop().wait() => Err(JoinError::Stopped(reason)),
        };
        // Free the address for the next listener.
        listening.peers.stop().await;
        outcome
    }
}

impl Formation {
    /// Durably records that this node must refuse clients.
    ///
    /// # Errors
    /// The marker file cannot be written.
    pub fn mark_replaced(&self, notice: &Replaced) -> Result<(), DataDirError> {
        replaced_file::mark(&self.base.config.node.data_dir, notice)
    }

    /// Before a reset of a node that is marked as replaced, makes `check_damage` name the folder
    /// that its queues will be in.
    pub(crate) fn note_set_aside(&self) -> std::io::Result<()> {
        let dir = &self.base.config.node.data_dir;
        let members = replaced_file::read(dir).map_err(std::io::Error::other)?;
        if members.is_none() || self.base.topology().queues().next().is_none() {
            return Ok(());
        }
        self.damage.note_loss(format!(
            "any messages that this node accepted outside its cluster: they can be recovered from {}",
            set_aside::next_folder(dir)?.display()
        ))
    }

    /// The reason why this node must refuse clients, if it is marked as replaced.
    ///
    /// # Errors
    /// The marker file cannot be read.
    pub fn refusal(&self) -> Result<Option<String>, DataDirError> {
        let Some(members) = replaced_file::read(&self.base.config.node.data_dir)? else {
            return Ok(None);
        };
        let (name, queues) = (self.base.name(), self.base.topology().queues().count());
        Ok(Some(format!(
            "{name} is a member of the cluster of {members}, with another disk, and has {queues} queues of its own here: \
         leveret ctl forget_cluster_node {name} on a member first; then, on this node, reset and join_cluster to be a member again, which sets these data aside, \
         or force_standalone_boot to keep these data as a standalone node"
        )))
    }
}
