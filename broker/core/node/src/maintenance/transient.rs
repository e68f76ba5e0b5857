//! Keeps a standalone node's transient data over the restarts with which it grows into a cluster.
//!
//! A node cannot know at a stop what its next configuration will be. So after its last checkpoint
//! it copies the transient messages to the journal, and lists them in the checkpoint `transient`.
//! The next start uses that file only if the node is growing, and removes it in any case.
//!
//! The file's data are `was_joinable u8`, and then for each group `id u32 LE, length u32 LE` and a
//! checkpoint of the queues that differ from the group's own checkpoint.

use std::error::Error;

use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::{LogStore, METADATA_GROUP};
use leveret_config::Config;
use leveret_queue::Machine;
use leveret_storage::checkpoint::{self, Covers};
use leveret_topology::Topology;
use litemap::LiteMap;

use crate::base::data_dir::replaced_file;
use crate::{Base, Queues};

const NAME: &str = "transient";
/// Limit on the copied bytes, which bounds the delay of a stop.
const BYTES_MAX: u64 = 256 << 20;

/// Saves the transient data. Call between the last checkpoint and the close of the store, so that
/// no segment with copies is removed.
pub(super) fn save(base: &Base, queues: &Queues) -> Result<(), Box<dyn Error>> {
    let (journal, groups) = (base.store().journal(), queues.groups());
    let sizes = groups
        .iter()
        .map(|group| group.lock_machine().unjournaled_bytes());
    let bytes: u64 = sizes.sum();
    if bytes == 0
        && !keeps_empty_queues(&base.topology())
        && !groups
            .iter()
            .any(|group| has_kept_messages(&group.lock_machine()))
    {
        return Ok(());
    }
    if bytes > BYTES_MAX {
        return Err(format!("they exceed {} MiB", BYTES_MAX >> 20).into());
    }
    // The journal takes space in whole segments. A stop must not cause a disk alarm.
    let needed =
        bytes + base.config.journal.segment_size_bytes + base.alarms().limits().disk_bytes();
    if bytes > 0 && (journal.is_starved() || journal.space()?.available_bytes < needed) {
        return Err("the disk is too full".into());
    }
    let mut data = vec![u8::from(!base.inter_node_addresses.lock().is_empty())];
    for (id, group) in (1u32..).zip(groups) {
        if let Some(state) = group.export_transient().map_err(|error| error.0)? {
            data.extend(id.to_le_bytes());
            data.extend(u32::try_from(state.len())?.to_le_bytes());
            data.extend(state);
        }
    }
    let covers = Covers {
        journal: journal.uuid(),
        location: journal.end(),
        group: METADATA_GROUP,
        index: 0,
        term: 0,
    };
    journal.wait_durable(covers.location)?;
    let (disk, dir) = base.store().checkpoint_dir();
    Ok(checkpoint::write(disk, dir, NAME, &covers, &data)?)
}

/// Whether the non-durable queues are saved even without messages, so that a publisher that
/// reconnects before their consumers loses nothing. They must not make a new node count as used.
fn keeps_empty_queues(topology: &Topology) -> bool {
    let is_used = topology.queues().any(|queue| queue.durable)
        || topology.users().nth(1).is_some()
        || topology.vhosts().nth(1).is_some();
    let mut shared = topology.queues().filter(|queue| !queue.is_exclusive());
    is_used && shared.any(|queue| !queue.durable)
}

/// Whether a non-durable queue has messages. Those that an earlier start has kept are journaled.
fn has_kept_messages(machine: &Machine) -> bool {
    let mut transient = machine.queues().filter(|queue| !queue.settings().durable);
    transient.any(|queue| queue.messages_at_stake() > 0)
}

/// Whether this start is a step into a cluster, and not an ordinary restart. A node is joinable
/// while it has a cookie and its inter-node port.
fn is_growing(config: &Config, was_joinable: bool) -> bool {
    let has_peers = !config.cluster.nodes.is_empty() || config.discovers_peers();
    let is_replaced = matches!(replaced_file::read(&config.node.data_dir), Ok(Some(_)));
    config.cluster.cookie_file.is_some() && (!was_joinable || has_peers || is_replaced)
}

/// Gives the saved queues to the replayed `machines` if the node is growing, and removes the file.
/// Returns whether it has. The caller must then keep the non-durable objects, and write a
/// checkpoint before the queues change.
pub(crate) fn restore(
    config: &Config,
    store: &LogStore,
    is_clean: bool,
    machines: &mut LiteMap<GroupId, Machine>,
) -> Result<bool, checkpoint::CheckpointError> {
    let (disk, dir) = store.checkpoint_dir();
    let Some(saved) = checkpoint::read(disk, dir, NAME).transpose() else {
        return Ok(false);
    };
    checkpoint::remove(disk, dir, NAME)?;
    // An unreadable file loses no more than any restart does.
    let saved = saved
        .ok()
        .filter(|saved| is_clean && saved.covers.journal == store.journal().uuid());
    let Some((was_joinable, data)) = saved.as_ref().and_then(|saved| saved.data.split_first())
    else {
        return Ok(false);
    };
    let Some(groups) = is_growing(config, *was_joinable != 0)
        .then(|| decode(data))
        .flatten()
    else {
        return Ok(false);
    };
    for (id, (queues, mut sections)) in groups {
        if let Some(machine) = machines.get_mut(&id) {
            machine.restore_notes(&mut sections);
            for (queue, state) in queues {
                machine.restore(queue, state);
            }
        }
    }
    Ok(true)
}

/// A group's saved queues, and its notes.
type Saved = (
    Vec<(QueueId, leveret_queue::QueueState)>,
    leveret_queue::checkpoint::Sections,
);

fn decode(mut data: &[u8]) -> Option<Vec<(GroupId, Saved)>> {
    let mut groups = Vec::new();
    while let Some((id, rest)) = data.split_first_chunk() {
        let (length, rest) = rest.split_first_chunk()?;
        let (state, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let saved = leveret_queue::checkpoint::decode_whole(state, &mut |_| None).ok()?;
        groups.push((GroupId(u32::from_le_bytes(*id)), saved));
        data = rest;
    }
    Some(groups)
}
