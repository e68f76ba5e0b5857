//! The encoding of commands in the journal, between nodes and in backups.
//!
//! The encoding is versioned JSON: `{"v":1,"command":{"DeclareQueue":{...}}}`. Unknown fields are
//! ignored and missing fields get defaults, so a field that older builds may ignore needs no new
//! version. A replica stops at a command that it cannot decode, so any other change must wait for
//! the cluster version.
//!
//! Some commands are written as reserved `parameters`, and a declare's choices as reserved
//! `arguments`. The meaning of such a name depends on the cluster version, and a client can send
//! one with any value. Reading therefore has two steps:
//!
//! 1. Decoding needs no state. It gives a reserved name its own variant or field if that loses
//!    nothing that a replica could store. Any other entry stays a parameter or keeps its arguments.
//! 2. When it applies a command, the state machine asks `parameters::resolve` and `arguments` what
//!    the entry means in the present state. All commands with equal bytes have equal effects.

pub(crate) mod arguments;
pub(crate) mod parameters;
pub(crate) mod restore_hold;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use leveret_bytes::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::command::{ChangeNode, Command, DelayChoices, QueueChoices};

/// The version of the encoding that this build writes, and the newest that it reads.
pub(crate) const COMMAND_VERSION: u32 = 1;

/// [`Command::NoOp`] is written as the join of this node, which no cluster has.
pub(crate) const NO_NODE: ChangeNode = ChangeNode { node: NodeId(0) };

/// Why a command could not be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a valid JSON command.
    #[error("not a metadata command: {0}")]
    Json(#[from] serde_json::Error),
    /// The command has a newer version than this build supports.
    #[error("metadata command of version {0}, newer than {COMMAND_VERSION}")]
    Version(u32),
}

#[derive(Deserialize)]
struct Version {
    v: u32,
}

#[derive(Serialize, Deserialize)]
struct Envelope<C> {
    #[serde(skip_deserializing)]
    v: u32,
    command: C,
}

pub(crate) fn encode(command: &impl Serialize) -> Vec<u8> {
    let v = COMMAND_VERSION;
    // This cannot fail: all map keys are valid in JSON, and no custom serializer returns an error.
    serde_json::to_vec(&Envelope { v, command }).unwrap_or_default()
}

pub(crate) fn decode<C: DeserializeOwned>(octets: &[u8]) -> Result<C, DecodeError> {
    // Recognising the usual prefix saves a pass over the whole command.
    if !octets.starts_with(br#"{"v":1,"#) {
        let Version { v } = serde_json::from_slice(octets)?;
        if v > COMMAND_VERSION {
            return Err(DecodeError::Version(v));
        }
    }
    let envelope: Envelope<C> = serde_json::from_slice(octets)?;
    Ok(envelope.command)
}

impl Command {
    /// Encodes the command for the journal and for replication.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes the output of [`Command::encode`].
    ///
    /// # Errors
    /// The bytes have a newer version or are not a valid command.
    pub fn decode(octets: &[u8]) -> Result<Command, DecodeError> {
        decode(octets)
    }

    /// The command as it is written: without the variants and fields that serde skips.
    pub(crate) fn written(&self) -> Cow<'_, Command> {
        Cow::Owned(match self {
            Command::NoOp => Command::NodeJoined(NO_NODE),
            Command::DeclareQueue(new) if new.choices != QueueChoices::default() => {
                new.written().into_owned().into()
            }
            Command::DeclareExchange(new) if new.choices != DelayChoices::default() => {
                new.written().into_owned().into()
            }
            _ => return parameters::write(self).map_or(Cow::Borrowed(self), Cow::Owned),
        })
    }

    /// The inverse of [`Command::written`].
    pub(crate) fn read(written: Command) -> Command {
        let typed = match &written {
            Command::NodeJoined(NO_NODE) => Some(Command::NoOp),
            Command::DeclareQueue(new) => arguments::read_queue(new).map(Command::DeclareQueue),
            Command::DeclareExchange(new) => {
                arguments::read_exchange(new).map(Command::DeclareExchange)
            }
            other => parameters::read(other),
        };
        typed.unwrap_or(written)
    }
}

// `serde(remote = "Self")` derives the inherent functions that these two call.
impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Command::serialize(&self.written(), serializer)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Command, D::Error> {
        Command::deserialize(deserializer).map(Command::read)
    }
}
