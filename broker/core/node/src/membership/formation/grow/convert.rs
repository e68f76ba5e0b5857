//! Builds the state of a one-node cluster from a standalone node's metadata and queues.
//!
//! Queues keep their ids and messages keep their numbers, so journaled messages are not copied: the
//! new checkpoints refer to the same records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location, QueueId};
use leveret_cluster::name::NodeName;
use leveret_cluster::version::NEWEST;
use leveret_cluster::{METADATA_GROUP, MIRRORED_DURABLE, MIRRORED_TRANSIENT};
use leveret_queue::{Machine, Replica, StoreError};
use leveret_replication::GroupHost;
use leveret_replication::leader::ReplicatedGroup;
use leveret_replication::proposals::Applied;
use leveret_storage::disk::Disk;
use leveret_storage::{Journal, RecordKind};
use leveret_topology::{CloseConnection, Command, Topology};
use litemap::LiteMap;

use super::files;
use crate::Base;
use crate::base::CLUSTER_MESSAGE_BYTES_MAX;
use crate::base::topology::settings;
use crate::membership::formation::{ConversionError, Formation};
use crate::queues::transport::ClusterTransport;
use crate::replicas::groups::Groups;

/// The lowest index at which a group's log begins. A learner with an empty log must look too far
/// behind to vote, or the group would wait for its snapshot before it commits anything.
const FIRST_INDEX_MIN: u64 = 1024;
/// Limit on copied bytes that wait in memory for the journal's writer.
const UNSYNCED_BYTES_MAX: u64 = 16 << 20;
/// Free space that is needed for the checkpoints, besides that for copied messages.
const CHECKPOINT_SPACE_BYTES: u64 = 1 << 20;

impl Formation {
    /// Converts the node's data and closes its store.
    pub(super) fn convert_on(&self, disk: &dyn Disk) -> Result<(), ConversionError> {
        let name = match self.stage(disk) {
            Ok(name) => name,
            Err(error) => {
                self.storage.checkpoint_and_close_store();
                return Err(error);
            }
        };
        files::commit(&self.base, disk, name)
    }

    /// Stages the new checkpoints and, on success, closes the store.
    fn stage(&self, disk: &dyn Disk) -> Result<NodeName, ConversionError> {
        let name = NodeName::parse(self.base.name())?;
        // This is the state that a start finds until the conversion is committed.
        self.storage.checkpoint()?;
        // Hold all locks until the journal is closed. A request that outlived the shutdown could
        // otherwise be confirmed and be missing from the new checkpoints.
        let metadata = self.base.topology.lock_metadata();
        let mut topology = Topology::restore(&self.base.topology().snapshot())?;
        let machines: Vec<_> = self
            .queues
            .groups()
            .iter()
            .map(|g| g.lock_machine_across_syncs())
            .collect();
        for machine in &machines {
            check_sizes(&self.base, machine).map_err(|error| error.describe(&topology))?;
        }
        check_space(
            &self.base,
            machines.iter().map(|m| m.unjournaled_bytes()).sum(),
        )?;
        let index = metadata.next_index.max(FIRST_INDEX_MIN);
        end_exclusive_queues(&mut topology, index)?;
        // The features that the node uses must work from the cluster's first moment.
        let keep_version = Command::SetClusterVersion(self.base.cluster_version());
        keep_version.apply(&mut topology, index)?;
        let machines_by_id: Vec<&Machine> = machines.iter().map(|machine| &**machine).collect();
        let mut states = queue_states(&self.base, &mut topology, index, &machines_by_id)?;
        let mut state = index.to_le_bytes().to_vec();
        Applied::default().encode(&mut state);
        state.extend_from_slice(&topology.snapshot());
        states.push((METADATA_GROUP, state));
        files::stage(&self.base, disk, index, &states)?;
        self.storage.close_store();
        Ok(name)
    }
}

/// Closes the connections that did not close in time. Their exclusive queues, and those that are
/// ending already, hand on their dead letters in the cluster.
fn end_exclusive_queues(topology: &mut Topology, index: u64) -> Result<(), ConversionError> {
    let owners = topology.queues().filter_map(|queue| queue.exclusive_owner);
    for connection in owners.collect::<BTreeSet<_>>() {
        Command::CloseConnection(CloseConnection { connection }).apply(topology, index)?;
    }
    Ok(())
}

/// Spreads the queues over the groups of their replica classes, in `topology` too, and returns each
/// group's encoded state. `machines` are those of the local groups, from group 1 on.
fn queue_states(
    base: &Base,
    topology: &mut Topology,
    index: u64,
    machines: &[&Machine],
) -> Result<Vec<(GroupId, Vec<u8>)>, ConversionError> {
    let groups_per_class: u32 = base.config.cluster.queue_groups.into();
    let default_replicas = base.config.cluster.placement.default_replicas;
    let placed = topology.place_standalone_queues(index, files::NODE, default_replicas);
    let placed = BTreeMap::from_iter(placed);
    let mut in_base_groups = [0_u32; 2];
    // The queues that move from one group to another, with their highest priority levels.
    let mut moves: BTreeMap<(GroupId, GroupId), BTreeMap<QueueId, u8>> = BTreeMap::new();
    topology.regroup(|queue| {
        let group = placed.get(&queue.id.0).copied().unwrap_or_else(|| {
            let count = &mut in_base_groups[usize::from(queue.durable)];
            *count += 1;
            let first = if queue.durable {
                MIRRORED_DURABLE
            } else {
                MIRRORED_TRANSIENT
            };
            first.plus((*count - 1) % groups_per_class.max(1))
        });
        let moved = moves.entry((queue.group, group)).or_default();
        moved.insert(queue.id, settings(queue, NEWEST).max_priority);
        group
    });
    // These groups are never started. They only encode the checkpoints.
    let host: Arc<dyn GroupHost> = Arc::new(ClusterTransport::default());
    let groups: Vec<_> = Groups::base_ids(groups_per_class)
        .chain(topology.placed_groups().map(|(id, _)| id))
        .map(|id| {
            ReplicatedGroup::new(
                id,
                files::NODE,
                Replica::new(),
                Arc::clone(base.bodies()),
                Arc::clone(&host),
            )
        })
        .collect();
    let mut replicas: LiteMap<GroupId, Replica> = LiteMap::new();
    let mut unsynced = 0;
    for ((from, group), queues) in moves {
        let failed = |cause: &str| ConversionError::Group(from, cause.to_string());
        let machine = (from.0 as usize)
            .checked_sub(1)
            .and_then(|at| machines.get(at));
        let machine = machine.ok_or_else(|| failed("the group does not exist"))?;
        let mut append = |entry| append(base.store().journal(), group, entry, &mut unsynced);
        let ids: Vec<QueueId> = queues.keys().copied().collect();
        let states = machine.export_together(&ids, &**base.bodies(), &mut append);
        let states = states.map_err(|error| failed(&error.0))?;
        let (replica, keys) = (replicas.entry(group).or_default(), machine.seen_keys());
        let amendments = machine.amendments();
        for ((id, state), max_priority) in states.into_iter().zip(queues.into_values()) {
            replica.adopt(id, max_priority, state);
            replica.adopt_keys(id, &keys);
            replica.adopt_amendments(id, &amendments);
            machine.export_notes(id, replica);
        }
    }
    let states = groups.iter().map(|group| {
        group.replace(replicas.remove(&group.id()).unwrap_or_default());
        (group.id(), group.checkpoint())
    });
    Ok(states.collect())
}

/// Appends copied messages as a record that a standalone node's recovery ignores.
fn append(
    journal: &Journal,
    group: GroupId,
    entry: Bytes,
    unsynced: &mut u64,
) -> Result<Location, StoreError> {
    let failed = |error: leveret_storage::AppendError| StoreError(error.to_string());
    if *unsynced >= UNSYNCED_BYTES_MAX {
        journal.wait_durable(journal.end()).map_err(failed)?;
        *unsynced = 0;
    }
    let bytes = entry.len() as u64;
    if !journal.has_room(bytes) {
        return Err(StoreError("the disk is full".to_owned()));
    }
    *unsynced += bytes;
    let at = journal.append(RecordKind::Relocated, 0, group, 0, 0, entry, false);
    at.map_err(failed)
}

/// Checks that the disk can take `copied` bytes of transient messages and the checkpoints.
pub(super) fn check_space(base: &Base, copied: u64) -> Result<(), ConversionError> {
    let journal = base.store().journal();
    let space = journal.space()?;
    // The journal takes space in whole segments, and keeps one ready.
    let needed = copied + base.config.journal.segment_size_bytes + CHECKPOINT_SPACE_BYTES;
    if space.available_bytes >= needed && !journal.is_starved() {
        return Ok(());
    }
    Err(ConversionError::NoSpace(
        needed.div_ceil(1 << 20),
        space.available_bytes >> 20,
    ))
}

/// Why a group's messages cannot be replicated.
pub(super) enum Unreplicable {
    TooLarge(QueueId),
    Unreadable(StoreError),
}

impl Unreplicable {
    pub(super) fn describe(self, topology: &Topology) -> ConversionError {
        match self {
            Unreplicable::TooLarge(id) => {
                let queue = topology.queue_by_id(id);
                ConversionError::MessageTooLarge(
                    queue.map_or_else(|| "a queue".to_owned(), |q| q.resource().to_string()),
                    CLUSTER_MESSAGE_BYTES_MAX >> 20,
                )
            }
            Unreplicable::Unreadable(error) => ConversionError::Unreadable(error.0),
        }
    }
}

/// Checks that no message is too large to be sent to another node, which could never catch up.
pub(super) fn check_sizes(base: &Base, machine: &Machine) -> Result<(), Unreplicable> {
    let segments = base.store().journal().segments();
    // A record does not cross segments, so only the start of each segment has to be read.
    let may_hold = |at: Location| {
        let found = segments.binary_search_by_key(&at.segment(), |segment| segment.id);
        let sealed = found.ok().map(|at| &segments[at]).filter(|s| s.sealed);
        sealed.is_none_or(|s| u64::from(at.offset()) + CLUSTER_MESSAGE_BYTES_MAX <= s.bytes_used)
    };
    match machine.find_body_over(CLUSTER_MESSAGE_BYTES_MAX, &**base.bodies(), &may_hold) {
        Ok(None) => Ok(()),
        Ok(Some(queue)) => Err(Unreplicable::TooLarge(queue)),
        Err(error) => Err(Unreplicable::Unreadable(error)),
    }
}

#[cfg(test)]
mod tests {
    use leveret_topology::{DeclareQueue, OwnerId};

    use super::*;

    #[test]
    fn conversion_keeps_the_queues_that_may_owe_dead_letters() {
        let mut topology = Topology::new();
        let vhost: Command = serde_json::from_str(r#"{"PutVhost": {"name": "/"}}"#).unwrap();
        vhost.apply(&mut topology, 1).unwrap();
        for (index, name) in [(2, "ending"), (3, "open"), (4, "plain")] {
            let mut declare = DeclareQueue::new("/", name);
            declare.exclusive_owner = Some(OwnerId(index.into()));
            if name != "plain" {
                declare.arguments.insert("x-dead-letter-exchange", "dlx");
            }
            Command::from(declare).apply(&mut topology, index).unwrap();
        }
        let close = CloseConnection {
            connection: OwnerId(2),
        };
        Command::CloseConnection(close)
            .apply(&mut topology, 5)
            .unwrap();
        end_exclusive_queues(&mut topology, 6).unwrap();
        let left = topology
            .queues()
            .map(|it| (it.declared_name(), it.is_ending()));
        assert_eq!(
            BTreeSet::from_iter(left),
            [("ending", true), ("open", true)].into()
        );
    }
}
