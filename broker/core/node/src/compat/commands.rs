//! The functions that take or return the released `Command`.

use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::GroupId;
use leveret_cluster::raft::types::Membership as Members;
use leveret_replication::proposals::NumberedCommand;
use leveret_storage::Location;
use leveret_topology::{Command, FormGroup, Outcome, Refusal, Topology};

use crate::MetadataLog;
use crate::clients::pending_reply::{Answer, PendingReply, Proposed};
use crate::membership::members::completing_command;
use crate::membership::placement::recreating_command;
use crate::replicas::groups::Groups;
use crate::replicas::state_machines::{CommittedCommand, MetadataHost, MetadataMachine};

impl MetadataLog {
    /// Applies a command on a standalone node. A returned location must be durable before the
    /// client is answered.
    ///
    /// # Errors
    /// Returns the topology's refusal, or an internal error if the node is not standalone. Nothing
    /// has changed then.
    pub fn propose(&self, command: &Command) -> Result<(Outcome, Option<Location>), Refusal> {
        self.submit_local(&command.into())
    }

    /// Proposes a client's command. The answer is `Proposed`, at once or later through `reply`.
    pub fn propose_for(&self, command: &Command, reply: &Arc<PendingReply>) -> Option<Answer> {
        self.submit_for(&command.into(), reply)
    }

    /// Proposes a command without waiting for its outcome.
    pub fn propose_quietly(&self, command: &Command) {
        self.submit_quietly(&command.into());
    }

    /// Proposes a command and blocks until its outcome is known. Runtime threads must not call it.
    /// A new virtual host also gets its configured defaults.
    ///
    /// # Errors
    /// Returns the topology's refusal, or an internal error if there is no majority or none answers
    /// within a minute.
    pub fn propose_and_wait(&self, command: &Command) -> Proposed {
        self.submit_and_wait(&command.into())
    }

    /// Like [`Self::propose_and_wait`] for the session changes of a backup, which that refuses.
    ///
    /// # Errors
    /// As [`Self::propose_and_wait`].
    pub fn restore_sessions(&self, commands: &[Command]) -> Result<(), Refusal> {
        self.submit_sessions(&Vec::from_iter(commands.iter().map(Into::into)))
    }
}

impl Groups {
    /// Proposes a metadata command and waits for its outcome, up to the given timeout.
    pub async fn propose(&self, command: &Command, timeout: Duration) -> Result<Outcome, Refusal> {
        self.submit(&command.into(), timeout).await
    }
}

impl MetadataMachine {
    /// Creates the machine for a host whose metadata is still empty.
    pub fn new<K: MetadataHost>(host: &Arc<K>) -> MetadataMachine {
        MetadataMachine::with_apply(host, |host, index, committed| {
            let numbered = NumberedCommand {
                session: committed.session,
                number: committed.number,
                command: committed.command.released(),
            };
            host.try_command(index, &numbered)
        })
    }
}

impl From<&NumberedCommand> for CommittedCommand {
    fn from(numbered: &NumberedCommand) -> CommittedCommand {
        CommittedCommand {
            session: numbered.session,
            number: numbered.number,
            command: (&numbered.command).into(),
        }
    }
}

/// The command that ends the current change, once all groups have completed it. Each group comes
/// with its committed membership, or `None` while a change is uncommitted.
pub fn completion(
    topology: &Topology,
    groups: impl Iterator<Item = (GroupId, Option<Members>)>,
) -> Option<Command> {
    completing_command(topology, groups).map(|command| command.released())
}

/// The command that recreates a base group or a placed group as `form` says.
pub fn recreation(topology: &Topology, form: FormGroup) -> Command {
    recreating_command(topology, form).released()
}
