//! Switches a data directory from standalone to cluster mode, so that a crash leaves one of the
//! two.
//!
//! 1. [`stage`] writes the new checkpoints as `next-NAME`, which recovery ignores.
//! 2. [`commit`] writes the identity of a member. This is the commit point.
//! 3. [`finish`] runs at every start. Without that identity it deletes the staged checkpoints.
//!    With it, it writes the member's other files, deletes the checkpoints of the local groups and
//!    renames the staged ones. It can be repeated for as long as a staged checkpoint exists.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_bytes::{GroupId, Location, NodeId};
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::name::NodeName;
use leveret_cluster::peers::Peer;
use leveret_cluster::power::Power;
use leveret_cluster::raft::checkpoint::Head;
use leveret_cluster::raft::types::{
    Membership, StoredMembership, Term, Vote, log_id, member_id, with_admission,
};
use leveret_cluster::wire::hello::random;
use leveret_cluster::{MIRRORED_DURABLE, address_book, is_placed};
use leveret_config::Config;
use leveret_storage::checkpoint::{self, Covers};
use leveret_storage::disk::Disk;

use crate::Base;
use crate::base::cluster_config::{founders, own_address};
use crate::base::data_dir::{Cause, DataDirError, join_file};
use crate::membership::formation::ConversionError;

/// The first member's node id.
pub(super) const NODE: NodeId = NodeId(1);
/// The Raft term of the first checkpoints.
const TERM: Term = Term(1);
/// Prefix of a staged checkpoint's name.
const STAGED: &str = "next-";

fn checkpoints_dir(config: &Config) -> PathBuf {
    config.node.data_dir.join("checkpoints")
}

fn cluster_dir(config: &Config) -> PathBuf {
    config.node.data_dir.join("cluster")
}

/// Stages a checkpoint for each Raft group. Each says that this node is the only voter and that the
/// log is purged up to `index`, so other nodes get the state as a snapshot.
pub(super) fn stage(
    base: &Base,
    disk: &dyn Disk,
    index: u64,
    states: &[(GroupId, Vec<u8>)],
) -> Result<(), ConversionError> {
    let (journal, dir) = (base.store().journal(), checkpoints_dir(&base.config));
    let location = journal.end();
    journal.wait_durable(location)?;
    let write = |name: &str, covers: Covers, data: &[u8]| {
        checkpoint::write(disk, &dir, &format!("{STAGED}{name}"), &covers, data)
    };
    let nothing = Covers {
        journal: journal.uuid(),
        location: Location::ZERO,
        group: GroupId(0),
        index: 0,
        term: 0,
    };
    for (group, state) in states {
        let covers = Covers {
            location,
            group: *group,
            index,
            term: TERM.0,
            ..nothing
        };
        write(
            &format!("group-{group}"),
            covers,
            &first_head(*group, index).encode(state),
        )?;
    }
    // This marker makes recovery start at the checkpoints instead of at the journal's beginning.
    Ok(write("round", nothing, &[])?)
}

fn first_head(group: GroupId, index: u64) -> Head {
    let me = with_admission(member_id(NODE, 0), is_placed(group).into());
    let last = Some(log_id(TERM, index));
    let voters = Membership::new_with_defaults(vec![[me].into()], []);
    Head {
        member: me,
        vote: Some(Vote::new_committed(TERM, me)),
        purged: last,
        applied: last,
        membership: StoredMembership::new(last, voters),
    }
}

/// Makes the node the first member of a new cluster. The store must be closed.
pub(super) fn commit(base: &Base, disk: &dyn Disk, name: NodeName) -> Result<(), ConversionError> {
    let candidate = Identity::candidate(name, base.store().journal().uuid());
    let identity = Identity {
        phase: Phase::Member,
        cluster: random()?,
        queue_groups: base.config.cluster.queue_groups,
        node: NODE,
        disk_id: super::disk_id(base).0,
        ..candidate?
    };
    let written = identity.write(disk, &cluster_dir(&base.config));
    written.map_err(Into::into)
}

/// Installs or discards the staged checkpoints, if there are any.
pub(super) fn finish(config: &Config, disk: &Arc<dyn Disk>) -> Result<(), DataDirError> {
    try_finish(config, disk)
        .map_err(|error| DataDirError::Conversion(config.node.data_dir.clone(), error))
}

fn try_finish(config: &Config, disk: &Arc<dyn Disk>) -> Result<(), Cause> {
    let dir = checkpoints_dir(config);
    // A missing or unreadable folder is handled when the store is opened.
    if !staged(&**disk, &dir).is_ok_and(|files| !files.is_empty()) {
        return Ok(());
    }
    let _lock = disk.lock(&dir)?;
    let files = staged(&**disk, &dir)?;
    let identity = Identity::read(&**disk, &cluster_dir(config))?;
    let Some(identity) = identity.filter(|identity| identity.phase == Phase::Member) else {
        tracing::warn!(
            "the conversion into a cluster member was interrupted; this node is still standalone, with its durable queues and persistent messages. Run join_cluster again on the joining node"
        );
        for file in files {
            disk.remove(&dir.join(file))?;
        }
        return Ok(disk.sync_dir(&dir)?);
    };
    write_member_files(config, disk, &identity)?;
    for name in checkpoint::list(&**disk, &dir)? {
        let group = name
            .strip_prefix("group-")
            .and_then(|id| id.parse().map(GroupId).ok());
        if group.is_some_and(|group| (GroupId(1)..MIRRORED_DURABLE).contains(&group)) {
            disk.remove(&dir.join(format!("{name}.checkpoint")))?;
        }
    }
    // The metadata go last. Version 0.1.0 knows nothing of staged checkpoints, and refuses a member
    // for as long as it has a standalone node's metadata.
    let is_metadata = |file: &String| *file == format!("{STAGED}group-0.checkpoint");
    let (metadata, others): (Vec<_>, Vec<_>) = files.into_iter().partition(is_metadata);
    for files in [others, metadata] {
        disk.sync_dir(&dir)?;
        for file in files {
            disk.rename(&dir.join(&file), &dir.join(&file[STAGED.len()..]))?;
        }
    }
    disk.sync_dir(&dir)?;
    tracing::info!("this node is now the first member of a cluster, with its standalone data");
    Ok(())
}

/// The file names of the staged checkpoints.
fn staged(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<String>> {
    let mut files = disk.list(dir)?;
    files.retain(|file| file.starts_with(STAGED) && file.ends_with(".checkpoint"));
    files.sort();
    Ok(files)
}

/// Writes the files that a member has besides its identity, and makes the identity durable.
fn write_member_files(
    config: &Config,
    disk: &Arc<dyn Disk>,
    identity: &Identity,
) -> Result<(), Cause> {
    let dir = cluster_dir(config);
    disk.sync_dir(&dir)?;
    let listed = founders(config)?;
    let own = Peer {
        node: NODE,
        disk_id: Some(identity.disk_id),
        address: own_address(config, &identity.name, &listed),
    };
    if listed.is_empty() && !config.discovery.backend.is_stateful_set() {
        // This file makes a node without a list start in cluster mode.
        join_file::write(&**disk, &dir, std::slice::from_ref(&own.address))?;
    }
    address_book::write(&**disk, &dir, &[own])?;
    // Record a clean shutdown, or the first start would discard the non-durable queues' messages.
    Ok(Power::create_clean(&**disk, &dir)?)
}
