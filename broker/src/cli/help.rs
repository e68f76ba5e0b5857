//! The top-level help, with the commands in groups, and a tip for a misplaced `ctl` command.

use clap::Command;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, Error};

/// Each heading with the names of its commands. The commands that are not named follow last.
const GROUPS: &[(&str, &[&str])] = &[
    ("Run a broker", &["server", "local-cluster"]),
    ("Try a queue", &["declare", "publish", "consume"]),
    ("Operate", &["status", "ctl", "trace", "config", "check"]),
    ("Move data", &["messages", "backup", "restore", "migrate"]),
];

const EXAMPLES: &str = "Examples:
  leveret server --port 5673
  leveret declare hello
  leveret publish hello 'Hello, world'
  leveret consume hello
  leveret ctl list_queues name messages

Use `leveret COMMAND --help` for the options and examples of a command.";

/// Replaces clap's flat list of commands, for which it has no headings.
pub(super) fn grouped(command: Command) -> Command {
    let all: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
    let is_named = |name: &&str| GROUPS.iter().any(|(_, names)| names.contains(name));
    let other: Vec<&str> = all.iter().copied().filter(|name| !is_named(name)).collect();
    let width = all.iter().map(|name| name.len()).max().unwrap_or(0);
    let mut list = String::new();
    for (title, names) in GROUPS.iter().copied().chain([("Other", other.as_slice())]) {
        list.push_str(&format!("{title}:\n"));
        for found in names
            .iter()
            .filter_map(|name| command.find_subcommand(name))
        {
            let about = found.get_about().cloned().unwrap_or_default();
            list.push_str(&format!("  {:width$}  {about}\n", found.get_name()));
        }
        list.push('\n');
    }
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{list}Options:\n{{options}}{{after-help}}"
    );
    command.help_template(template).after_help(EXAMPLES)
}

/// Points to `leveret ctl` if the unknown command of a usage error is one of its commands.
pub(super) fn with_ctl_tip(mut error: Error) -> Error {
    if let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand)
        && let Some(verb) = leveret_ctl::verbs::nearest(name, |_| true)
        && is_only_in_ctl(verb)
    {
        let tip = StyledStr::from(format!("did you mean 'leveret ctl {verb}'?"));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    }
    error
}

/// Whether the top level has no command of this name. clap suggests those itself.
fn is_only_in_ctl(name: &str) -> bool {
    name != "help" && super::ungrouped_command().find_subcommand(name).is_none()
}
