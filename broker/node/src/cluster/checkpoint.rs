//! Checkpoints of all groups, and what may leave the journal after them.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use leveret_cluster::reclaim::{LIVE_SHARE, Live, ReclaimError, to_empty};

use super::Mirror;

/// Groups of which a checkpoint is written at one time. Each waits for several syncs, which the disk does together.
const AT_ONCE: usize = 6;

impl Mirror {
    /// One round of checkpoints of all groups; then segments go that neither a log nor a live message needs, and at most about so many bytes of messages
    /// move out of those that are mostly dead. Answers how many segments went. Not to be called on a thread of the runtime.
    ///
    /// # Errors
    /// The text says which group has no checkpoint, or which segment stays.
    pub fn reclaim(&self, relocate_bytes_max: u64) -> Result<usize, String> {
        let (Some(runtime), Some(node), Some(metadata)) =
            (self.runtime.get(), self.node(), self.metadata.get())
        else {
            return Ok(0);
        };
        if self.generations.any_between() {
            return Ok(0);
        }
        // Before and after: what a checkpoint was made of lies between.
        let mut before = BTreeMap::new();
        for mirrored in &self.groups {
            mirrored.group.live(&mut before);
        }
        let mut needed = leveret_storage::Location::NONE;
        let rafts = self.groups.iter().filter_map(|m| m.raft.get());
        let rafts: Vec<_> = std::iter::once(Arc::clone(metadata)).chain(rafts).collect();
        let covered = stream::iter(&rafts).map(|raft| async move {
            // Before the checkpoint, which says where replay begins: what is purged later keeps its segments until the next round.
            raft.purge().await?;
            raft.checkpoint().await
        });
        let covered: Vec<_> = runtime.block_on(covered.buffered(AT_ONCE).collect());
        for (raft, covered) in rafts.iter().zip(covered) {
            let covered = match covered {
                // It is another one by now.
                Err(_) if self.generations.any_between() => return Ok(0),
                covered => covered.map_err(|e| format!("group {}: {e}", raft.group()))?,
            };
            needed = needed.min(covered.replay_from);
        }
        node.store().finish_round().map_err(|e| e.to_string())?;
        let mut live = BTreeMap::new();
        for mirrored in &self.groups {
            mirrored.group.live(&mut live);
        }
        if self.generations.any_between() {
            // Until its new checkpoint is there, a group needs the record that says that the log before is dropped.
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

    /// Moves what lives in segments that are mostly dead to the journal's end; the next round removes them.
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
            // A checkpoint that knows the new places must not outlive them.
            node.store().journal().wait_durable(last)?;
        }
        Ok(())
    }
}
