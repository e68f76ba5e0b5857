//! Runs the operations that the CLI shares with the HTTP API, and words their errors.

use std::cell::Cell;

use leveret_amqp_codec::ReplyCode;
use leveret_ctl::protocol::{Failure, Output, exit};
use leveret_management::{Backend, OperationError, Operations, VhostHandle};
use leveret_node::Node;
use leveret_node::admin::AdminError;
use leveret_stats::plan::{Harm, Rehearsal};
use leveret_topology::{Command, HashingAlgorithm, Refusal, Topology};
use parking_lot::RwLockReadGuard;

use super::{Handled, refused};

/// The node on which a command runs, and the command's part in a plan.
#[derive(Clone, Copy)]
pub(super) struct CliBackend<'a> {
    pub node: &'a Node,
    /// Takes the changes in place of the node.
    pub rehearsal: Option<&'a dyn Rehearsal>,
    /// The confirmed plan, unless the user has also accepted what arrives after it.
    pub bound: Option<&'a Harm>,
    /// Counts the messages that the command takes from their queues, if it reports them.
    pub dropped: Option<&'a Cell<u64>>,
}

impl<'a> From<&'a Node> for CliBackend<'a> {
    fn from(node: &'a Node) -> Self {
        CliBackend {
            node,
            rehearsal: None,
            bound: None,
            dropped: None,
        }
    }
}

impl CliBackend<'_> {
    /// Adds the result of `count` to the dropped messages, if they are reported.
    pub fn note_dropped(&self, count: impl FnOnce() -> u64) {
        if let Some(dropped) = self.dropped {
            dropped.set(dropped.get() + count());
        }
    }
}

impl Backend for CliBackend<'_> {
    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        (self.rehearsal).map_or_else(|| self.node.topology(), |rehearsal| rehearsal.topology())
    }

    fn is_rehearsal(&self) -> bool {
        self.rehearsal.is_some()
    }

    fn commit(&self, command: Command) -> Result<(), OperationError> {
        if let Some(rehearsal) = self.rehearsal {
            return Ok(rehearsal.apply(&command).map(drop)?);
        }
        self.note_dropped(|| self.node.admin().drops_of([&command]));
        let (_, record) = self.node.metadata().submit_and_wait(&command)?;
        let durable = self.node.admin().await_durable(record);
        durable.map_err(|error| match error {
            AdminError::NotYetDurable => OperationError::NotYetDurable,
            _ => Refusal::new(ReplyCode::InternalError, error.to_string()).into(),
        })
    }

    fn check_password(&self, password: &str) -> Result<(), String> {
        let checked = self.node.rules().check_password(password);
        checked.map_err(|rule| rule.to_string())
    }

    fn password_hashing(&self) -> HashingAlgorithm {
        self.node.rules().password_hashing()
    }
}

pub(super) fn operations<'a>(node: impl Into<CliBackend<'a>>) -> Operations<CliBackend<'a>> {
    Operations(node.into())
}

pub(super) fn find_vhost<'a>(
    node: impl Into<CliBackend<'a>>,
    name: &str,
) -> Result<VhostHandle<CliBackend<'a>>, Failure> {
    operations(node).vhost(name).map_err(worded)
}

/// Like [`find_vhost`] for a `clear_` command, which reports the parameter as missing instead.
pub(super) fn vhost_to_clear<'a>(
    node: impl Into<CliBackend<'a>>,
    name: &str,
) -> Result<VhostHandle<CliBackend<'a>>, Failure> {
    find_vhost(node, name).map_err(|_| worded(OperationError::NoParameter))
}

/// Converts the result of a change that has no output.
pub(super) fn changed<T>(result: Result<T, OperationError>) -> Result<Handled, Failure> {
    result.map(|_| Output::Done.into()).map_err(worded)
}

/// The text and exit code that most of rabbitmqctl's commands have for an error.
pub(super) fn worded(error: OperationError) -> Failure {
    use OperationError::*;
    let code = match error {
        Refused(refusal) => return refused(refusal),
        NoVhost(_) => return Failure::plain(exit::DATA_ERROR, error.to_string()),
        UnsupportedMembership(_) => return Failure::new(exit::USAGE, format!("Error:\n{error}")),
        NoUser(_) => exit::NO_USER,
        NoParameter => exit::UNAVAILABLE,
        UserExists(_) | WeakPassword(_) => exit::SOFTWARE,
        EmptyUserName | NameTooLong | Protected(_) | Changed(_) | UnknownStrategy(_) => {
            exit::DATA_ERROR
        }
        NotYetDurable => exit::TEMPORARY,
    };
    Failure::new(code, error.to_string())
}

/// Like [`worded`] for a command for which rabbitmqctl prints a missing user as an Erlang term.
pub(super) fn as_term(error: OperationError) -> Failure {
    match error {
        OperationError::NoUser(name) => {
            Failure::new(exit::UNAVAILABLE, format!("{{:no_such_user, \"{name}\"}}"))
        }
        other => worded(other),
    }
}
