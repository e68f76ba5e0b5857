//! Applies a command that visits many queues in slices, between which clients get the topology.

use leveret_topology::{Command, Outcome, Unfinished};
use parking_lot::RwLockWriteGuard;

use crate::{FollowUp, MetadataLog};

/// The queues and exchanges that one hold of the topology's lock visits. A simulation has few.
pub(super) fn slice_objects() -> usize {
    if leveret_host::is_simulated() { 3 } else { 256 }
}

impl MetadataLog {
    /// Runs `apply`, which takes the metadata lock, off the worker if the command takes long.
    pub(super) fn off_worker_if_long<R>(&self, command: &Command, apply: impl FnOnce() -> R) -> R {
        let objects = Unfinished::objects_of(command, &self.base.topology());
        if objects > slice_objects() {
            self.base.topology.run_long_command(apply)
        } else {
            apply()
        }
    }

    /// Applies the `rest` of a command, and completes its `outcome`. The caller holds the metadata
    /// lock, but not the topology's.
    pub(super) fn apply_slices(
        &self,
        command: &Command,
        mut rest: Unfinished,
        outcome: &mut Outcome,
        follow_up: &mut FollowUp,
    ) {
        // The clients of a deleted virtual host need not see their queues vanish first.
        self.close_affected_connections(command, outcome);
        let slices =
            std::iter::from_fn(|| self.apply_slice(command, &mut rest, follow_up)).collect();
        rest.finish(outcome, slices);
    }

    fn apply_slice(
        &self,
        command: &Command,
        rest: &mut Unfinished,
        follow_up: &mut FollowUp,
    ) -> Option<Outcome> {
        let mut topology = self.base.topology.write();
        let revision = topology.moves().revision;
        let slice = rest.next_slice(&mut topology, slice_objects())?;
        // A policy can abort a move.
        let moving = self
            .cluster()
            .filter(|_| topology.moves().revision != revision);
        let switches =
            moving.map(|cluster| cluster.groups.follow_moves(&topology, std::iter::empty()));
        self.set_version_after(command, &slice, &topology);
        RwLockWriteGuard::unlock_fair(topology);
        if let Some(switches) = switches {
            switches.finish();
        }
        self.follow(&slice, follow_up, self.base.now_ms());
        Some(slice)
    }
}
