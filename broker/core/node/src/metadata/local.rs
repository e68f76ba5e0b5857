//! The metadata of a standalone node, journaled as group 0.
//!
//! A command is applied and journaled under the metadata lock. Queue machines are updated under the
//! same lock, so they change in command order. A command on durable objects is answered once its
//! record is durable. One that finds its change already made waits for the earlier record.
//!
//! Commands on transient objects are journaled too, without an fsync, because later commands may
//! depend on them. Startup drops transient objects and journals a restart marker, so that the next
//! replay drops them at the same point.

use std::sync::atomic::Ordering;

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::{GroupId, Location};
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::log::reclaim::{Live, Reclaim, ReclaimError, Snapshot};
use leveret_topology::{Command, Outcome, Refusal, Topology, Unfinished};

use super::internal_error;
use super::slices::slice_objects;
use crate::base::topology::log::payload;
use crate::clients::pending_reply::Proposed;
use crate::{FollowUp, MetadataLog};

impl MetadataLog {
    /// Applies a command on a standalone node. A returned location must be durable before the
    /// client is answered.
    ///
    /// # Errors
    /// Returns the topology's refusal, or an internal error if the node is not standalone. Nothing
    /// has changed then.
    pub(crate) fn submit_local(
        &self,
        command: &Command,
    ) -> Result<(Outcome, Option<Location>), Refusal> {
        self.off_worker_if_long(command, || self.submit_local_if(command, |_| Ok(())))
    }

    /// Like [`Self::submit_local`], but first calls `check` under the topology's write lock, where no
    /// connection can look a queue up. An error from `check` cancels the command.
    pub(crate) fn submit_local_if(
        &self,
        command: &Command,
        check: impl FnOnce(&Topology) -> Result<(), Refusal>,
    ) -> Result<(Outcome, Option<Location>), Refusal> {
        if !self.mode.is_standalone() {
            // A member's next start could not replay the record.
            return Err(internal_error(
                "this node changes its metadata only through its cluster",
            ));
        }
        let mut follow_up = FollowUp::default();
        let now_ms = self.base.now_ms();
        let mut metadata = self.base.topology.lock_metadata();
        // Later replies would rely on a change that is applied and cannot be journaled.
        let journal = self.base.store.journal();
        journal.check_open().map_err(internal_error)?;
        let index = metadata.next_index;
        let mut topology = self.base.topology.write();
        check(&topology)?;
        let durable = command.is_durable(&topology);
        let before = self.base.events.before(command, &topology);
        let (mut outcome, rest) =
            Unfinished::begin(command, &mut topology, index, slice_objects())?;
        if outcome.changed {
            self.set_version_after(command, &outcome, &topology);
            let may_be_unsynced = &self.base.topology.may_be_unsynced;
            may_be_unsynced.fetch_or(durable, Ordering::Release);
        }
        // Keep the topology locked until new queues have their machines, so that no publish is
        // routed to them earlier.
        let topology_guard = (!outcome.queues_created.is_empty()).then_some(topology);
        let mut at = None;
        if outcome.changed {
            metadata.next_index += 1;
            let logged = metadata.log(index, command, durable)?;
            at = durable.then_some(logged);
            metadata.last_durable_change = at.or(metadata.last_durable_change);
        }
        self.follow(&outcome, &mut follow_up, now_ms);
        drop(topology_guard);
        if let Some(rest) = rest {
            self.apply_slices(command, rest, &mut outcome, &mut follow_up);
        }
        self.count_churn(&outcome);
        self.base.events.applied(before, command, &outcome);
        drop(metadata);
        self.queues.run_follow_up(follow_up, now_ms);
        self.close_affected_connections(command, &outcome);
        if !outcome.changed {
            at = self.unsynced_change_for(command);
        }
        Ok((outcome, at))
    }

    /// The record of a standalone node's last durable change, if it still awaits its fsync. A reply
    /// that changes nothing waits for it, because another client may just have made the same change.
    /// The caller must not hold the topology's lock.
    pub(crate) fn unsynced_change(&self) -> Option<Location> {
        let may_be_unsynced = &self.base.topology.may_be_unsynced;
        if !may_be_unsynced.load(Ordering::Acquire) {
            return None;
        }
        let metadata = self.base.topology.lock_metadata();
        let last = metadata.last_durable_change;
        let unsynced = last.filter(|at| *at >= self.base.durable());
        may_be_unsynced.store(unsynced.is_some(), Ordering::Release);
        unsynced
    }

    /// Like [`Self::unsynced_change`], unless `command` concerns only transient objects. An object
    /// that is already gone may have been durable.
    pub(crate) fn unsynced_change_for(&self, command: &Command) -> Option<Location> {
        let removes = matches!(
            command,
            Command::DeleteExchange(_) | Command::DeleteQueue(_) | Command::Unbind(_)
        );
        let unsynced = self.unsynced_change();
        unsynced.filter(|_| removes || command.is_durable(&self.base.topology()))
    }

    /// Like [`Self::submit_local`], but refuses to create an object on a full disk. The journal's last
    /// reserve is kept for deletes and other commands that cannot be refused.
    pub(super) fn submit_if_space(&self, command: &Command) -> Proposed {
        let creates = matches!(
            command,
            Command::DeclareExchange(_)
                | Command::DeclareQueue(_)
                | Command::Bind(_)
                | Command::DeclareSuperStream(_)
        );
        if (creates || command.is_session_change()) && !self.base.store.journal().has_last_room(0) {
            return Err(Refusal::new(ReplyCode::ResourceError, crate::DISK_FULL));
        }
        self.submit_local(command)
    }

    /// Journals a standalone node's version, from which on its commands follow that version's rules.
    /// A start repeats this, so it need not be durable before the next command is.
    pub(crate) fn record_standalone_version(&self) -> Result<(), Refusal> {
        let version = self.base.cluster_version();
        let is_due = self.mode.is_standalone() && self.base.topology().rules_version() < version;
        if is_due {
            self.submit_local(&Command::SetStandaloneVersion(version))?;
        }
        Ok(())
    }

    /// Applies the default content of an empty store as one atomic journal unit. After a crash the
    /// store has all of it or is still empty. The commands must not create queues.
    ///
    /// # Errors
    /// Returns the topology's refusal.
    pub(crate) fn submit_default_content(&self, commands: &[Command]) -> Result<(), Refusal> {
        let mut metadata = self.base.topology.lock_metadata();
        let mut topology = self.base.topology.write();
        let mut unit = Vec::with_capacity(commands.len());
        for command in commands {
            let index = metadata.next_index;
            if command.apply(&mut topology, index)?.changed {
                metadata.next_index += 1;
                let log_index = metadata.log.take_index();
                unit.push((METADATA_GROUP, log_index, payload(index, command)));
            }
        }
        self.set_version(&topology);
        drop(topology);
        let journal = self.base.store.journal();
        journal.append_unit(unit, true).map_err(internal_error)?;
        Ok(())
    }
}

impl Reclaim for MetadataLog {
    fn group(&self) -> GroupId {
        METADATA_GROUP
    }

    fn snapshot(&self) -> Snapshot {
        let metadata = self.base.topology.lock_metadata();
        let topology = self.base.topology.read().freeze();
        let mut state = metadata.next_index.to_le_bytes().to_vec();
        let (covers, next_index) = (metadata.log.journal().end(), metadata.log.next_index());
        drop(metadata);
        state.extend_from_slice(&topology.encode());
        Snapshot {
            state,
            covers,
            next_index,
            live: std::collections::BTreeMap::<u32, Live>::new(),
        }
    }

    fn relocate(&self, _: &[u32], _: u64) -> Result<u64, ReclaimError> {
        Ok(0)
    }
}
