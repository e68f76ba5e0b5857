//! Checkpointing, segment removal and compaction for a standalone node.
//!
//! One thread runs a [`round`]:
//!
//! 1. Each group takes a snapshot under its lock, so the snapshot matches one journal location.
//! 2. Once that location is durable, the snapshot is written as the group's checkpoint.
//! 3. A segment that precedes all checkpoints and holds no live message is removed.
//! 4. The live messages of sparse segments are appended again at the journal's head. The next round
//!    removes those segments, once a checkpoint records the new locations.
//!
//! A group without a checkpoint (its first round failed) needs the whole journal, so nothing is
//! removed then.

use std::collections::BTreeMap;

use leveret_bytes::{GroupId, Location};
use leveret_storage::checkpoint::CheckpointError;
use leveret_storage::{AppendError, Journal, JournalError, ReadError};

use super::compactor::{Compactable, Compactor};
use crate::LogStore;

/// The live messages in one segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Live {
    /// Number of messages, counted once for each queue that holds them.
    pub messages: u64,
    /// A rough estimate of their bytes, which ignores sharing. A [`Compactor`] measures them.
    pub bytes: u64,
}

/// A group's state at one journal location.
#[derive(Debug)]
pub struct Snapshot {
    /// The serialized state machine.
    pub state: Vec<u8>,
    /// The snapshot includes every entry of the group below this location.
    pub covers: Location,
    /// Index of the group's next entry.
    pub next_index: u64,
    /// The group's live messages, by segment id.
    pub live: BTreeMap<u32, Live>,
}

/// Why a round ended early.
#[derive(Debug, thiserror::Error)]
pub enum ReclaimError {
    /// A checkpoint could not be written.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// A segment could not be removed.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The journal refused an append.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// A message could not be read for relocation.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// A group that takes part in a reclaim [`round`].
pub trait Reclaim: Send + Sync {
    /// The group's id.
    fn group(&self) -> GroupId;

    /// Takes a snapshot of the group's current state.
    fn snapshot(&self) -> Snapshot;

    /// Called when the state of the last snapshot is the group's durable checkpoint.
    fn checkpointed(&self, _state: &[u8]) {}

    /// Appends the group's live messages in `segments` to the journal again, up to about
    /// `bytes_max` bytes. Returns the bytes written.
    ///
    /// # Errors
    /// A segment cannot be read, or the journal is poisoned.
    fn relocate(&self, segments: &[u32], bytes_max: u64) -> Result<u64, ReclaimError>;

    /// The group as a [`Compactor`] uses it. Without this, a round trusts [`Live::bytes`] and calls
    /// [`Reclaim::relocate`].
    fn compactable(&self) -> Option<&dyn Compactable> {
        None
    }
}

/// Checkpoints the group's current state. The checkpoint is durable when this returns.
fn checkpoint(store: &LogStore, group: &dyn Reclaim) -> Result<Snapshot, ReclaimError> {
    let _one_at_a_time = store.checkpointing.lock();
    let snapshot = group.snapshot();
    // A checkpoint must not include entries that a power cut could still lose.
    store.journal().wait_durable(snapshot.covers)?;
    store.write_checkpoint(
        group.group(),
        snapshot.covers,
        snapshot.next_index,
        &snapshot.state,
    )?;
    group.checkpointed(&snapshot.state);
    Ok(snapshot)
}

/// The outcome of a [`round`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReclaimReport {
    /// Bytes of the checkpoints written.
    pub checkpoint_bytes: u64,
    /// Segments removed.
    pub removed: usize,
    /// Bytes of messages that were moved.
    pub relocated_bytes: u64,
}

/// A segment is compacted when less than 1/`LIVE_SHARE` of its file is live, or earlier on a
/// disk that is nearly full.
pub const LIVE_SHARE: u64 = 2;
/// Approximate limit on the message bytes that one round relocates.
pub const RELOCATE_BYTES_MAX: u64 = 64 << 20;

/// Chooses the segments to compact from `sparse`, a list of (segment id, live bytes).
///
/// Normally that is all of them. When the disk is nearly full it is only the segment with the
/// fewest live bytes, and only if they fit; the next round can then reuse its file.
pub(crate) fn to_empty(journal: &Journal, sparse: &[(u32, u64)]) -> Vec<u32> {
    if sparse.is_empty() {
        return Vec::new();
    }
    let has_space = journal
        .space()
        .is_ok_and(|space| space.available_bytes > 2 * RELOCATE_BYTES_MAX);
    if has_space && !journal.is_starved() {
        return sparse.iter().map(|(segment, _)| *segment).collect();
    }
    let least = sparse.iter().min_by_key(|(_, bytes)| *bytes);
    let fits = least.filter(|(_, bytes)| journal.has_room(*bytes));
    fits.map(|(segment, _)| *segment).into_iter().collect()
}

/// Runs one round over all groups of a node. `compactor` remembers its surveys from one round to
/// the next.
///
/// # Errors
/// An I/O error ends the round. Completed steps remain valid, and the next round starts over.
pub fn round(
    store: &LogStore,
    groups: &[&dyn Reclaim],
    compactor: &Compactor,
    relocate_bytes_max: u64,
) -> Result<ReclaimReport, ReclaimError> {
    let mut round = ReclaimReport::default();
    let mut covered = Location::NONE;
    let mut live: BTreeMap<u32, Live> = BTreeMap::new();
    let mut by_group: Vec<(usize, BTreeMap<u32, Live>)> = Vec::new();
    // The metadata group goes last: `LogStore::open` takes its checkpoint as proof that every group
    // has one.
    let mut order: Vec<_> = groups.iter().enumerate().collect();
    order.sort_by_key(|(_, group)| std::cmp::Reverse(group.group()));
    for (at, group) in order {
        let written = checkpoint(store, *group)?;
        round.checkpoint_bytes += written.state.len() as u64;
        covered = covered.min(written.covers);
        for (segment, group_live) in &written.live {
            let sum = live.entry(*segment).or_default();
            sum.messages += group_live.messages;
            sum.bytes += group_live.bytes;
        }
        by_group.push((at, written.live));
    }
    store.finish_round()?;
    let journal = store.journal();
    let (mut kept, mut sparse) = (Vec::new(), Vec::new());
    for segment in journal.segments() {
        if !segment.sealed || segment.id >= covered.segment() {
            continue;
        }
        let Some(live) = live.get(&segment.id) else {
            journal.remove_segment(segment.id)?;
            round.removed += 1;
            continue;
        };
        if live.bytes * LIVE_SHARE < segment.bytes_used {
            sparse.push((segment.id, live.bytes));
        }
        kept.push((segment, live.messages));
    }
    let measured: Vec<_> = groups.iter().filter_map(|g| g.compactable()).collect();
    round.relocated_bytes = compactor.run(journal, &kept, &measured, relocate_bytes_max)?;
    for (at, group_live) in by_group {
        let group = groups.get(at).filter(|group| group.compactable().is_none());
        let Some(group) = group.filter(|_| !group_live.is_empty()) else {
            continue;
        };
        let mut segments = to_empty(journal, &sparse);
        segments.retain(|segment| group_live.contains_key(segment));
        if !segments.is_empty() && round.relocated_bytes < relocate_bytes_max {
            round.relocated_bytes +=
                group.relocate(&segments, relocate_bytes_max - round.relocated_bytes)?;
        }
    }
    Ok(round)
}
