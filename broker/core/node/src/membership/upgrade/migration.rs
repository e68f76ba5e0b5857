//! Brings the data of an earlier release to [`OLDEST_SERVED`] before the node serves.
//!
//! No stored record is rewritten, because every reader stays. A migration raises the versions, and
//! first *marks* the metadata whose meaning the new version would change: links that need a review,
//! and configured definitions that are imported already. The version that decides on the marks
//! rises only after they are durable, so the next start finishes what a crash has interrupted:
//!
//! | | standalone node | cluster member |
//! |---|---|---|
//! | 1 | [`check_space`] | [`check_peers`], [`check_space`] |
//! | 2 | writes the marks | raises the data version |
//! | 3 | raises the data version | with a majority: commits the marks |
//! | 4 | journals the version, as at every start | commits the cluster version |
//!
//! The version of release 0.7.0 is the target, so that the finalize to a later one stays the
//! operator's decision.

#[cfg(test)]
mod tests;

use leveret_bytes::ClusterFeature;
use leveret_client::amqp::uri::Uri;
use leveret_cluster::address_book;
use leveret_cluster::bootstrap::outdated;
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::peers::{Handlers, Me, Peers};
use leveret_cluster::version::{self, OLDEST_SERVED, Version};
use leveret_config::Config;
use leveret_replication::proposals::Proposals;
use leveret_storage::disk::{Disk, EntryKind, HostDisk};
use leveret_topology::{Command, Refusal, SetParameter, Topology};
use serde_json::Value;

use super::member::{COMMIT_TIMEOUT, RETRY_DELAY};
use crate::base::cluster_config::{SetupError, listed_nodes, peers_config};
use crate::metadata::link_tls;
use crate::replicas::groups::{Groups, await_outcome};
use crate::tools::definitions::record::Record;
use crate::{StartError, Upgrade, UpgradeError, default_name};

/// The field that keeps an upstream's links from running. It is part of the value, so backups and
/// exports keep it. Validation refuses it, so it goes only when a user sets the upstream again.
pub const NEEDS_REVIEW: &str = "needs-review";
const UPSTREAM: &str = "federation-upstream";

/// Checks the running nodes that a node in cluster mode knows of, unless it is a member whose data
/// need no migration. Call before the store is opened. Changes nothing. Cancel safe.
///
/// # Errors
/// A node is older than 0.7.0 or is not finalized, or the cluster settings are invalid.
pub async fn check_peers(config: &Config, join_targets: &[NodeAddress]) -> Result<(), String> {
    let data_dir = &config.node.data_dir;
    let dir = data_dir.join("cluster");
    // The start reports a file that cannot be read.
    let Ok(version) = version::read(&HostDisk, data_dir) else {
        return Ok(());
    };
    let Ok(identity) = Identity::read(&HostDisk, &dir) else {
        return Ok(());
    };
    let identity = identity.filter(|identity| identity.phase != Phase::Candidate);
    let cluster = identity.map(|identity| identity.cluster);
    if cluster.is_some() && version >= OLDEST_SERVED {
        return Ok(());
    }
    let mut addresses = listed_nodes(config).map_err(|error| error.to_string())?;
    let members = address_book::read(&HostDisk, &dir).ok().flatten();
    let members = members.into_iter().flatten().map(|peer| peer.address);
    for address in members.chain(join_targets.iter().cloned()) {
        if addresses.iter().all(|known| known.name != address.name) {
            addresses.push(address);
        }
    }
    let peers = dialler(config).map_err(|error| error.to_string())?;
    let checked = outdated::check(&peers, &addresses, cluster).await;
    peers.stop().await;
    checked.map_err(|outdated| format!("{outdated}. This node has changed nothing"))
}

/// Peer connections that only send requests.
fn dialler(config: &Config) -> Result<Peers, SetupError> {
    let name = config.node.name.clone().unwrap_or_else(default_name);
    let me = Me::without_cluster(NodeName::parse(&name)?)?;
    Ok(Peers::new(peers_config(config, me)?, Handlers::default()))
}

/// Checks that old data have the space for one more segment of the journal, and for their
/// checkpoints in the new form. Call before the store is opened. Changes nothing.
pub(crate) fn check_space(config: &Config, disk: &dyn Disk) -> Result<(), StartError> {
    let data_dir = &config.node.data_dir;
    // The start reports a file that cannot be read.
    let version = version::read(disk, data_dir).unwrap_or(OLDEST_SERVED);
    if version >= OLDEST_SERVED {
        return Ok(());
    }
    let segments = disk.list(&data_dir.join("journal")).unwrap_or_default();
    let has_data = segments.iter().any(|name| name.ends_with(".journal"));
    let space = match disk.space(data_dir) {
        // Some file systems report a size of 0.
        Ok(space) if has_data && space.total_bytes > 0 => space,
        _ => return Ok(()),
    };
    let checkpoints = data_dir.join("checkpoints");
    let mut needed = config.journal.segment_size_bytes;
    for name in disk.list(&checkpoints).unwrap_or_default() {
        if let Ok(Some(EntryKind::File(bytes))) = disk.kind(&checkpoints.join(name)) {
            needed += bytes;
        }
    }
    if space.available_bytes >= needed {
        return Ok(());
    }
    Err(StartError::NoSpaceToMigrate {
        version,
        needed_mib: needed.div_ceil(1 << 20),
        free_mib: space.available_bytes >> 20,
    })
}

/// Whether a URI, or one of a list, enters another local virtual host than `own` without a login.
/// Release 0.1.0 stores such an upstream for any policymaker, and records no author.
fn enters_other_vhost(uri: &Value, own: &str) -> bool {
    match uri {
        Value::Array(list) => list.iter().any(|uri| enters_other_vhost(uri, own)),
        Value::String(text) => Uri::parse(text).is_ok_and(|uri| {
            uri.host.is_none() && uri.user.is_none() && uri.vhost.is_some_and(|name| name != own)
        }),
        _ => false,
    }
}

/// The links of metadata at `version` that lack their mark, each with that mark. Members that
/// migrate at the same time propose the same values.
fn marked_links(topology: &Topology, version: Version) -> Vec<SetParameter> {
    let mut links = link_tls::links(topology);
    links.retain_mut(|link| {
        let stored = link.value.clone();
        if !ClusterFeature::Federation.is_in(version)
            && link.component.as_str() == UPSTREAM
            && enters_other_vhost(&stored["uri"], link.vhost.as_str())
        {
            link.value[NEEDS_REVIEW] = true.into();
            tracing::warn!(
                vhost = link.vhost.as_str(),
                upstream = link.name.as_str(),
                "a federation upstream reads another virtual host without a password; its links do \
                 not run. If that is intended, set it again without needs-review"
            );
        }
        link.value != stored
    });
    links
}

fn log_finished() {
    tracing::info!(version = OLDEST_SERVED, "migrated the data");
}

impl Upgrade {
    /// The mark for the configured definitions, if metadata at `version` lack it.
    fn definitions_mark(&self, version: Version) -> Option<Command> {
        let is_needed = self.base.config.definitions.path.is_some()
            && !ClusterFeature::ImportedDefinitions.is_in(version);
        Record::mark(&self.base.topology()).filter(|_| is_needed)
    }

    /// Migrates a store at `version` that has just been opened. Nothing may write to it before. A
    /// cluster member continues with [`Self::migrate_metadata`]. Blocks.
    pub(crate) fn migrate_store(&self, version: Version) -> Result<(), UpgradeError> {
        tracing::info!(
            from = version,
            to = OLDEST_SERVED,
            "migrating the data of an earlier release"
        );
        if !self.mode.is_standalone() {
            return self.raise_data_version(OLDEST_SERVED);
        }
        let links = marked_links(&self.base.topology(), version);
        let links = links.into_iter().map(Command::SetParameter);
        for mark in links.chain(self.definitions_mark(version)) {
            self.metadata.submit_local(&mark)?;
        }
        let journal = self.base.store.journal();
        journal.wait_durable(journal.end())?;
        self.raise_data_version(OLDEST_SERVED)?;
        log_finished();
        Ok(())
    }

    /// Waits until the cluster version is at least [`OLDEST_SERVED`], and commits it if no other
    /// member does. That needs only a majority. The local metadata must have caught up.
    /// `is_migrating` is false in a new cluster, whose metadata also begin at version 1.
    pub(crate) async fn migrate_metadata(&self, groups: &Groups, is_migrating: bool) {
        while self.base.cluster_version() < OLDEST_SERVED {
            if let Err(error) = self.commit_marks_and_version(groups, is_migrating).await {
                tracing::warn!(
                    %error,
                    "cannot commit the cluster version; this node serves no clients, and retries. \
                     Check that a majority of the nodes runs"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        if is_migrating {
            log_finished();
        }
    }

    /// Stops early if the caller has to read the metadata again.
    async fn commit_marks_and_version(
        &self,
        groups: &Groups,
        is_migrating: bool,
    ) -> Result<(), Refusal> {
        let version = self.base.cluster_version();
        if is_migrating && let Some(mark) = self.definitions_mark(version) {
            let committed = commit_mark(groups.proposals(), mark).await;
            // A refusal is no failure if another member has been first.
            if self.definitions_mark(version).is_some() {
                return committed.map(drop);
            }
        }
        let links = marked_links(&self.base.topology(), version);
        for link in links {
            // Once another member has finished, its clients may change the links.
            let is_finished = self.base.cluster_version() >= OLDEST_SERVED;
            if is_finished || !commit_mark(groups.proposals(), Command::SetParameter(link)).await? {
                return Ok(());
            }
        }
        if self.base.cluster_version() < OLDEST_SERVED {
            let raise = Command::SetClusterVersion(OLDEST_SERVED);
            groups.submit(&raise, COMMIT_TIMEOUT).await?;
        }
        Ok(())
    }
}

/// Returns `false` if a change of the leader has dropped the mark. It is not resent, because the
/// cluster may have served meanwhile, and a client may have set the marked link.
async fn commit_mark(proposals: &Proposals, mark: Command) -> Result<bool, Refusal> {
    let propose = |on_done| proposals.propose_once(&mark, on_done);
    Ok(await_outcome(propose, COMMIT_TIMEOUT).await?.changed)
}
