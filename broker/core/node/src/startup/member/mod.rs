//! Starts a cluster member: connects its peers, starts its groups, and waits until it may serve.

mod bootstrap;
mod catch_up;
mod files;
mod first_pod;
pub(crate) mod groups;
pub(crate) mod host;

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use bootstrap::Joining;
use catch_up::{ensure_defaults, restart_if_epoch_is_stale, wait_for_leaders};
use files::ClusterFiles;
use futures_util::future::{BoxFuture, TryFutureExt};
use leveret_bytes::NodeId;
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::ids::DiskId;
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::version::OLDEST_SERVED;
use leveret_cluster::wire::hello::Cookie;
use leveret_cluster::{METADATA_GROUP, OpenError, Recovered};
use leveret_config::Config;
use leveret_storage::JournalError;
use leveret_storage::disk::HostDisk;

use crate::base::cluster_config::{founders, own_address};
use crate::membership::formation::discovery::search::Search;
use crate::membership::members::rejoin;
use crate::recovery::local_damage::offline::member::withdraw_permit;
use crate::recovery::peer_repair::{self, Repaired, repair_store};
use crate::replicas::groups::directory::AddressSources;
use crate::replicas::groups::generations::Generations;
use crate::{Node, Presence, StartError, StartReport};

pub(crate) use catch_up::announce_and_catch_up;
pub(crate) use groups::{Members, Services};

fn standalone_data_error(data_dir: &Path) -> String {
    format!(
        "{} has the data of a standalone node, which cannot be merged into a cluster; they are unchanged. Start with an empty data directory to join the cluster",
        data_dir.display()
    )
}

/// Whether a store failed to open because of its content, as a standalone node's does in cluster
/// mode.
pub(crate) fn is_undecodable(error: &StartError) -> bool {
    matches!(
        error,
        StartError::Open(
            OpenError::Restore { .. } | OpenError::Journal(JournalError::Replay { .. })
        )
    )
}

/// Explains why a member's store did not open. A standalone node's data cannot be replayed in
/// cluster mode, and must not be reported as damaged.
fn explain_open_error(data_dir: &Path, error: &StartError) -> String {
    // A cluster member writes its identity before anything else.
    match Identity::read(&HostDisk, &data_dir.join("cluster")) {
        Ok(None) if is_undecodable(error) => standalone_data_error(data_dir),
        _ => error.to_string(),
    }
}

/// Checks the cluster settings, so that invalid ones are refused before any data are created.
pub(crate) fn check_settings(config: &Config) -> Result<(), String> {
    founders(config)?;
    crate::base::cluster_config::load_cookie(config).map(drop)
}

/// The inputs for bootstrapping or joining a cluster.
pub struct Member {
    node: Arc<Node>,
    fresh: bool,
    /// This start has raised the data version of an earlier release.
    has_old_data: bool,
    recovered: Recovered,
    configured: Vec<NodeAddress>,
    join_targets: Vec<NodeAddress>,
    cookie: Cookie,
    repaired: Option<Repaired>,
}

/// Opens the store of a cluster member, and first repairs a damaged one from the other members. It
/// waits for as long as they cannot help. Cancel safe. `join_targets` lists the nodes to contact if
/// the configuration names none.
///
/// # Errors
/// The cluster settings are invalid, or the store cannot be opened.
pub async fn open_member(
    config: Config,
    memory_bytes: u64,
    join_targets: Vec<NodeAddress>,
    presence: Presence,
    validator: crate::tools::definitions::ParameterValidator,
) -> Result<(Member, StartReport), String> {
    check_settings(&config)?;
    let mut opened = Node::open_member_store(config.clone(), memory_bytes);
    let mut repaired = None;
    if let Err(error) = &opened {
        repaired = repair_store(&config, error)
            .await
            .map_err(|e| e.to_string())?;
    }
    if repaired.is_some() {
        opened = Node::open_member_store(config.clone(), memory_bytes);
    }
    let (member, report) = Member::new(&config, opened, join_targets, presence, validator)?;
    withdraw_permit(&HostDisk, &config.node.data_dir)
        .map_err(|e| format!("cannot remove the file damage/give-up: {e}"))?;
    Ok((Member { repaired, ..member }, report))
}

impl Member {
    pub(crate) fn new(
        config: &Config,
        opened: Result<(Node, StartReport, Recovered), StartError>,
        join_targets: Vec<NodeAddress>,
        presence: Presence,
        validator: crate::tools::definitions::ParameterValidator,
    ) -> Result<(Member, StartReport), String> {
        let configured = founders(config)?;
        let cookie = crate::base::cluster_config::load_cookie(config)?;
        let (node, report, recovered) =
            opened.map_err(|e| explain_open_error(&config.node.data_dir, &e))?;
        node.definitions().set_validator(validator);
        let node = Arc::new(node);
        node.serving_state().set(presence);
        node.base
            .readiness
            .set_not_ready_reason(Some("it looks for its cluster".to_owned()));
        // Peers must learn of a full disk before they send what this node has missed.
        node.monitor().check_disk();
        let member = Member {
            node,
            fresh: report.fresh,
            has_old_data: report.migrates_from.is_some(),
            recovered,
            configured,
            join_targets,
            cookie,
            repaired: None,
        };
        Ok((member, report))
    }

    /// The node that is starting.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Bootstraps or joins the cluster, starts the groups, and waits until the node may serve.
    ///
    /// # Errors
    /// Returns the reason why the node cannot take part in its cluster.
    pub async fn take_part(self) -> Result<(), String> {
        self.start_boxed().await
    }

    /// An `async fn` is compiled in each crate that awaits it. Without this box, the caller's crate
    /// would get a second copy of openraft.
    #[inline(never)]
    fn start_boxed(self) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(self.start().map_err(|e| e.to_string()))
    }

    async fn start(self) -> Result<(), Box<dyn Error + Send + Sync>> {
        let Member {
            node,
            fresh,
            has_old_data,
            mut recovered,
            configured,
            join_targets,
            cookie,
            repaired,
        } = self;
        let mut seeds = if configured.is_empty() {
            join_targets
        } else {
            configured.clone()
        };
        let name = NodeName::parse(node.name()).map_err(|e| e.to_string())?;
        let own = own_address(&node.base.config, &name, &configured);
        let files = ClusterFiles::create(&node.base.config.node.data_dir)?;
        let rejoin = rejoin::Order::read(&node.base.config.node.data_dir)?;
        rejoin
            .iter()
            .try_for_each(|order| order.adopt(node.base()))?;
        let (identity, is_forced) = files.open_identity(&node, &name, fresh, &mut recovered)?;

        let mut search = None;
        if seeds.is_empty() && node.base.config.discovers_peers() {
            if identity.phase == Phase::Candidate {
                let disk = Some(DiskId(identity.disk_id));
                search = Some(Search::new(&node.base.config, disk)?);
            } else {
                seeds = files.last_members(&identity, &own)?;
            }
        }
        // The nodes that a search has found may be gone before one of them admits this node.
        let (bootstrap, peers, identity) = loop {
            if let Some(search) = &mut search {
                let commands = crate::external_commands(&node);
                seeds = search.initial_members(node.base(), commands).await?;
            }
            let bootstrap = Joining::new(&node, &files, &identity, &seeds, &recovered)?;
            let peers = bootstrap
                .listen(&node.base, &identity, cookie.clone(), own.port)
                .await?;
            peers
                .start_heartbeat_thread(Arc::downgrade(node.store()))
                .map_err(|e| format!("cannot start the heartbeat thread: {e}"))?;
            peers.set_data_version(node.store().data_version());
            let found = bootstrap.find_cluster(&node, &peers, &own, &seeds, search.is_some());
            match found.await? {
                Some(identity) => break (bootstrap, peers, identity),
                None => peers.stop().await,
            }
        };
        let known = files.known_members(&bootstrap.names, &seeds)?;
        let members = Members {
            nodes: known.iter().map(|peer| peer.node).collect(),
            // Only node 1 of a new cluster initialises the groups. All others have a log or
            // replicate it.
            new: identity.node == NodeId(1) && identity.phase == Phase::Planned,
        };
        // `fresh` says only that the store has no metadata of a standalone node.
        let has_run = !fresh || recovered.has_raft(METADATA_GROUP);
        let is_creator = members.new && !has_run;
        node.upgrade()
            .adopt_version(&peers, &seeds, identity.cluster, is_creator)
            .await?;
        // From here on, only a clean shutdown shows that nothing was lost. So this comes after the
        // earlier steps that can fail.
        let power = files.open_power(&recovered)?;

        let sources = AddressSources {
            disk: Arc::clone(&files.disk),
            dir: files.dir.clone(),
            configured,
            known: known.clone(),
        };
        let (network, service) = (groups::network(&node, &peers), &bootstrap.services.raft);
        let generations = Generations::new(power, network.clone(), Arc::clone(service));
        let standing = files.open_standing(&peers, &identity, &recovered);
        let recovery = peer_repair::State::new(Arc::clone(&standing), repaired, is_forced);
        let cluster =
            bootstrap.create_runtime(&node, &identity, &peers, sources, generations, recovery);
        rejoin.map_or(Ok(()), |order| {
            order.finish(node.base(), node.damage(), &standing)
        })?;
        groups::start(&node, &cluster, &network, service, recovered, &members).await?;
        if has_run && !is_forced && cluster.membership().is_only_voter() {
            cluster.membership().listen_at_start().await;
        }
        cluster.directory().connect(&peers, &known);
        cluster.spawn_tasks();
        tracing::info!(
            node = identity.node.0,
            "member of the cluster; waiting for the others"
        );

        announce_and_catch_up(&node, &identity, &own, &known).await?;
        restart_if_epoch_is_stale(&node, cluster.raft_groups())?;
        let has_old_metadata =
            identity.phase == Phase::Member && node.base.cluster_version() < OLDEST_SERVED;
        node.upgrade()
            .migrate_metadata(cluster.raft_groups(), has_old_data || has_old_metadata)
            .await;
        if is_forced {
            cluster
                .membership()
                .forget_others(&*files.disk, &files.dir)
                .await?;
        }
        // A ready node leads queue groups, which expire messages, and date due ones and dead letters.
        cluster.clocks().await_agreed_time().await;
        if has_run {
            cluster.repair().save_applied_boot().await;
            let base = Arc::clone(&node.base);
            leveret_host::spawn_blocking(move || base.queue_time.save_estimate())
                .await
                .map_err(|e| e.to_string())?;
        }
        cluster.set_ready();
        wait_for_leaders(cluster.raft_groups()).await;
        if identity.phase == Phase::Planned {
            node.upgrade().await_initial_version().await;
        }
        cluster.placement().describe_self().await;
        ensure_defaults(&node, &identity, members.new).await?;
        Ok(bootstrap.mark_member().await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standalone_data_is_reported_as_such_not_as_damaged() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut config = leveret_config::Config::default();
        config.node.data_dir = dir.path().to_owned();
        let begin = || Node::open_member_store(config.clone(), 1 << 30);
        for has_checkpoint in [false, true] {
            let (alone, _) = crate::startup::start_test_node(
                config.clone(),
                std::sync::Arc::new(leveret_storage::disk::HostDisk),
            )
            .expect("a node alone");
            if has_checkpoint {
                alone.storage().checkpoint().expect("written");
            }
            drop(alone);
            let error = begin().expect_err("no data of a cluster's");
            assert_eq!(
                explain_open_error(dir.path(), &error),
                standalone_data_error(dir.path())
            );
        }
    }
}
