//! Repairs a member's store that damage keeps from opening, with the help of its peers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use leveret_bytes::DataFeature;
use leveret_cluster::identity::Identity;
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::peers::{Handlers, Me, Peers};
use leveret_cluster::repair::{Salvage, is_damage};
use leveret_cluster::{LogStoreConfig, METADATA_GROUP, address_book, version};
use leveret_config::Config;
use leveret_host::Age;
use leveret_replication::lost::filler;
use leveret_replication::verify::verify_checkpoint;
use leveret_storage::disk::HostDisk;

use super::Repaired;
use super::fetch::ask_all;
use crate::base::clock::boot_id;
use crate::base::cluster_config::listener::listen_for_nodes;
use crate::base::cluster_config::{SetupError, listed_nodes, own_address, peers_config};
use crate::recovery::local_damage::offline::member;
use crate::{StartError, default_name};

/// Pause before the peers are asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between two log lines while the repair does not advance.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Why a damaged store was not repaired.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    #[error("{0}; the repair failed: {1}")]
    Failed(String, Cause),
    #[error(transparent)]
    Setup(#[from] SetupError),
}

/// This member's identity and its peers' addresses, if they can answer its requests.
fn find_peers(config: &Config, listed: &[NodeAddress]) -> Option<(Identity, Vec<NodeAddress>)> {
    let data_dir = &config.node.data_dir;
    let dir = data_dir.join("cluster");
    let name = config.node.name.clone().unwrap_or_else(default_name);
    let identity = Identity::read(&HostDisk, &dir).ok()??;
    let known = address_book::read(&HostDisk, &dir).ok()??;
    let others = known.into_iter().filter(|peer| peer.node != identity.node);
    let others = others.map(|peer| {
        let configured = listed.iter().find(|a| a.name == peer.address.name);
        configured.cloned().unwrap_or(peer.address)
    });
    let others: Vec<NodeAddress> = others.collect();
    let is_own = NodeName::parse(&name).is_ok_and(|name| name == identity.name);
    let may_ask = version::read(&HostDisk, data_dir)
        .is_ok_and(|version| DataFeature::PeerRepair.is_in(version));
    (is_own && may_ask).then_some((identity, others))
}

/// Repairs the store that failed to open with `error`, and waits for as long as the peers cannot
/// help. Returns `None` if the error is not damage, or if this node has no peers to ask and
/// `leveret check --repair` has not permitted it to give entries up.
///
/// # Errors
/// Returns an error if the store cannot be read or written, or the node cannot listen for peers.
pub(crate) async fn repair_store(
    config: &Config,
    error: &StartError,
) -> Result<Option<Repaired>, RepairError> {
    if !matches!(error, StartError::Open(error) if is_damage(error)) {
        return Ok(None);
    }
    let listed = listed_nodes(config).map_err(SetupError::Name)?;
    let may_give_up = member::may_give_up(&HostDisk, &config.node.data_dir);
    let found = find_peers(config, &listed).filter(|(_, others)| may_give_up || !others.is_empty());
    let Some((identity, others)) = found else {
        return Ok(None);
    };
    // The error's own advice is for a node without peers.
    let damage = std::error::Error::source(error).map_or(error.to_string(), ToString::to_string);
    tracing::warn!(
        damage,
        "the store is damaged; repairing it from the other nodes before this node starts. Check the disk"
    );
    let failed = |cause| RepairError::Failed(damage.clone(), cause);
    let store = LogStoreConfig {
        dir: config.node.data_dir.clone(),
        segment_size_bytes: u32::try_from(config.journal.segment_size_bytes).unwrap_or(u32::MAX),
        sync_interval_ms: config.journal.sync_interval_ms,
    };
    let own = identity.clone();
    let opened = blocking(move || {
        Salvage::open(&store, Arc::new(HostDisk), &own, &verify_checkpoint)
            .inspect(|salvage| salvage.check_power(&boot_id()))
    });
    let salvage = Arc::new(opened.await.map_err(failed)?);
    if !salvage.requests().is_empty() {
        let peers = listen(config, &identity, &listed, &salvage).await?;
        fetch_missing(&salvage, &peers, &others, may_give_up).await;
        // Free the address for the node's own listener.
        peers.stop().await;
    }
    if !salvage.requests().is_empty() {
        return Err(failed("this node has no peer. Restore a backup".into()));
    }
    let (finishing, data_dir) = (Arc::clone(&salvage), config.node.data_dir.clone());
    let salvaged = blocking(move || {
        if may_give_up {
            member::record_losses(&(Arc::new(HostDisk) as _), &data_dir, &finishing)?;
        }
        if others.is_empty() {
            finishing.complete_shrinks();
        }
        finishing.finish()
    });
    let salvaged = salvaged.await;
    Ok(Some((salvage, salvaged.map_err(failed)?)))
}

async fn blocking<T: Send + 'static, E: Into<Cause> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Cause> {
    let done = leveret_host::spawn_blocking(work).await;
    done?.map_err(Into::into)
}

/// Starts to answer peers, which may be waiting for their own repairs.
async fn listen(
    config: &Config,
    identity: &Identity,
    listed: &[NodeAddress],
    salvage: &Arc<Salvage>,
) -> Result<Peers, SetupError> {
    let me = Me {
        cluster: identity.cluster,
        node: identity.node,
        disk_id: identity.disk_id,
        ..Me::without_cluster(identity.name.clone())?
    };
    let peers = peers_config(config, me)?;
    let handlers = Handlers {
        founding: salvage.clone(),
        ..Handlers::default()
    };
    let peers = Peers::new(peers, handlers);
    let port = own_address(config, &identity.name, listed).port;
    listen_for_nodes(config, &peers, port)
        .await
        .map_err(SetupError::Listen)?;
    Ok(peers)
}

/// Completes the logs. Returns with incomplete ones only if there is no peer to wait for.
async fn fetch_missing(
    salvage: &Salvage,
    peers: &Peers,
    others: &[NodeAddress],
    may_give_up: bool,
) {
    let mut reported = leveret_host::now();
    loop {
        let requests = salvage.requests();
        if requests.is_empty() {
            return;
        }
        let groups: Vec<_> = requests.iter().map(|(group, _)| *group).collect();
        let asked = requests.into_iter().map(|(group, request)| async move {
            let answers = ask_all(peers, others, &request).await;
            let answers: Vec<_> = answers.into_iter().flatten().collect();
            // Later commands depend on a lost one, so the metadata's entries are never replaced.
            let may_replace = may_give_up && group != METADATA_GROUP;
            salvage.take(group, &answers, others.len())
                || may_replace && salvage.replace_lost(group, (&answers, others.len()), filler)
                || may_give_up && others.is_empty() && salvage.link_consecutive(group)
        });
        if join_all(asked).await.contains(&true) {
            reported = leveret_host::now();
            continue;
        }
        if others.is_empty() {
            return;
        }
        if reported.age() >= REPORT_INTERVAL {
            reported = leveret_host::now();
            tracing::warn!(
                ?groups,
                "no reachable node has the damaged log entries or checkpoints; this node waits and has changed nothing. Start all other nodes. If they run, stop this one and run `leveret check DIR`"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
