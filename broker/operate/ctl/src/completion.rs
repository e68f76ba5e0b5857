//! Describes the command table to the generators of shell completions and man pages.
//!
//! clap does not parse these command lines, because its grammar and errors are not rabbitmqctl's.

use clap::{Arg, ArgAction, Command};

use crate::args::{GLOBAL, Switch, Takes};
use crate::tools::Tool;

/// Adds every command and switch of `leveret ctl` to `ctl`.
pub fn with_verbs(ctl: Command) -> Command {
    let verbs = Tool::Leveret.verbs().map(|verb| {
        let words = Arg::new("words").num_args(0..);
        let command = Command::new(verb.name).about(verb.about).arg(words);
        command.args(verb.switches.iter().map(argument))
    });
    ctl.disable_help_flag(true)
        .disable_help_subcommand(true)
        .args(GLOBAL.iter().map(|switch| argument(switch).global(true)))
        .subcommands(verbs)
}

/// The switches of one command, with those that all commands accept.
pub fn switches(verb: &str) -> impl Iterator<Item = Arg> {
    let own = Tool::Leveret
        .find(verb)
        .map_or(&[][..], |verb| verb.switches);
    GLOBAL.iter().chain(own).map(argument)
}

/// The commands of `leveret ctl` with their summaries, under group headings.
pub fn command_list() -> String {
    crate::usage::command_list(Tool::Leveret)
}

fn argument(switch: &Switch) -> Arg {
    let action = match switch.takes {
        Takes::Nothing => ArgAction::SetTrue,
        Takes::Text | Takes::Integer => ArgAction::Set,
    };
    let argument = Arg::new(switch.name).long(switch.name);
    argument.short(switch.letter).action(action)
}
