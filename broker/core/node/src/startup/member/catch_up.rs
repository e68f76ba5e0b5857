//! The waits between starting the groups and serving clients: for the metadata, for leaders, and
//! for the default user and virtual host.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::Peer;
use leveret_cluster::raft::group::Role;
use leveret_topology::{Command, NodeUp};

use super::files::ClusterFiles;
use crate::Node;
use crate::replicas::groups::{Groups, HostedGroup};

/// Poll interval during startup.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the first initial member has to create the default user and virtual host. It waits for
/// leaders before it does so.
const DEFAULTS_TIMEOUT: Duration = Duration::from_secs(10);

/// Proposes `NodeUp` and waits until it is applied here, which means that the local metadata has
/// caught up. `known` lists the members that this node knows.
///
/// # Errors
/// Returns an error if the cluster refuses the node or has removed it.
pub(crate) async fn announce_and_catch_up(
    node: &Arc<Node>,
    identity: &Identity,
    own: &NodeAddress,
    known: &[Peer],
) -> Result<(), String> {
    let Some(cluster) = node.cluster() else {
        return Ok(());
    };
    let groups = cluster.raft_groups();
    // Any initial member may be the first to come up, so each one sends the full list.
    let founders = known.iter().filter(|_| identity.phase == Phase::Planned);
    let founders = founders.map(|peer| (peer.node, peer.address.name.as_str().into()));
    let up = Command::NodeUp(NodeUp {
        node: groups.id(),
        name: node.name().into(),
        boot: groups.session_id().boot,
        disk: identity.disk_id,
        address: own.to_string().as_str().into(),
        epoch: groups.generations().epoch(),
        founders: founders.collect(),
    });
    let refused = Arc::new(parking_lot::Mutex::new(None));
    // Once this command is applied here, so is everything that was committed before it.
    let propose = || {
        let (proposals, refusal_slot) = (groups.proposals(), Arc::clone(&refused));
        proposals.propose(
            &up,
            Box::new(move |result| *refusal_slot.lock() = result.err()),
        );
    };
    propose();
    let mut waited_ms = 0;
    loop {
        let is_applied = {
            let topology = node.topology();
            let known = topology.node(groups.id());
            known.is_some_and(|n| n.up && n.boot == groups.session_id().boot)
        };
        if is_applied {
            break;
        }
        restart_if_boot_is_stale(node, groups)?;
        let refusal = refused.lock().take();
        match refusal {
            // A snapshot replaced the metadata, and the command's outcome is unknown. Propose it
            // again.
            Some(refusal) if refusal.reply_code == ReplyCode::InternalError => propose(),
            Some(refusal) => {
                let reason = refusal.text;
                return Err(format!("the cluster refuses this node: {reason}"));
            }
            None => {}
        }
        if cluster.membership().was_forgotten() {
            return Err(crate::membership::members::FORGOTTEN.to_owned());
        }
        waited_ms += POLL_INTERVAL.as_millis() as u64;
        if waited_ms.is_multiple_of(5000) {
            tracing::info!("waiting for a majority of the cluster");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Fails, and asks for a restart, if the cluster knows a later boot of this node, and so ignores
/// this one. The data directory is then an older copy, and the clock is behind.
fn restart_if_boot_is_stale(node: &Node, groups: &Groups) -> Result<(), String> {
    let known = node.topology().node(groups.id()).map(|node| node.boot);
    let Some(known) = known.filter(|known| *known > groups.session_id().boot) else {
        return Ok(());
    };
    ClusterFiles::create(&node.base.config.node.data_dir)?.next_boot(known)?;
    let reason = "the data directory is an older copy; restarting with a later boot number";
    tracing::info!("{reason}");
    node.stop().request_restart(node.serving_state().presence());
    Err(reason.to_owned())
}

/// Fails, and asks for a restart, if the cluster knows a later log epoch of this node. Its data
/// directory is then a copy from before a power cut.
pub(super) fn restart_if_epoch_is_stale(node: &Node, groups: &Groups) -> Result<(), String> {
    let known = node.topology().node(groups.id()).map_or(0, |n| n.epoch);
    match groups.generations().skip_stale_epoch(known) {
        Ok(false) => Ok(()),
        Ok(true) => {
            let reason = "the data directory is an older copy; restarting to discard the logs of non-durable queues";
            tracing::info!("{reason}");
            node.stop().request_restart(node.serving_state().presence());
            Err(reason.to_owned())
        }
        Err(error) => Err(format!("cannot write the file `power`: {error}")),
    }
}

/// Waits up to 5 s for all groups to have a leader, so that the first clients need not wait for an
/// election.
pub(super) async fn wait_for_leaders(groups: &Groups) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(5);
    while tokio::time::Instant::now() < deadline {
        let led = |m: &HostedGroup| {
            let role = m.raft.get().map(|r| r.role());
            matches!(role, Some(Role::Leading { .. } | Role::Following { .. }))
                && m.session.leader().is_some()
        };
        if groups.base_groups().iter().all(led) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for the first initial member to create the default user and virtual host. Returns `true`
/// on timeout: that member has failed, and this node must create them.
async fn defaults_time_out(node: &Node, timeout: Duration) -> bool {
    let until = tokio::time::Instant::now() + timeout;
    while node.definitions.needs_default_content() {
        if tokio::time::Instant::now() >= until {
            return true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    false
}

/// Makes sure that the default user and virtual host exist before this node serves clients and
/// operators. `is_first`: this node initialised the groups, so it creates them without waiting.
pub(super) async fn ensure_defaults(
    node: &Arc<Node>,
    identity: &Identity,
    is_first: bool,
) -> Result<(), String> {
    let first = is_first
        || (identity.phase == Phase::Planned && defaults_time_out(node, DEFAULTS_TIMEOUT).await);
    let settling = Arc::clone(node);
    leveret_host::spawn_blocking(move || settling.finish_cluster_start(first))
        .await
        .map_err(|e| e.to_string())?
        .map_err(|e| e.to_string())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use leveret_config::Config;

    use super::*;

    /// Otherwise nobody can log in if the first member is killed, and no virtual host is created if
    /// a user is added through another node before the first member checks.
    #[tokio::test]
    async fn initial_member_detects_missing_default_definitions() {
        let dir = tempfile::tempdir().expect("a folder");
        let config = |name: &str| {
            let mut config = Config::default();
            config.node.data_dir = dir.path().join(name);
            config
        };
        let (full, _) = crate::startup::start_test_node(
            config("full"),
            std::sync::Arc::new(leveret_storage::disk::HostDisk),
        )
        .expect("a node alone");
        assert!(!defaults_time_out(&full, Duration::ZERO).await);
        let (empty, ..) =
            Node::open_member_store(config("empty"), 1 << 30).expect("one of a cluster");
        assert!(defaults_time_out(&empty, Duration::ZERO).await);
    }
}
