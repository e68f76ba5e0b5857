//! Checkpoints all groups and reclaims the journal segments that they make obsolete.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use leveret_bytes::{GroupId, Location};
use leveret_cluster::log::compactor::Compactable;
use leveret_cluster::raft::group::GroupError;

use crate::Base;
use crate::replicas::groups::Groups;
use crate::replicas::rpc::PeerRpc;

/// Maximum number of groups checkpointed concurrently. Each waits for several fsyncs, which the
/// disk can batch.
const CONCURRENT_CHECKPOINTS: usize = 6;
/// From this many metadata objects per group, encoding a checkpoint takes milliseconds.
const LARGE_GROUP_OBJECTS: usize = 256;

/// The number of groups to checkpoint concurrently. Each large checkpoint keeps a thread busy, so
/// large ones leave half of the cores to the workers that serve clients.
fn concurrency(objects: usize, groups: usize, cores: usize) -> usize {
    if objects >= groups * LARGE_GROUP_OBJECTS {
        (cores / 2).clamp(1, CONCURRENT_CHECKPOINTS)
    } else {
        CONCURRENT_CHECKPOINTS
    }
}

/// Why a round of checkpoints has failed.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// A group could not purge its log or write its checkpoint.
    #[error("group {0}: {1}")]
    Group(GroupId, GroupError),
    /// The store could not complete the round, remove a segment or relocate messages.
    #[error(transparent)]
    Store(Box<dyn std::error::Error + Send + Sync>),
}

/// Frees the journal of a cluster member.
pub(crate) struct Checkpoints {
    base: Arc<Base>,
    groups: Arc<Groups>,
    rpc: Arc<PeerRpc>,
}

impl Checkpoints {
    pub(crate) fn new(base: Arc<Base>, groups: Arc<Groups>, rpc: Arc<PeerRpc>) -> Arc<Self> {
        Arc::new(Self { base, groups, rpc })
    }

    /// Checkpoints all groups, then removes the segments that no log and no live message needs.
    /// Relocates up to about `relocate_bytes_max` bytes of messages out of mostly dead segments.
    /// Keeps the logs in at most the last `log_keep_bytes` of the journal.
    /// Returns the number of segments removed. Blocks: do not call on a runtime thread.
    ///
    /// # Errors
    /// Returns an error if a checkpoint fails or a segment cannot be removed.
    pub(crate) fn reclaim(
        &self,
        relocate_bytes_max: u64,
        log_keep_bytes: u64,
    ) -> Result<usize, CheckpointError> {
        let Some(metadata) = self.groups.metadata_raft() else {
            return Ok(0);
        };
        if self.groups.generations().is_switching() {
            return Ok(0);
        }
        // Collect the live segments before and after the checkpoints: the checkpointed state lies
        // between the two.
        let mut before = BTreeMap::new();
        for hosted in self.groups.all_groups() {
            hosted.group.live(&mut before);
        }
        let mut needed = Location::NONE;
        let rafts = self.groups.all_groups().filter_map(|m| m.raft.get());
        let rafts: Vec<_> = std::iter::once(Arc::clone(metadata)).chain(rafts).collect();
        let covered = stream::iter(&rafts).map(|raft| async move {
            // Purge first, because the checkpoint fixes where replay begins. Entries purged later
            // keep their segments until the next round.
            raft.purge_keeping(log_keep_bytes).await?;
            raft.checkpoint().await
        });
        let objects = self.base.topology().object_count();
        let journal = self.base.store().journal();
        let limit = if self.base.alarms().disk() || journal.is_starved() {
            // Publishers are waiting for the space that the round may free.
            CONCURRENT_CHECKPOINTS
        } else {
            concurrency(objects, rafts.len(), leveret_host::machine::cores())
        };
        let Some(covered) = self
            .rpc
            .block_on(covered.buffered(limit).collect::<Vec<_>>())
        else {
            return Ok(0);
        };
        for (raft, covered) in rafts.iter().zip(covered) {
            let covered = match covered {
                // The group is being recreated, so this Raft instance is obsolete.
                Err(_) if self.groups.generations().is_switching() => return Ok(0),
                // The node is shutting down. Its journal holds what the round would have written.
                Err(_) if self.groups.is_stopping() => return Ok(0),
                // The replica was deleted.
                Err(_) if !self.groups.rafts().any(|now| Arc::ptr_eq(&now, raft)) => return Ok(0),
                covered => covered.map_err(|e| CheckpointError::Group(raft.group(), e))?,
            };
            needed = needed.min(covered.replay_from);
        }
        self.base
            .store()
            .finish_round()
            .map_err(|e| CheckpointError::Store(e.into()))?;
        let mut live = BTreeMap::new();
        for hosted in self.groups.all_groups() {
            hosted.group.live(&mut live);
        }
        // A placed replica may have started during this round. Listing the replicas on both sides
        // of the check below misses none that has a checkpoint.
        let replay_from = || self.groups.rafts().map(|raft| raft.covered().replay_from);
        needed = replay_from().fold(needed, Ord::min);
        if self.groups.generations().is_switching() {
            // Until its new checkpoint exists, a recreated group needs the record that drops its
            // old log.
            return Ok(0);
        }
        needed = replay_from().fold(needed, Ord::min);
        let mut removed = 0;
        let mut kept = Vec::new();
        for segment in journal.segments() {
            if !segment.sealed || segment.id >= needed.segment() {
                continue;
            }
            if let Some(live) = live.get(&segment.id) {
                kept.push((segment, live.messages));
            } else if !before.contains_key(&segment.id) {
                journal
                    .remove_segment(segment.id)
                    .map_err(|e| CheckpointError::Store(e.into()))?;
                removed += 1;
                if leveret_host::is_simulated() {
                    self.assert_unreferenced(segment.id);
                }
            }
        }
        let groups = self
            .groups
            .all_groups()
            .map(|m| &*m.group as &dyn Compactable);
        let groups: Vec<_> = groups.collect();
        let compactor = self.base.bodies().compactor();
        let written = compactor.run(journal, &kept, &groups, relocate_bytes_max);
        if written.map_err(|e| CheckpointError::Store(e.into()))? > 0 {
            // The copies must be durable before a checkpoint refers to their locations.
            journal
                .wait_durable(journal.end())
                .map_err(|e| CheckpointError::Store(e.into()))?;
        }
        Ok(removed)
    }

    /// Checks that no replica has a live message in a segment that was removed. It reads all
    /// replicas again, so only the simulation does that.
    fn assert_unreferenced(&self, segment: u32) {
        for hosted in self.groups.all_groups() {
            let mut live = BTreeMap::new();
            hosted.group.live(&mut live);
            let group = hosted.group.id();
            leveret_host::invariant!(
                !live.contains_key(&segment),
                "group {group} has live messages in the removed segment {segment}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::concurrency;

    #[test]
    fn large_checkpoints_leave_half_of_the_cores_free() {
        let limits = [1, 2, 4, 8, 64].map(|cores| concurrency(20_000, 17, cores));
        assert_eq!(limits, [1, 1, 2, 4, 6]);
    }

    #[test]
    fn small_checkpoints_share_their_syncs_on_any_machine() {
        assert_eq!(concurrency(100, 17, 1), 6);
        assert_eq!(concurrency(20_000, 200, 2), 6);
    }
}
