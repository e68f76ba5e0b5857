//! The released types and methods that name commands. Each converts, and calls the working type.

mod command;
mod import;

pub use self::command::Command;
pub use self::import::{ImportPlan, ImportStep, plan_import};
use crate::command::{Command as Working, NewExchange, NewQueue};
use crate::{
    DeclareExchange, DeclareQueue, DefaultContent, Name, Outcome, Refusal, SALT_SIZE,
    SessionChange, Topology,
};

impl Topology {
    /// Applies a command. `index` is its position in the log, and must be strictly increasing. A
    /// new queue gets it as its id.
    ///
    /// Any command on any state yields an outcome or a refusal, which is the same on every node.
    ///
    /// # Errors
    /// A refusal changes nothing.
    pub fn apply(&mut self, index: u64, command: &Command) -> Result<Outcome, Refusal> {
        command.working().apply(self, index)
    }

    /// Checks the arguments of a new queue that [`Topology::dispatch`] reads. Earlier releases take
    /// them with any value, so this runs before a proposal, and not for a queue in a backup.
    ///
    /// # Errors
    /// 406 for an invalid argument, and for any of them in a cluster at an older `version`.
    pub fn check_dispatch(&self, command: &Command, version: u16) -> Result<(), Refusal> {
        command.working().check_dispatch(self, version)
    }
}

impl DefaultContent {
    /// Returns the commands that create these defaults. They may be repeated as long as no vhost
    /// exists. The caller supplies a random salt.
    pub fn commands(&self, salt: [u8; SALT_SIZE]) -> Vec<Command> {
        self.default_commands(salt)
            .iter()
            .map(Working::released)
            .collect()
    }
}

impl SessionChange {
    /// The command that makes this change at the queue time `now_ms`.
    pub fn command(&self, vhost: &Name, id: &Name, now_ms: u64) -> Command {
        Working::change_session(vhost, id, now_ms, self.clone()).released()
    }
}

impl DeclareQueue {
    /// Chooses whether a new quorum queue behaves as in RabbitMQ 4, unless that is already chosen.
    /// It needs cluster version 6.
    pub fn choose_rabbitmq_4(&mut self, is_on: bool) {
        let mut new = NewQueue::from(self.clone());
        new.choices.rabbitmq_4 = Some(is_on);
        *self = new.written().into_owned();
    }

    /// Makes policies apply to a new queue by RabbitMQ 4's rule for its type, if that release's
    /// behaviour is chosen. It needs cluster version 7. A restored queue keeps the rule that its
    /// [`Given`](crate::Given) names.
    pub fn choose_strict_policies(&mut self) {
        let mut new = NewQueue::from(self.clone());
        new.choose_strict_policies();
        *self = new.written().into_owned();
    }
}

impl DeclareExchange {
    /// The declare of a delayed exchange with the group of its delay queue, which a cluster needs.
    /// Returns `None` for an exchange of another type.
    pub fn with_delay_group(&self, group: impl FnOnce() -> u32) -> Option<DeclareExchange> {
        let new = NewExchange::from(self.clone()).with_delay_group(group)?;
        Some(new.written().into_owned())
    }

    /// Makes an auto-delete delayed exchange outlive its last binding while it has messages. Needs
    /// cluster version 7.
    pub fn outlive_bindings(&mut self) {
        let mut new = NewExchange::from(self.clone());
        new.choices.outlives_bindings = true;
        *self = new.written().into_owned();
    }
}
