//! Checkpoints all groups and reclaims the journal segments that they make obsolete.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use leveret_cluster::reclaim::{LIVE_SHARE, Live, ReclaimError, to_empty};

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
        for mirrored in &self.groups {
            mirrored.group.live(&mut before);
        }
        let mut needed = leveret_storage::Location::NONE;
        let rafts = self.groups.iter().filter_map(|m| m.raft.get());
        let rafts: Vec<_> = std::iter::once(Arc::clone(metadata)).chain(rafts).collect();
        let covered = stream::iter(&rafts).map(|raft| async move {
            // Purge first, because the checkpoint fixes where replay begins. Entries purged later
            // keep their segments until the next round.
            raft.purge().await?;
            raft.checkpoint().await
        });
        let covered: Vec<_> = runtime.block_on(covered.buffered(CONCURRENT_CHECKPOINTS).collect());
        for (raft, covered) in rafts.iter().zip(covered) {
            let covered = match covered {
                // The group is being recreated, so this Raft instance is obsolete.
                Err(_) if self.generations.is_switching() => return Ok(0),
                covered => covered.map_err(|e| format!("group {}: {e}", raft.group()))?,
            };
            needed = needed.min(covered.replay_from);
        }
        node.store().finish_round().map_err(|e| e.to_string())?;
        let mut live = BTreeMap::new();
        for mirrored in &self.groups {
            mirrored.group.live(&mut live);
        }
        if self.generations.is_switching() {
            // Until its new checkpoint exists, a recreated group needs the record that drops its
            // old log.
            return Ok(0);
        }
        let journal = node.store().journal();
        let mut removed = 0;
        let mut sparse = Vec::new();
        for segment in journal.segments() {
            if !segment.sealed || segment.id >= needed.segment() {
                continue;
            }
            let bytes = live.get(&segment.id).map(|live: &Live| live.bytes);
            if bytes.is_none() && !before.contains_key(&segment.id) {
                journal
                    .remove_segment(segment.id)
                    .map_err(|e| e.to_string())?;
                removed += 1;
            } else if let Some(bytes) = bytes
                && bytes * LIVE_SHARE < segment.bytes_used
            {
                sparse.push((segment.id, bytes));
            }
        }
        self.relocate(&to_empty(journal, &sparse), relocate_bytes_max)
            .map_err(|e| e.to_string())?;
        Ok(removed)
    }

    /// Copies the live messages of mostly dead segments to the end of the journal. The next round
    /// removes the segments.
    pub(crate) fn relocate(&self, segments: &[u32], bytes_max: u64) -> Result<(), ReclaimError> {
        let mut left = bytes_max;
        let mut last = None;
        for mirrored in &self.groups {
            if segments.is_empty() || left == 0 {
                break;
            }
            let (written, at) = mirrored.group.relocate(segments, left)?;
            left = left.saturating_sub(written);
            last = last.max(at);
        }
        if let (Some(last), Some(node)) = (last, self.node()) {
            // The copies must be durable before a checkpoint refers to their locations.
            node.store().journal().wait_durable(last)?;
        }
        Ok(())
    }
}
