//! The syntax of the commands in the [table](crate::commands).

pub mod absent;

use crate::args::Switch;
use crate::commands::{self, Property};

/// The syntax of a CLI command.
#[derive(Debug)]
pub struct Verb {
    /// The command name.
    pub name: &'static str,
    /// What follows the name in its usage line.
    pub usage: &'static str,
    /// Minimum number of arguments.
    pub args_min: usize,
    /// Maximum number of arguments.
    pub args_max: usize,
    /// Switches in addition to the global ones.
    pub switches: &'static [Switch],
    /// One line of help.
    pub about: &'static str,
}

impl Verb {
    /// Whether an argument is a password. Error messages then do not echo the arguments.
    pub fn is_secret(&self) -> bool {
        commands::describe(self.name).is(Property::Password)
    }

    /// Whether `args` arguments omit only the password, which is then read from standard input.
    pub(crate) fn takes_password(&self, args: usize) -> bool {
        self.is_secret() && args + 1 == self.args_max
    }
}

/// All commands, in help order.
pub fn all() -> impl Iterator<Item = &'static Verb> {
    commands::listed().map(|command| &command.verb)
}

/// Looks up a command by name.
pub fn find(name: &str) -> Option<&'static Verb> {
    all().find(|verb| verb.name == name)
}
