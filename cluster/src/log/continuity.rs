//! Checks that the checkpoint and the replayed records of each Raft group leave no gap.

use std::collections::HashMap;
use std::path::Path;

use leveret_bytes::{GroupId, Location};
use leveret_storage::checkpoint::CheckpointError;
use leveret_storage::{Damage, JournalError};

use super::RecoveredGroup;
use crate::raft::types::LogId;

fn applied(group: &RecoveredGroup) -> Option<LogId> {
    group.checkpoint.as_ref().and_then(|(head, _)| head.applied)
}

/// Refuses a log whose earlier records no checkpoint in `dir` covers. `covers` has the groups with
/// a checkpoint file.
///
/// Replay finds such a gap at the group's next entry, but an idle group may have none. It would
/// then vote with an empty log, or apply entries that it has purged.
pub(super) fn check_start(
    raft: &HashMap<GroupId, RecoveredGroup>,
    covers: &HashMap<GroupId, Location>,
    dir: &Path,
) -> Result<(), CheckpointError> {
    let incomplete = raft.iter().filter(|(id, group)| {
        // The first record of a base group's log names its member.
        let has_start = covers.contains_key(id) || group.index.member().is_some();
        !has_start || group.index.purged() > applied(group)
    });
    incomplete.map(|(id, _)| id).min().map_or(Ok(()), |id| {
        Err(CheckpointError::Damaged(Damage {
            path: dir.to_path_buf(),
            offset: 0,
            reason: format!("the checkpoint of group {id} is missing or older than its log"),
        }))
    })
}

/// Refuses a journal that lacks records which were durable when a Raft group wrote its checkpoint.
pub(super) fn check_tail(
    raft: &HashMap<GroupId, RecoveredGroup>,
    data_dir: &Path,
    end: Location,
) -> Result<(), JournalError> {
    let is_cut =
        |group: &&RecoveredGroup| group.replay_from > end || applied(group) > group.index.last();
    raft.values().find(is_cut).map_or(Ok(()), |group| {
        Err(JournalError::ReplayBeyondEnd {
            dir: data_dir.join("journal"),
            from: group.replay_from.max(end),
            end,
        })
    })
}
