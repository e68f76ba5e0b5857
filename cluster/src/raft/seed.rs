//! The state with which a generation of a placed group begins: empty, or a surviving replica's.
//!
//! In an empty group, each initial member writes the same first entry before it starts. openraft's
//! own initialisation would be refused by a member that has already voted, so a group could not
//! form if its first candidate failed for good.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use leveret_bytes::{GroupId, MemberId};
use leveret_storage::{RecordKind, checkpoint};
use openraft::rt::AsyncRuntime;

use super::checkpoint::Head;
use super::codec::encode_body;
use super::group::RaftGroup;
use super::log_index::LogIndex;
use super::log_storage::RaftLog;
use super::state_machine::{Committed, ReplicatedState};
use super::types::{Body, Membership, StoredMembership, log_id};
use crate::raft::types::Term;
use crate::{LogStore, RecoveredGroup};

impl LogStore {
    /// The state with which a new replica starts: a log whose first entry makes `voters` the
    /// members, or an empty log if there are none. Starting the group makes the entry durable.
    ///
    /// # Errors
    /// The journal is poisoned or closed.
    pub fn seed_group(
        &self,
        group: GroupId,
        voters: BTreeSet<MemberId>,
    ) -> io::Result<RecoveredGroup> {
        let mut seeded = RecoveredGroup::default();
        if !voters.is_empty() {
            let membership = Membership::new_with_defaults(vec![voters], []);
            let body = encode_body(&Body::Membership(membership));
            let bytes = body.len();
            let location = self
                .journal()
                .append(RecordKind::Entry, 0, group, 0, 0, body, true)
                .map_err(io::Error::other)?;
            seeded.index.push(log_id(Term(0), 0), location, bytes);
        }
        Ok(seeded)
    }

    /// Turns a stopped replica into `member`, the only voter of its group's next generation, and
    /// returns the state with which that starts. All of `log` counts as committed. `machine` must
    /// be empty, and is left in the final state. Blocks.
    ///
    /// # Errors
    /// The log or the checkpoint cannot be read, or the new checkpoint cannot be written. Replacing
    /// the checkpoint is the only change on disk.
    pub fn inherit_group(
        &self,
        log: &RaftLog,
        machine: &mut dyn ReplicatedState,
        member: MemberId,
    ) -> io::Result<RecoveredGroup> {
        let (group, (disk, dir)) = (log.group(), self.checkpoint_dir());
        let found = checkpoint::read(disk, dir, &format!("group-{group}"));
        let found = found.map_err(io::Error::other)?;
        let found = found.ok_or_else(|| io::Error::other("the checkpoint is missing"))?;
        let (head, state) = Head::decode(&found.data).map_err(io::Error::other)?;
        if head.applied.is_some() {
            machine.restore(state)?;
        }
        let first = head.applied.map_or(0, |id| id.index + 1);
        for index in first..log.with_index(LogIndex::next_index) {
            for entry in log.entries(index, index + 1, u64::MAX)? {
                if let Body::Normal(payload) = entry.body {
                    machine.apply(&mut std::iter::once(Committed {
                        log_id: entry.log_id,
                        location: entry.location,
                        // This ends every run of messages, which is always correct.
                        follows: false,
                        data: payload.encoded().clone(),
                    }));
                }
            }
            if let Some(failure) = machine.failure() {
                return Err(io::Error::other(failure.reason.clone()));
            }
        }
        let applied = Some(log_id(Term(0), 0));
        let sole_voter = Membership::new_with_defaults(vec![BTreeSet::from([member])], []);
        let head = Head {
            member,
            vote: None,
            purged: applied,
            applied,
            membership: StoredMembership::new(applied, sole_voter),
        };
        let state = Bytes::from(machine.checkpoint());
        let replay_from = self.journal().end();
        let durable = self.journal().wait_durable(replay_from);
        durable.map_err(io::Error::other)?;
        self.write_raft_checkpoint(group, replay_from, applied, &head.encode(&state))
            .map_err(io::Error::other)?;
        Ok(RecoveredGroup {
            index: LogIndex::restored(Some(member), None, applied),
            checkpoint: Some((head, state)),
            replay_from,
            staged: Vec::new(),
        })
    }
}

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// Starts an election in a seeded group without waiting for the election timeout, if this
    /// member may.
    pub async fn start_first_election(&self) {
        if self.may_campaign() && !self.is_lease_extended() {
            // A group that has stopped reports that through its role.
            let _ = self.raft().trigger().elect(true).await;
        }
    }
}
