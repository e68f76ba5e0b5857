//! Lets Leveret's other crates submit commands.

use leveret_topology::Refusal;
use leveret_topology::internal::Command;

use crate::MetadataLog;
use crate::clients::pending_reply::Proposed;

/// The blocking methods of [`MetadataLog`] that take a [`Command`]. Runtime threads must not call them.
pub trait SubmitCommands {
    /// Proposes a command and waits for its outcome.
    ///
    /// # Errors
    /// As [`MetadataLog::propose_and_wait`].
    fn submit_and_wait(&self, command: &Command) -> Proposed;

    /// Proposes the session changes of a backup and waits for their outcomes.
    ///
    /// # Errors
    /// As [`MetadataLog::propose_and_wait`].
    fn submit_sessions(&self, commands: &[Command]) -> Result<(), Refusal>;
}

impl SubmitCommands for MetadataLog {
    fn submit_and_wait(&self, command: &Command) -> Proposed {
        MetadataLog::submit_and_wait(self, command)
    }

    fn submit_sessions(&self, commands: &[Command]) -> Result<(), Refusal> {
        MetadataLog::submit_sessions(self, commands)
    }
}
