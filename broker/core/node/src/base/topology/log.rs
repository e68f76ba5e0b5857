//! The records of a standalone node's metadata log, and their replay.
//!
//! A record's payload is `1 u8, index u64 LE, command` (the topology crate's JSON), or `2 u8` for
//! the restart marker.

use bytes::Bytes;
use leveret_amqp_codec::ReplyCode;
use leveret_bytes::Location;
use leveret_cluster::GroupLog;
use leveret_storage::{Record, ReplayError};
use leveret_topology::{Command, Outcome, Refusal, Topology};

const COMMAND: u8 = 1;
const RESTARTED: u8 = 2;

/// The local metadata log and the next command index. Its mutex is the metadata lock.
#[derive(Debug)]
pub struct Metadata {
    pub(crate) log: GroupLog,
    pub(crate) next_index: u64,
    /// The record of the last change that survives a restart.
    pub(crate) last_durable_change: Option<Location>,
}

impl Metadata {
    /// Resumes after recovery. `next_index` must be above every index used so far.
    pub fn new(log: GroupLog, next_index: u64) -> Metadata {
        Metadata {
            log,
            next_index: next_index.max(1),
            last_durable_change: None,
        }
    }

    /// Journals the restart marker, at which replay drops all transient objects.
    pub(crate) fn log_restart(&mut self) -> Result<Location, Refusal> {
        self.log
            .append(Bytes::from_static(&[RESTARTED]), true)
            .map_err(internal_error)
    }

    pub(crate) fn log(
        &mut self,
        index: u64,
        command: &Command,
        sync: bool,
    ) -> Result<Location, Refusal> {
        self.log
            .append(payload(index, command), sync)
            .map_err(internal_error)
    }
}

pub(crate) fn payload(index: u64, command: &Command) -> Bytes {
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
            .ok_or("the metadata checkpoint is truncated")?;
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
                    .ok_or("a metadata record is truncated")?;
                let index = u64::from_le_bytes(*index);
                self.next_index = self.next_index.max(index + 1);
                let command = Command::decode(command)?;
                match command.apply(&mut self.topology, index) {
                    Ok(outcome) => Ok(Some(outcome)),
                    Err(refusal) => Err(format!("command {index} is refused: {refusal}").into()),
                }
            }
            RESTARTED => Ok(Some(self.topology.drop_transient())),
            other => Err(format!("metadata record of unknown kind {other}").into()),
        }
    }
}

pub(crate) fn internal_error(error: impl std::fmt::Display) -> Refusal {
    Refusal::new(ReplyCode::InternalError, error.to_string())
}
