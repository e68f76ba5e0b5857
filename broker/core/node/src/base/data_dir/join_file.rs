//! The file `cluster/join`: the members that a node without a list of nodes contacts, one per line.
//!
//! A node that lost its disk gets all members. A first member that was standalone has its own
//! address.

use std::io;
use std::path::Path;

use leveret_cluster::address_book;
use leveret_cluster::bootstrap::MEMBERS_MAX;
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::name::{BadName, NAME_BYTES_MAX, NodeAddress};
use leveret_config::Config;
use leveret_storage::disk::{Disk, HostDisk, small};

use crate::base::cluster_config::PORT_DEFAULT;
use crate::base::data_dir::DataDirError;
use crate::base::data_dir::reset::remove_store;

const FILE: &str = "join";

/// Records the members that the empty node in `data_dir` is to contact at its next start.
///
/// # Errors
/// Returns an error if the file cannot be written.
pub(crate) fn note(data_dir: &Path, members: &[NodeAddress]) -> Result<(), DataDirError> {
    let dir = data_dir.join("cluster");
    write(&HostDisk, &dir, members).map_err(|e| DataDirError::io(&dir, e))
}

/// Whether `data_dir` has a readable record of the members to contact. Changes nothing.
pub fn has_joined(data_dir: &Path) -> bool {
    let dir = data_dir.join("cluster");
    let members = read(&HostDisk, &dir).ok().or_else(|| known_members(&dir));
    members.is_some_and(|members| !members.is_empty())
}

pub(crate) fn write(disk: &dyn Disk, dir: &Path, members: &[NodeAddress]) -> io::Result<()> {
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

/// The address book of a node that has become a member. It stands in for a damaged join file.
fn known_members(dir: &Path) -> Option<Vec<NodeAddress>> {
    let identity = Identity::read(&HostDisk, dir).ok()??;
    let peers = address_book::read(&HostDisk, dir).ok()??;
    let members = Vec::from_iter(peers.into_iter().map(|peer| peer.address));
    (identity.phase == Phase::Member && !members.is_empty()).then_some(members)
}

/// Returns the members recorded in the join file, unless the configuration lists nodes. Removes the
/// node's standalone data if it has no cluster identity yet.
///
/// # Errors
/// Returns an error if a file cannot be read or removed.
pub(crate) fn follow(config: &Config) -> Result<Vec<NodeAddress>, DataDirError> {
    if !config.cluster.nodes.is_empty() {
        return Ok(Vec::new());
    }
    let dir = config.node.data_dir.join("cluster");
    let members = match read(&HostDisk, &dir) {
        Ok(members) => members,
        Err(error) => {
            let Some(members) = known_members(&dir) else {
                return Err(DataDirError::io(&dir, error));
            };
            tracing::warn!(
                %error,
                "cannot read the file cluster/join; using the last known members instead. Check the disk"
            );
            members
        }
    };
    let [first, ..] = &members[..] else {
        return Ok(members);
    };
    let known = Identity::read(&HostDisk, &dir)?;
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
