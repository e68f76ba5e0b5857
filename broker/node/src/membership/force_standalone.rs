//! `force_standalone_boot`: the last resort when a majority of the nodes is lost for good. This
//! node becomes a new one-node cluster with the data that it has.
//!
//! The command writes the new cluster's uuid to `cluster/alone` in the data directory, and the
//! process restarts. A start that finds the file makes the node the only member of every group,
//! stores the uuid in its identity, and removes the other nodes from the metadata before it accepts
//! clients. Then it deletes the file. Every step is idempotent, so recovery resumes after a crash
//! at any point.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use leveret_cluster::founding::Answer;
use leveret_cluster::founding::message::{self, kind};
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::wire::hello::{ClusterId, random};
use leveret_cluster::{LogStore, Recovered, is_durable};
use leveret_storage::disk::{Disk, RealDisk, small};
use leveret_topology::{
    ChangeNode, Command, NodeInfo, NodeState, PlacedReplica, PlacementChange, ReplicaState,
    Topology,
};

use crate::Node;
use crate::cluster::ClusterNode;
use crate::rpc::RequestKind;

const FILE: &str = "alone";
const FILE_BYTES: usize = 33;
/// Timeout for a metadata command that only this node has to commit.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the node must have lacked a majority. It also lacks one briefly after a start or a
/// broken connection.
const MINORITY_MIN: Duration = Duration::from_secs(5);
/// Retry interval for a refused command.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for asking another member which cluster it belongs to.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Records that this node is to restart as a one-node cluster. Blocks: do not call on a runtime
/// thread.
///
/// # Errors
/// Returns the reason why that is unsafe or could not be recorded.
pub fn prepare(node: &Node) -> Result<(), String> {
    let Some(cluster_node) = node.cluster() else {
        if super::replaced::unmark(&node.config().node.data_dir)? {
            return Ok(());
        }
        return Err(
            "this node is already standalone, or has not joined its cluster yet".to_owned(),
        );
    };
    if cluster_node.missing_majority().is_none() {
        return Err(
            "this node hears a majority of the cluster: use forget_cluster_node to remove the lost nodes"
                .to_owned(),
        );
    }
    if let Some(name) = already_standalone(node, cluster_node) {
        return Err(format!(
            "{name} has gone on as a new cluster already. Add this node to it with an empty data directory"
        ));
    }
    if cluster_node.without_majority() < MINORITY_MIN {
        return Err(format!(
            "this node may still reach its peers. Try again when it has been without a majority for {} s",
            MINORITY_MIN.as_secs()
        ));
    }
    let dir = node.config().node.data_dir.join("cluster");
    let identity = Identity::read(&RealDisk, &dir).map_err(|e| e.to_string())?;
    if identity.is_none_or(|identity| identity.phase != Phase::Member)
        || !has_all_durable_logs(cluster_node)
    {
        return Err(
            "this node has not received all of its cluster's data. Run the command on another node"
                .to_owned(),
        );
    }
    // Some groups may have moved on without a leaving node. A node that started without its peers
    // may not know that it is leaving, because its metadata is not applied.
    if leaves(node, cluster_node) && cluster_node.up_nodes().len() > 1 {
        return Err("this node was being removed from its cluster and may lack data. Run the command on another node".to_owned());
    }
    let cluster = random().map_err(|e| e.to_string())?;
    if let Some(name) = announce_to_peers(cluster_node) {
        return Err(format!(
            "force_standalone_boot was also run on {name}, and only one node may continue. If that node is lost, restart this one and try again"
        ));
    }
    write(&RealDisk, &dir, &cluster).map_err(|e| {
        cluster_node
            .membership
            .forced_standalone
            .lock()
            .remove(&cluster_node.id());
        format!("{}: {e}", dir.display())
    })
}

/// Tells the peers that this node is being forced standalone, since they cannot ask it while it
/// restarts. Returns the name of a peer that got the same command, in which case this node backs
/// off. Of two simultaneous attempts, at least one sees the other.
fn announce_to_peers(cluster_node: &ClusterNode) -> Option<String> {
    let own = cluster_node.id();
    cluster_node.membership.forced_standalone.lock().insert(own);
    let answers = cluster_node.request_all(RequestKind::Alone, &[]);
    let mut alone = cluster_node.membership.forced_standalone.lock();
    for (node, answer) in answers {
        // A peer that does not respond keeps its earlier state.
        match answer[..] {
            [1] => alone.insert(node),
            _ => alone.remove(&node),
        };
    }
    let other = alone.iter().copied().find(|node| *node != own);
    if other.is_some() {
        alone.remove(&own);
    }
    drop(alone);
    other.map(|node| cluster_node.name_of(node))
}

/// The name of a member that has already formed a new cluster, if one says so. Clients must not be
/// served by two clusters.
fn already_standalone(node: &Node, cluster_node: &ClusterNode) -> Option<String> {
    let (runtime, connections) = (cluster_node.runtime()?, cluster_node.peers()?);
    let own = connections.me().cluster;
    let members = cluster_node.directory.peers(&node.topology());
    let others = members.iter().filter(|peer| peer.node != cluster_node.id());
    let asked = others.map(|peer| async move {
        let asked = connections.ask(&peer.address, kind::ASK, Vec::new(), REQUEST_TIMEOUT);
        match message::decode_answer(&asked.await.ok()?.1) {
            Ok(Answer::Member { cluster, .. }) if cluster != own => {
                Some(peer.address.name.to_string())
            }
            _ => None,
        }
    });
    let gone_on = leveret_host::block_on(runtime, join_all(asked));
    gone_on.into_iter().flatten().next()
}

/// Whether this node has the log of the metadata group and of every durable group. Missing
/// transient groups are recreated.
fn has_all_durable_logs(cluster_node: &ClusterNode) -> bool {
    let durable = |group: &u32| is_durable(*group);
    let wanted = 1 + cluster_node
        .groups()
        .iter()
        .map(|m| m.group.id())
        .filter(durable)
        .count();
    let logs = cluster_node.rafts().filter(|raft| {
        is_durable(raft.group())
            && !leveret_cluster::is_placed(raft.group())
            && raft.log().with_index(|index| index.last().is_some())
    });
    logs.count() == wanted
}

/// Makes this node the only member of its groups if that was requested and is not done yet. Returns
/// whether the caller must then call [`forget_others`]. Call before any peer is connected.
///
/// # Errors
/// Returns an error if a file cannot be read or written, or if the node is not a cluster member.
pub fn begin(
    disk: &dyn Disk,
    dir: &Path,
    identity: &mut Identity,
    store: &LogStore,
    recovered: &mut Recovered,
) -> Result<bool, String> {
    let failed = |e: io::Error| format!("{}: {e}", dir.display());
    let Some(cluster) = read(disk, dir).map_err(failed)? else {
        return Ok(false);
    };
    if identity.phase != Phase::Member {
        return Err(format!(
            "{}: force_standalone_boot is pending, but this node never became a cluster member. Start it with an empty data directory",
            dir.join(FILE).display()
        ));
    }
    if identity.cluster != cluster {
        let groups = store.stand_alone(recovered).map_err(failed)?;
        identity.cluster = cluster;
        identity.write(disk, dir).map_err(|e| e.to_string())?;
        tracing::warn!(
            groups,
            "force_standalone_boot made this node a new cluster; messages that were confirmed without it are lost. Add the other nodes with empty data directories"
        );
    }
    Ok(true)
}

/// Whether the local metadata lists this node as leaving.
fn leaves(node: &Node, cluster_node: &ClusterNode) -> bool {
    let topology = node.topology();
    let own = topology.node(cluster_node.id());
    own.is_some_and(|info| info.state == NodeState::Leaving)
}

/// The next change that leaves every placed group to node `own` alone. A group of which it has no
/// replica is recreated empty.
pub(crate) fn claim_placed_group(topology: &Topology, own: u64) -> Option<PlacementChange> {
    topology.placed_groups().find_map(|(group, placed)| {
        let revision = placed.revision;
        let votes = |r: &PlacedReplica| r.state == ReplicaState::Voter;
        let is_only_initial = matches!(placed.initial[..], [only] if only.node == own);
        if placed.replica(own).is_some_and(|r| votes(r) && (r.started || is_only_initial)) {
            let node = placed.targets().find(|node| *node != own)?;
            return Some(PlacementChange::Remove { group, revision, node });
        }
        if placed.replica(own).is_some() {
            // The replica is being added or removed, and may be complete.
            return Some(PlacementChange::Inherit { group, revision, node: own });
        }
        tracing::warn!(
            group,
            queues = topology.queues_in(group),
            "this node has no replica of a group; its queues stay declared, and their messages are lost"
        );
        let nodes = vec![own];
        Some(PlacementChange::Recreate { group, revision, nodes })
    })
}

/// Removes all other nodes from the metadata, then deletes the marker file.
///
/// # Errors
/// Returns the reason for the failure. The next start tries again.
pub async fn forget_others(
    cluster_node: &ClusterNode,
    disk: &dyn Disk,
    dir: &Path,
) -> Result<(), String> {
    let node = cluster_node.node().ok_or("this node is shutting down")?;
    if leaves(&node, cluster_node) {
        // The last node stays even if its removal was requested.
        let keep = Command::KeepNode(ChangeNode {
            node: cluster_node.id(),
        });
        let kept = cluster_node.propose(&keep, COMMAND_TIMEOUT).await;
        kept.map_err(|refusal| refusal.text)?;
    }
    let next = || {
        let topology = node.topology();
        let stays =
            |info: &&NodeInfo| info.id != cluster_node.id() && info.state != NodeState::Leaving;
        // Remove joining nodes first: changes run one at a time, and their join would never finish.
        let first = topology
            .nodes()
            .filter(stays)
            .min_by_key(|info| info.state != NodeState::Joining);
        first.map(|info| info.id)
    };
    let until = leveret_host::now() + COMMAND_TIMEOUT;
    while let Some(other) = next() {
        let forget = Command::ForgetNode(ChangeNode { node: other });
        // Retry: if this node was still joining, it becomes a member shortly, now that all groups
        // have it.
        if let Err(refusal) = cluster_node.propose(&forget, COMMAND_TIMEOUT).await {
            if leveret_host::now() >= until {
                return Err(refusal.text);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
    let next = || claim_placed_group(&node.topology(), cluster_node.id());
    let mut until = leveret_host::now() + COMMAND_TIMEOUT;
    while let Some(change) = next() {
        match cluster_node.propose(&change.into(), COMMAND_TIMEOUT).await {
            Ok(_) => until = leveret_host::now() + COMMAND_TIMEOUT,
            Err(refusal) if leveret_host::now() >= until => return Err(refusal.text),
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
    disk.remove(&dir.join(FILE))
        .and_then(|()| disk.sync_dir(dir))
        .map_err(|e| format!("{}: {e}", dir.display()))
}

/// Writes the uuid as hexadecimal digits and a newline. The file is replaced atomically, so it
/// needs no checksum.
pub(super) fn write(disk: &dyn Disk, dir: &Path, cluster: &ClusterId) -> io::Result<()> {
    let text = format!("{:032x}\n", u128::from_be_bytes(*cluster));
    small::replace(disk, &dir.join(FILE), text.as_bytes())
}

fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<ClusterId>> {
    let Some(bytes) = small::read(disk, &dir.join(FILE), FILE_BYTES)? else {
        return Ok(None);
    };
    let text = std::str::from_utf8(&bytes)
        .ok()
        .and_then(|t| t.strip_suffix('\n'));
    let cluster = text.and_then(|digits| u128::from_str_radix(digits, 16).ok());
    match cluster {
        Some(cluster) if cluster > 0 && bytes.len() == FILE_BYTES => {
            Ok(Some(cluster.to_be_bytes()))
        }
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file `alone` is damaged",
        )),
    }
}

#[cfg(test)]
mod tests {
    use leveret_storage::disk::sim::SimDisk;

    use super::*;

    #[test]
    fn marker_file_round_trips_and_rejects_damage() {
        let (disk, dir) = (SimDisk::new(), Path::new("d"));
        disk.create_dir_all(dir).expect("no fault");
        assert!(read(&disk, dir).expect("no fault").is_none());
        for cluster in [[0xf7; 16], 1_u128.to_be_bytes()] {
            write(&disk, dir, &cluster).expect("no fault");
            assert_eq!(read(&disk, dir).expect("no fault"), Some(cluster));
        }
        for damaged in ["", "0\n", "12345678901234567890123456789012x"] {
            small::replace(&disk, &dir.join(FILE), damaged.as_bytes()).expect("no fault");
            assert!(read(&disk, dir).is_err(), "{damaged}");
        }
    }
}
