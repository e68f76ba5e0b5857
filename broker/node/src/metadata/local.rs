//! The metadata of a standalone node, journaled as group 0.
//!
//! A command is applied and journaled under the metadata lock. Queue machines are updated under the
//! same lock, so they change in command order. A command on durable objects is answered once its
//! record is durable.
//!
//! Commands on transient objects are journaled too, without an fsync, because later commands may
//! depend on them. Startup drops transient objects and journals a restart marker, so that the next
//! replay drops them at the same point.
//!
//! A record's payload is `1 u8, index u64 LE, command` (the topology crate's JSON), or `2 u8` for
//! the restart marker.

use bytes::Bytes;
use leveret_cluster::reclaim::{Live, Reclaim, ReclaimError, Snapshot};
use leveret_cluster::{GroupId, GroupLog, METADATA_GROUP};
use leveret_protocol::ReplyCode;
use leveret_storage::{Location, Record, ReplayError};
use leveret_topology::{Command, Outcome, Refusal, Topology};

use super::internal;
use crate::pending_reply::Proposed;
use crate::{FollowUp, Node};

const COMMAND: u8 = 1;
const RESTARTED: u8 = 2;

/// The local metadata log and the next command index. Its mutex is the metadata lock.
#[derive(Debug)]
pub struct Metadata {
    log: GroupLog,
    pub(crate) next_index: u64,
}

impl Metadata {
    /// Resumes after recovery. `next_index` must be above every index used so far.
    pub fn new(log: GroupLog, next_index: u64) -> Metadata {
        Metadata {
            log,
            next_index: next_index.max(1),
        }
    }

    /// Journals the restart marker, at which replay drops all transient objects.
    pub fn log_restart(&mut self) -> Result<Location, Refusal> {
        self.log
            .append(Bytes::from_static(&[RESTARTED]), true)
            .map_err(internal)
    }

    fn log(&mut self, index: u64, command: &Command, sync: bool) -> Result<Location, Refusal> {
        self.log
            .append(payload(index, command), sync)
            .map_err(internal)
    }
}

fn payload(index: u64, command: &Command) -> Bytes {
    Bytes::from([&[COMMAND][..], &index.to_le_bytes(), &command.encode()].concat())
}

/// The metadata while recovery replays it.
#[derive(Debug, Default)]
pub(crate) struct Replayed {
    /// The topology replayed so far.
    pub topology: Topology,
    /// One more than the highest command index seen.
    pub next_index: u64,
}

impl Replayed {
    /// Starts from a checkpoint: `next_index u64 LE`, then the topology's snapshot.
    pub fn restore(&mut self, state: &[u8]) -> Result<(), ReplayError> {
        let (index, snapshot) = state
            .split_first_chunk::<8>()
            .ok_or("checkpoint is too short")?;
        self.next_index = u64::from_le_bytes(*index);
        self.topology = Topology::restore(snapshot)?;
        Ok(())
    }

    /// Applies one journal record.
    pub fn replay(&mut self, record: &Record) -> Result<Option<Outcome>, ReplayError> {
        let (kind, rest) = record
            .payload
            .split_first()
            .ok_or("empty metadata record")?;
        match *kind {
            COMMAND => {
                let (index, command) = rest
                    .split_first_chunk::<8>()
                    .ok_or("short metadata record")?;
                let index = u64::from_le_bytes(*index);
                self.next_index = self.next_index.max(index + 1);
                let command = Command::decode(command)?;
                match self.topology.apply(index, &command) {
                    Ok(outcome) => Ok(Some(outcome)),
                    Err(refusal) => Err(format!("command {index} is refused: {refusal}").into()),
                }
            }
            RESTARTED => Ok(Some(self.topology.drop_transient())),
            other => Err(format!("metadata record of unknown kind {other}").into()),
        }
    }
}

impl Node {
    /// Applies a command on a standalone node. A returned location must be durable before the
    /// client is answered.
    ///
    /// # Errors
    /// Returns the topology's refusal. Nothing has changed then.
    pub fn propose(&self, command: &Command) -> Result<(Outcome, Option<Location>), Refusal> {
        self.propose_if(command, || Ok(()))
    }

    /// Like [`Node::propose`], but first calls `check` under the topology's write lock, where no
    /// connection can look a queue up. An error from `check` cancels the command.
    pub(crate) fn propose_if(
        &self,
        command: &Command,
        check: impl FnOnce() -> Result<(), Refusal>,
    ) -> Result<(Outcome, Option<Location>), Refusal> {
        let mut follow_up = FollowUp::default();
        let now_ms = self.now_ms();
        let mut metadata = self.metadata.lock();
        let index = metadata.next_index;
        let mut topology = self.topology.write();
        check()?;
        let durable = command.is_durable(&topology);
        let before = self.events.before(command, &topology);
        let outcome = topology.apply(index, command)?;
        if outcome.changed {
            self.set_version_after(command, &topology);
        }
        // Keep the topology locked until new queues have their machines, so that no publish is
        // routed to them earlier.
        let topology_guard = (!outcome.queues_created.is_empty()).then_some(topology);
        let mut at = None;
        if outcome.changed {
            metadata.next_index += 1;
            let logged = metadata.log(index, command, durable)?;
            at = durable.then_some(logged);
        }
        self.follow(&outcome, &mut follow_up, now_ms);
        drop(topology_guard);
        self.events.applied(before, command, &outcome);
        drop(metadata);
        self.run_follow_up(follow_up, now_ms);
        self.close_affected_connections(command, &outcome);
        Ok((outcome, at))
    }

    /// Like [`Node::propose`], but refuses to create an object on a full disk. The journal's last
    /// reserve is kept for deletes and other commands that cannot be refused.
    pub(super) fn propose_if_space(&self, command: &Command) -> Proposed {
        let creates = matches!(
            command,
            Command::DeclareExchange(_) | Command::DeclareQueue(_) | Command::Bind(_)
        );
        if creates && !self.store.journal().has_last_room(0) {
            return Err(Refusal::new(ReplyCode::ResourceError, crate::DISK_FULL));
        }
        self.propose(command)
    }

    /// Applies the default content of an empty store as one atomic journal unit. After a crash the
    /// store has all of it or is still empty. The commands must not create queues.
    ///
    /// # Errors
    /// Returns the topology's refusal.
    pub(crate) fn propose_default_content(&self, commands: &[Command]) -> Result<(), Refusal> {
        let mut metadata = self.metadata.lock();
        let mut topology = self.topology.write();
        let mut unit = Vec::with_capacity(commands.len());
        for command in commands {
            let index = metadata.next_index;
            if topology.apply(index, command)?.changed {
                metadata.next_index += 1;
                let log_index = metadata.log.take_index();
                unit.push((METADATA_GROUP, log_index, payload(index, command)));
            }
        }
        self.set_version(&topology);
        drop(topology);
        let journal = self.store.journal();
        journal.append_unit(unit, true).map_err(internal)?;
        Ok(())
    }
}

impl Reclaim for Node {
    fn group(&self) -> GroupId {
        METADATA_GROUP
    }

    fn snapshot(&self) -> Snapshot {
        let metadata = self.metadata.lock();
        let topology = self.topology.read();
        let mut state = metadata.next_index.to_le_bytes().to_vec();
        state.extend_from_slice(&topology.snapshot());
        Snapshot {
            state,
            covers: metadata.log.journal().end(),
            next_index: metadata.log.next_index(),
            live: std::collections::BTreeMap::<u32, Live>::new(),
        }
    }

    fn relocate(&self, _: &[u32], _: u64) -> Result<u64, ReclaimError> {
        Ok(0)
    }
}
