//! Checkpoints all groups and reclaims the journal segments that they make obsolete.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use leveret_cluster::log::compactor::Compactable;

use crate::cluster::ClusterNode;

/// Number of groups checkpointed concurrently. Each waits for several fsyncs, which the disk can
/// batch.
const CONCURRENT_CHECKPOINTS: usize = 6;

impl ClusterNode {
    /// Checkpoints all groups, then removes the segments that no log and no live message needs.
    /// Relocates up to about `relocate_bytes_max` bytes of messages out of mostly dead segments.
    /// Returns the number of segments removed. Blocks: do not call on a runtime thread.
    ///
    /// # Errors
    /// Returns an error if a checkpoint fails or a segment cannot be removed.
    pub fn reclaim(&self, relocate_bytes_max: u64) -> Result<usize, String> {
        self.reclaim_keeping(relocate_bytes_max, u64::MAX)
    }

    /// Like [`ClusterNode::reclaim`], but keeps the logs in at most the last `log_keep_bytes` of
    /// the journal.
    pub(crate) fn reclaim_keeping(
        &self,
        relocate_bytes_max: u64,
        log_keep_bytes: u64,
    ) -> Result<usize, String> {
        let (Some(runtime), Some(node), Some(metadata)) =
            (self.runtime.get(), self.node(), self.metadata.get())
        else {
            return Ok(0);
        };
        if self.generations.is_switching() {
            return Ok(0);
        }
        // Collect the live segments before and after the checkpoints: the checkpointed state lies
        // between the two.
        let mut before = BTreeMap::new();
        for mirrored in self.all_groups() {
            mirrored.group.live(&mut before);
        }
        let mut needed = leveret_storage::Location::NONE;
        let rafts = self.all_groups().filter_map(|m| m.raft.get());
        let rafts: Vec<_> = std::iter::once(Arc::clone(metadata)).chain(rafts).collect();
        let covered = stream::iter(&rafts).map(|raft| async move {
            // Purge first, because the checkpoint fixes where replay begins. Entries purged later
            // keep their segments until the next round.
            raft.purge_keeping(log_keep_bytes).await?;
            raft.checkpoint().await
        });
        let covered: Vec<_> =
            leveret_host::block_on(runtime, covered.buffered(CONCURRENT_CHECKPOINTS).collect());
        for (raft, covered) in rafts.iter().zip(covered) {
            let covered = match covered {
                // The group is being recreated, so this Raft instance is obsolete.
                Err(_) if self.generations.is_switching() => return Ok(0),
                // The replica was deleted.
                Err(_) if !self.rafts().any(|now| Arc::ptr_eq(&now, raft)) => return Ok(0),
                covered => covered.map_err(|e| format!("group {}: {e}", raft.group()))?,
            };
            needed = needed.min(covered.replay_from);
        }
        node.store().finish_round().map_err(|e| e.to_string())?;
        let mut live = BTreeMap::new();
        for mirrored in self.all_groups() {
            mirrored.group.live(&mut live);
        }
        // A placed replica may have started during this round. Listing the replicas on both sides
        // of the check below misses none that has a checkpoint.
        let replay_from = || self.rafts().map(|raft| raft.covered().replay_from);
        needed = replay_from().fold(needed, Ord::min);
        if self.generations.is_switching() {
            // Until its new checkpoint exists, a recreated group needs the record that drops its
            // old log.
            return Ok(0);
        }
        needed = replay_from().fold(needed, Ord::min);
        let journal = node.store().journal();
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
                    .map_err(|e| e.to_string())?;
                removed += 1;
            }
        }
        let groups = self.all_groups().map(|m| &*m.group as &dyn Compactable);
        let groups: Vec<_> = groups.collect();
        let compactor = node.bodies().compactor();
        let written = compactor.run(journal, &kept, &groups, relocate_bytes_max);
        if written.map_err(|e| e.to_string())? > 0 {
            // The copies must be durable before a checkpoint refers to their locations.
            journal
                .wait_durable(journal.end())
                .map_err(|e| e.to_string())?;
        }
        Ok(removed)
    }

    /// Whether every node is connected, so that none is likely to need old log entries.
    pub(crate) fn are_all_connected(&self) -> bool {
        let up = self.up_nodes();
        let is_complete =
            |node: Arc<crate::Node>| node.topology().nodes().all(|n| up.contains(&n.id));
        self.voters().is_subset(&up) && self.node().is_none_or(is_complete)
    }
}
