//! The files in the `cluster` folder of the data directory that startup reads: identity, boot
//! number, address book and power-loss record.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_bytes::NodeId;
use leveret_cluster::bootstrap::InitialMembers;
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::peers::{Peer, Peers};
use leveret_cluster::power::Power;
use leveret_cluster::raft::types::epoch_of;
use leveret_cluster::repair::Standing;
use leveret_cluster::{GROUPS_END, METADATA_GROUP, MIRRORED_TRANSIENT, Recovered, address_book};
use leveret_storage::disk::{Disk, HostDisk};

use crate::Node;
use crate::base::clock::boot_id;
use crate::membership::members::force_standalone;
use crate::replicas::groups::Groups;
use crate::startup::member::standalone_data_error;

/// The `cluster` folder of the data directory.
pub(super) struct ClusterFiles {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
}

impl ClusterFiles {
    /// Creates the folder if it is missing.
    pub(super) fn create(data_dir: &Path) -> Result<ClusterFiles, String> {
        let files = ClusterFiles {
            disk: Arc::new(HostDisk),
            dir: data_dir.join("cluster"),
        };
        files
            .disk
            .create_dir_all(&files.dir)
            .map_err(|e| files.error(e))?;
        Ok(files)
    }

    fn error(&self, error: impl std::fmt::Display) -> String {
        format!("{}: {error}", self.dir.display())
    }

    /// Opens or creates this node's identity, and checks that the data can be a member's. `fresh`
    /// says that the store was empty. Also returns whether a forced standalone recovery is in
    /// progress.
    pub(super) fn open_identity(
        &self,
        node: &Node,
        name: &NodeName,
        fresh: bool,
        recovered: &mut Recovered,
    ) -> Result<(Identity, bool), String> {
        let (disk, dir) = (&*self.disk, &self.dir);
        let journal = node.store().journal().uuid();
        let mut identity = Identity::open(disk, dir, name, journal).map_err(|e| e.to_string())?;
        let is_forced = force_standalone::begin(disk, dir, &mut identity, node.store(), recovered)
            .map_err(|e| e.to_string())?;
        if identity.phase == Phase::Candidate && !fresh {
            return Err(standalone_data_error(&node.base.config.node.data_dir));
        }
        if identity.phase == Phase::Candidate && recovered.has_raft(METADATA_GROUP) {
            // The node would be admitted but could not take part, which would block later
            // membership changes.
            return Err(format!(
                "{}: the file `identity` is missing, so these cluster data cannot be used. Restore the file, or start with an empty data directory",
                dir.display()
            ));
        }
        Ok((identity, is_forced))
    }

    /// Allocates the boot number of this process.
    pub(super) fn next_boot(&self, now_ms: u64) -> Result<u64, String> {
        leveret_cluster::boot::next(&*self.disk, &self.dir, now_ms).map_err(|e| self.error(e))
    }

    /// The members in the address book or, if there is none yet, the initial members.
    pub(super) fn known_members(
        &self,
        names: &InitialMembers,
        addresses: &[NodeAddress],
    ) -> Result<Vec<Peer>, String> {
        // Initial members are numbered from 1 in the order of their names.
        let numbered = (1..).zip(names.names()).filter_map(|(node, name)| {
            let address = addresses.iter().find(|a| a.name == *name)?.clone();
            Some(Peer {
                node: NodeId(node),
                disk_id: None,
                address,
            })
        });
        let known = address_book::read(&*self.disk, &self.dir).map_err(|e| self.error(e))?;
        Ok(known.unwrap_or_else(|| numbered.collect()))
    }

    /// The list of nodes of a member that has discovered its cluster: its address book. A founder
    /// has none until its first start is complete.
    pub(super) fn last_members(
        &self,
        identity: &Identity,
        own: &NodeAddress,
    ) -> Result<Vec<NodeAddress>, String> {
        match address_book::read(&*self.disk, &self.dir).map_err(|e| self.error(e))? {
            Some(known) => Ok(known.into_iter().map(|peer| peer.address).collect()),
            None if identity.node == NodeId(1) => Ok(vec![own.clone()]),
            None => Err(self.error(
                "the file `members` is missing. List the cluster's nodes in \
                 cluster_formation.classic_config.nodes for one start",
            )),
        }
    }

    /// Opens the record of how far this node's journal and its peers' have come.
    pub(super) fn open_standing(
        &self,
        peers: &Peers,
        identity: &Identity,
        recovered: &Recovered,
    ) -> Arc<Standing> {
        let mut groups = Groups::base_ids(identity.queue_groups.into()).chain([METADATA_GROUP]);
        let has_all_groups = groups.all(|group| recovered.has_raft(group));
        let process = (identity.node, identity.disk_id, peers.me().boot);
        let (disk, end) = (Arc::clone(&self.disk), recovered.report.end);
        let has_run = recovered.has_raft(METADATA_GROUP);
        Standing::open(disk, &self.dir, process, end, has_run, has_all_groups)
    }

    /// Opens the power-loss record, which starts a new log epoch if the machine rebooted without a
    /// clean shutdown of this node.
    pub(super) fn open_power(&self, recovered: &Recovered) -> Result<Power, String> {
        let found = MIRRORED_TRANSIENT
            .up_to(GROUPS_END)
            .filter_map(|group| recovered.raft_member(group));
        let found = found.map(epoch_of).max();
        let power = Power::open(Arc::clone(&self.disk), &self.dir, &boot_id(), found)
            .map_err(|e| self.error(e))?;
        if power.lost() {
            tracing::warn!(
                epoch = power.epoch(),
                "host rebooted without a clean shutdown of this node; discarding the logs of non-durable queues and resyncing them from peers"
            );
        }
        Ok(power)
    }
}
