//! `join_cluster`: turns an empty standalone node into a cluster member.
//!
//! The command writes the member to contact to `cluster/join` in the data directory, and the
//! process restarts. With that file, a node without configured peers starts in cluster mode and
//! uses the file as its peer list. Its standalone data, which holds only the defaults, is removed
//! before that first start. A node that lost its disk gets all members in the file, one per line.
//! A first member that was standalone has its own address there.

use std::io;
use std::path::Path;

use leveret_cluster::founding::MEMBERS_MAX;
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::name::{BadName, NAME_BYTES_MAX, NodeAddress};
use leveret_config::Config;
use leveret_storage::disk::{Disk, RealDisk, small};

use super::join_target::{self, Target};
use super::reset::remove_store;
use crate::Node;
use crate::cluster_config::PORT_DEFAULT;

const FILE: &str = "join";

/// The result of [`prepare`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Prepared {
    /// The node may join this member's cluster. Disconnect the clients, then call [`begin`].
    Member(NodeAddress),
    /// The two nodes are already in the same cluster.
    AlreadyMember,
}

/// Checks that this node can join the cluster of `target`, given as `name@host` or
/// `name@host:port`. A standalone target becomes the first member of a cluster. Blocks: do not call
/// on a runtime thread.
///
/// # Errors
/// Returns the reason why it cannot.
pub fn prepare(node: &Node, target: &str) -> Result<Prepared, String> {
    prepare_with_port(node, target, None)
}

/// Like [`prepare`], but a target without a port is looked for on `port` before the default one.
///
/// # Errors
/// As for [`prepare`].
pub fn prepare_with_port(node: &Node, target: &str, port: Option<u16>) -> Result<Prepared, String> {
    let parse = |port| NodeAddress::parse(target, port).map_err(|e| e.to_string());
    let target = parse(PORT_DEFAULT)?;
    let mut addresses = vec![parse(port.unwrap_or(PORT_DEFAULT))?, target.clone()];
    addresses.dedup();
    if let Some(cluster) = node.cluster() {
        return match cluster.node_named(target.name.as_str()) {
            Some(_) => Ok(Prepared::AlreadyMember),
            None => Err(format!(
                "this node is a member of a cluster that does not include {}. Run stop_app and reset first, which erases its data",
                target.name
            )),
        };
    }
    if target.name.as_str() == node.name() {
        return Err("a node cannot join itself".to_owned());
    }
    if is_member(node)? {
        return Err("this node is a member of a cluster and is waiting for its peers. Run force_reset first, which erases its data".to_owned());
    }
    check_empty(node)?;
    let configured = crate::cluster_config::founders(node.config())?;
    if !configured.is_empty() {
        let known = configured
            .into_iter()
            .find(|known| known.name == target.name);
        let known = known.ok_or_else(|| format!(
            "{} is not among the nodes of cluster_formation.classic_config.nodes, where this node looks for its cluster",
            target.name
        ))?;
        addresses = vec![known];
    }
    let Target { address, members } = join_target::contact(node, addresses)?;
    if members.iter().any(|name| name.as_str() == node.name()) {
        return Err(format!(
            "{0} is a member of that cluster already, with another disk: leveret ctl forget_cluster_node {0} on a member first",
            node.name()
        ));
    }
    Ok(Prepared::Member(address))
}

/// Records that this node is to join a member's cluster; the process must then restart. Call after
/// the clients are disconnected, so that the node stays empty.
///
/// # Errors
/// Returns an error if the node is not empty or the file cannot be written.
pub fn begin(node: &Node, member: NodeAddress) -> Result<(), String> {
    check_empty(node)?;
    if !node.has_only_default_content() {
        tracing::warn!(
            member = %member.name,
            "join_cluster discards this node's own definitions; its user, exchanges, policies and parameters are replaced by the cluster's"
        );
    }
    note(&node.config().node.data_dir, &[member])
}

/// Records the members that the empty node in `data_dir` is to contact at its next start.
///
/// # Errors
/// Returns an error if the file cannot be written.
pub(crate) fn note(data_dir: &Path, members: &[NodeAddress]) -> Result<(), String> {
    let dir = data_dir.join("cluster");
    write(&RealDisk, &dir, members).map_err(|e| format!("{}: {e}", dir.display()))
}

/// Whether this node's data says that it belongs to a cluster, even if it has not reached its peers
/// yet.
///
/// # Errors
/// Returns an error if the identity file cannot be read.
pub fn is_member(node: &Node) -> Result<bool, String> {
    is_member_dir(&node.config().node.data_dir)
}

/// Whether `data_dir` has a readable record of the members to contact. Changes nothing.
pub fn has_joined(data_dir: &Path) -> bool {
    read(&RealDisk, &data_dir.join("cluster")).is_ok_and(|members| !members.is_empty())
}

/// Whether the data in `data_dir` belongs to a cluster member.
///
/// # Errors
/// Returns an error if the identity file cannot be read.
pub fn is_member_dir(data_dir: &Path) -> Result<bool, String> {
    let dir = data_dir.join("cluster");
    let identity = Identity::read(&RealDisk, &dir).map_err(|e| e.to_string())?;
    Ok(identity.is_some_and(|identity| identity.phase != Phase::Candidate))
}

/// Fails if the node has queues, or more than one user or virtual host. A node with a list of nodes
/// keeps its store across the restart, so it must have nothing at all.
fn check_empty(node: &Node) -> Result<(), String> {
    let keeps_data = !node.config().cluster.nodes.is_empty() && !node.has_only_default_content();
    let topology = node.topology();
    let what = if topology.queues().next().is_some() {
        "queues"
    } else if topology.users().count() > 1 {
        "users"
    } else if topology.vhosts().count() > 1 {
        "virtual hosts"
    } else if keeps_data {
        "definitions"
    } else {
        return Ok(());
    };
    Err(format!(
        "this node has {what}, which would be lost; nothing was changed. To keep them, run join_cluster on the other node instead, if that one is empty. To discard them, run stop_app and reset first"
    ))
}

pub(super) fn write(disk: &dyn Disk, dir: &Path, members: &[NodeAddress]) -> io::Result<()> {
    disk.create_dir_all(dir)?;
    let lines: Vec<String> = members.iter().map(NodeAddress::to_string).collect();
    small::replace(disk, &dir.join(FILE), lines.join("\n").as_bytes())
}

fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<NodeAddress>> {
    let bytes_max = MEMBERS_MAX * (NAME_BYTES_MAX + 8);
    let Some(bytes) = small::read(disk, &dir.join(FILE), bytes_max)? else {
        return Ok(Vec::new());
    };
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file `join` is damaged");
    let text = String::from_utf8(bytes).map_err(|_| damaged())?;
    let members = text
        .split('\n')
        .map(|line| NodeAddress::parse(line, PORT_DEFAULT));
    members
        .collect::<Result<_, _>>()
        .map_err(|_: BadName| damaged())
}

/// Returns the members recorded in the join file, unless the configuration lists nodes. Removes the
/// node's standalone data if it has no cluster identity yet.
///
/// # Errors
/// Returns an error if a file cannot be read or removed.
pub fn apply(config: &Config) -> Result<Vec<NodeAddress>, String> {
    if !config.cluster.nodes.is_empty() {
        return Ok(Vec::new());
    }
    let dir = config.node.data_dir.join("cluster");
    let members = read(&RealDisk, &dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let [first, ..] = &members[..] else {
        return Ok(members);
    };
    let known = Identity::read(&RealDisk, &dir).map_err(|e| e.to_string())?;
    // A first member lists itself. Its data are the cluster's, even if the identity file is lost.
    let own = config.node.name.clone().unwrap_or_else(crate::default_name);
    if known.is_none() && first.name.as_str() != own {
        remove_store(&config.node.data_dir)?;
    }
    tracing::info!(member = %first, "starting as a cluster member without a list of nodes");
    Ok(members)
}

#[cfg(test)]
mod tests {
    use leveret_storage::disk::sim::{Fault, SimDisk};

    use super::*;

    #[test]
    fn join_file_is_written_atomically() {
        let dir = Path::new("d/cluster");
        let members = ["a@[::1]:7", "b@h:8"];
        let members = members.map(|text| NodeAddress::parse(text, 1).expect("an address"));
        for cut in 1..10 {
            let disk = SimDisk::new();
            assert!(read(&disk, dir).expect("no fault").is_empty());
            disk.fail(cut, Fault::PowerCut);
            let done = write(&disk, dir, &members).is_ok();
            disk.crash(cut);
            let found = read(&disk, dir).expect("whole");
            assert!(found == members || (found.is_empty() && !done));
        }
    }
}
