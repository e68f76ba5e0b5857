//! The items that name the released `Command`.

use bytes::Bytes;
use leveret_queue::SessionId;
use leveret_topology::Command;
use leveret_topology::internal::Command as Working;

use super::entry::{self, EncodedCommand, HEADER_BYTES};
use super::{OnOutcome, Proposals, StillWanted};

/// An entry of the metadata group: a command with its session and number.
#[derive(Debug, Clone, PartialEq)]
pub struct NumberedCommand {
    /// The session that proposed the command.
    pub session: SessionId,
    /// The command's number in that session.
    pub number: u64,
    /// The change to apply.
    pub command: Command,
}

impl NumberedCommand {
    /// Encodes an entry's payload.
    pub fn encode(session: SessionId, number: u64, command: &Command) -> Bytes {
        let command = EncodedCommand {
            number,
            is_chained: false,
            json: &command.encode(),
        };
        entry::encode(session, &[command])
    }

    /// Decodes only the session and the number, which for a batch is that of its first command.
    /// Returns `None` if the payload holds no commands.
    pub fn head(payload: &[u8]) -> Option<(SessionId, u64)> {
        entry::head(payload)
    }

    /// Decodes the payload of an entry with one command. [`split_entry`](super::split_entry) also reads batches.
    ///
    /// # Errors
    /// Returns an error if the payload is not a command, or is one that this version does not know.
    pub fn decode(payload: &[u8]) -> Result<NumberedCommand, String> {
        let (session, number) = Self::head(payload).ok_or("not a command of the metadata")?;
        let json = payload.get(HEADER_BYTES..).unwrap_or_default();
        let command = Command::decode(json).map_err(|e| e.to_string())?;
        Ok(NumberedCommand {
            session,
            number,
            command,
        })
    }
}

/// A command that changes nothing, since no node has id 0.
pub fn no_op() -> Command {
    Working::NoOp.released()
}

impl Proposals {
    /// Proposes a command. The callback runs on whichever thread learns the outcome.
    pub fn propose(&self, command: &Command, on_done: OnOutcome) {
        self.propose_while(command, Box::new(|| true), on_done);
    }

    /// Like [`Proposals::propose`], but a new leader gets a no-op instead if `wanted` returns
    /// `false`. The callback may then receive the no-op's outcome, so nothing may depend on it.
    pub fn propose_while(&self, command: &Command, wanted: StillWanted, on_done: OnOutcome) {
        self.enqueue(vec![(command.encode(), (wanted, on_done))]);
    }

    /// Proposes the first of `commands` as a chain, and returns how many: those that fit into one
    /// entry, and at least one. The commands that follow a refused one are refused too.
    ///
    /// `callbacks` is called for each proposed command in turn, and returns the arguments of
    /// [`Proposals::propose_while`]. The outcomes may be reported by several threads, in any order.
    pub fn propose_chain(
        &self,
        commands: &[&Command],
        callbacks: impl FnMut() -> (StillWanted, OnOutcome),
    ) -> usize {
        self.enqueue_chain(commands.iter().map(|command| command.encode()), callbacks)
    }

    /// Proposes a command to the current metadata leader only. For decisions that this node makes
    /// as a leader: if one still holds after a leader change, it is made again.
    pub fn propose_once(&self, command: &Command, on_done: OnOutcome) {
        self.propose_while(command, Box::new(|| false), on_done);
    }
}
