//! Rebuilds the metadata and the local queue machines from checkpoints and the journal.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_body_store::index;
use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::version::NEWEST;
use leveret_cluster::{METADATA_GROUP, Replica};
use leveret_queue::entry::Overflowed;
use leveret_queue::{Machine, Settings, checkpoint};
use leveret_replication::verify::verify_checkpoint;
use leveret_storage::checkpoint::{Checkpoint, CheckpointError};
use leveret_storage::disk::Disk;
use leveret_storage::{Record, ReplayError};
use leveret_topology::Outcome;
use litemap::LiteMap;

use crate::base::topology::log::Replayed;
use crate::base::topology::settings;
use crate::queues::local;

/// The highest group id that recovery accepts. It bounds what a corrupt record can allocate.
const GROUPS_MAX: u32 = 1024;

/// The state machines during recovery.
#[derive(Default)]
pub(crate) struct Recovery {
    pub(crate) metadata: Replayed,
    pub(crate) machines: LiteMap<GroupId, Machine>,
    /// The groups that have queues in the metadata's checkpoint, and no checkpoint of their own. A
    /// round writes the metadata's last, so their files were lost.
    pub(crate) missing: BTreeSet<GroupId>,
    /// Dead letters that the start has to enqueue again.
    pub(crate) overflowed: Vec<Overflowed>,
    /// Where the index files are. Without it, a checkpoint that names one is refused.
    index_dir: Option<(Arc<dyn Disk>, PathBuf)>,
}

impl Recovery {
    /// Starts the recovery of the node in `data_dir`.
    pub(crate) fn new(disk: Arc<dyn Disk>, data_dir: &Path) -> Recovery {
        Recovery {
            index_dir: Some((disk, data_dir.join("checkpoints"))),
            ..Recovery::default()
        }
    }

    fn machine(&mut self, group: GroupId) -> Result<&mut Machine, ReplayError> {
        if group == METADATA_GROUP || group > GroupId(GROUPS_MAX) {
            return Err(format!("group {group} cannot hold queues").into());
        }
        Ok(self
            .machines
            .entry(group)
            .or_insert_with(|| Machine::new(group)))
    }

    fn create(
        &mut self,
        group: GroupId,
        id: QueueId,
        settings: Settings,
    ) -> Result<(), ReplayError> {
        self.machine(group)?.create(id, settings, 0);
        Ok(())
    }

    fn follow(&mut self, outcome: &Outcome) -> Result<(), ReplayError> {
        for queue in &outcome.queues_created {
            self.create(queue.group, queue.id, settings(queue, NEWEST))?;
        }
        for change in &outcome.queues_changed {
            let new = settings(&change.after, NEWEST);
            self.machine(change.after.group)?
                .update(change.after.id, new, 0);
        }
        for queue in &outcome.queues_deleted {
            self.machine(queue.group)?
                .remove(queue.id, &leveret_queue::NoStore);
        }
        Ok(())
    }
}

impl Replica for Recovery {
    fn restore(&mut self, group: GroupId, state: &[u8]) -> Result<(), ReplayError> {
        if group == METADATA_GROUP {
            self.metadata.restore(state)?;
            let queues: Vec<_> = self
                .metadata
                .topology
                .queues()
                .map(|q| (q.group, q.id, settings(q, NEWEST)))
                .collect();
            for (group, id, settings) in queues {
                self.missing.insert(group);
                self.create(group, id, settings)?;
            }
            return Ok(());
        }
        self.missing.remove(&group);
        let (queues, mut sections) = match &self.index_dir {
            Some((disk, dir)) => index::decode(&**disk, dir, group, |load| {
                checkpoint::decode_whole(state, load)
            })?,
            None => checkpoint::decode_whole(state, &mut |_| None)?,
        };
        let machine = self.machine(group)?;
        machine.restore_notes(&mut sections);
        machine.restore_keys(sections.keys);
        machine.restore_amendments(sections.amendments);
        for (id, state) in queues {
            machine.restore(id, state);
        }
        Ok(())
    }

    fn verify(&mut self, found: &Checkpoint) -> Result<(), CheckpointError> {
        let files = self.index_dir.as_ref();
        files.map_or(Ok(()), |(disk, dir)| verify_checkpoint(&**disk, dir, found))
    }

    fn replay(&mut self, group: GroupId, record: Record) -> Result<(), ReplayError> {
        if group >= leveret_cluster::MIRRORED_DURABLE {
            // Relocated messages of a replicated group. Its checkpoint refers either to this copy
            // or to the original.
            return Ok(());
        }
        if group == METADATA_GROUP {
            if let Some(outcome) = self.metadata.replay(&record)? {
                self.follow(&outcome)?;
            }
            return Ok(());
        }
        match Overflowed::read(&record.payload) {
            Some(letter) => self.overflowed.push(letter),
            None => local::replay(self.machine(group)?, &record)?,
        }
        Ok(())
    }
}
