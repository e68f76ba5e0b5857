//! The top-level help, with the commands in groups, and tips for mistyped commands.

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use clap::{Arg, Command};
use leveret_ctl::suggest;

/// Each heading with the names of its commands. The commands that are not named follow last.
const GROUPS: &[(&str, &[&str])] = &[
    ("Run a broker", &["server", "local-cluster", "init"]),
    ("Try a queue", &["declare", "publish", "consume"]),
    (
        "Operate",
        &[
            "status",
            "top",
            "doctor",
            "ctl",
            "calls",
            "trace",
            "config",
            "check",
            "check-upgrade",
        ],
    ),
    ("Move data", &["messages", "backup", "restore", "migrate"]),
];

const EXAMPLES: &str = "Examples:
  leveret server --port 5673
  leveret declare hello
  leveret publish hello 'Hello, world'
  leveret consume hello
  leveret top
  leveret list_queues name messages

The commands of `leveret ctl help`, such as `list_queues` and `cluster_status`, also work without `ctl`.
Every command finds the broker by LEVERET_URL, such as amqp://user:password@host:5672/vhost.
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

/// Adds to a usage error the command that `words` probably stand for. clap's own suggestions know
/// only the spelling of the commands at one level.
pub(super) fn with_tip(mut error: Error, words: &[String]) -> Error {
    if let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand).cloned()
        && let Some(ContextValue::Strings(mut names)) =
            error.remove(ContextKind::SuggestedSubcommand)
    {
        names.retain(|name| suggest::is_safe_guess(&typed, name));
        if !names.is_empty() {
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::Strings(names),
            );
        }
    }
    let is_suggested = |meant: &String| match error.get(ContextKind::SuggestedSubcommand) {
        Some(ContextValue::Strings(names)) => names.contains(meant),
        _ => false,
    };
    if let Some(meant) = meant(&error, words).filter(|it| !is_suggested(it)) {
        let tip = StyledStr::from(format!("did you mean 'leveret {meant}'?"));
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    }
    error
}

fn meant(error: &Error, words: &[String]) -> Option<String> {
    let command = super::ungrouped_command();
    let mut words = words
        .iter()
        .map(String::as_str)
        .skip_while(|it| *it == "help");
    let first = words.next()?;
    match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(name)) if name == first => {
            let names = command.get_subcommands().map(Command::get_name);
            let names = Vec::from_iter(names.chain(["help"]));
            suggest::for_leveret(name, words.next(), &names)
        }
        Some(ContextValue::String(name)) => suggest::for_subcommand(first, name).map(str::to_owned),
        // `leveret` alone runs a node, but only `leveret server` takes options.
        _ if error.kind() == ErrorKind::UnknownArgument => {
            let typed = first.strip_prefix("--")?.split('=').next()?;
            if let Some(verb) = words.find(|it| leveret_ctl::verbs::find(it).is_some()) {
                return Some(format!("ctl {verb} --{typed}"));
            }
            let options = command.find_subcommand("server")?.get_arguments();
            let option = suggest::closest(typed, options.filter_map(Arg::get_long))?;
            Some(format!("server --{option}"))
        }
        _ => None,
    }
}
