//! Help texts, and the errors for a command line that does not match the command table.

use crate::args::Invocation;
use crate::commands::{Command, Property, SECTIONS, describe};
use crate::console::{Console, print};
use crate::format::Format;
use crate::protocol::{Failure, exit};
use crate::suggest;
use crate::tools::Tool;
use crate::verbs::{Verb, absent};

/// A command line whose command is known. Usage errors are built from it.
pub(crate) struct CommandLine<'a> {
    pub tool: Tool,
    pub verb: &'static Verb,
    /// The whole command line, or empty if it contains a secret.
    pub given: &'a str,
}

/// Validates the switches and the argument count, and returns the output format.
pub(crate) fn check(invocation: &Invocation, line: &CommandLine<'_>) -> Result<Format, Failure> {
    let verb = line.verb;
    let refuse = |what: &str| Err(usage_error(line, exit::USAGE, what));
    if !invocation.invalid.is_empty() {
        let mut lines = String::new();
        for (name, value) in &invocation.invalid {
            lines.push_str(&format!("\n{name} : {}", value.as_deref().unwrap_or("")));
            lines.push_str(&tip(suggest::for_switch(invocation, name)));
        }
        return refuse(&format!("Invalid options for this command:{lines}"));
    }
    if invocation.args.len() < verb.args_min {
        return refuse("not enough arguments.");
    }
    if invocation.args.len() > verb.args_max {
        // `trace on` stands for `trace_on`.
        let joined = format!("{}_{}", verb.name, invocation.args[0]);
        let meant = line.tool.find(&joined).map(|verb| verb.name);
        return refuse(&format!("too many arguments.{}", tip(meant)));
    }
    let default = if describe(verb.name).is(Property::PrettyTable) {
        "pretty_table"
    } else {
        "table"
    };
    let name = invocation.option("formatter").unwrap_or(default);
    match Format::from_name(name) {
        Some(format) => Ok(format),
        None => {
            let meant = suggest::closest_or_longer(name, ["table", "pretty_table", "csv", "json"]);
            refuse(&format!("unknown formatter: {name}{}", tip(meant)))
        }
    }
}

/// A further line with a suggestion, or nothing.
pub(crate) fn tip(meant: Option<impl std::fmt::Display>) -> String {
    meant
        .map(|it| format!("\nDid you mean '{it}'?"))
        .unwrap_or_default()
}

fn usage(tool: Tool, verb: &Verb) -> String {
    let target = match tool {
        Tool::Leveret => "[--data-dir <dir>]",
        _ => "[--node <node>]",
    };
    let usage = format!(
        "{} {target} [--quiet] {} {}",
        tool.name(),
        verb.name,
        verb.usage
    );
    format!("\nUsage\n\n{}", usage.trim_end())
}

/// Builds a usage error. It echoes the command line unless that may contain a password.
pub(crate) fn usage_error(line: &CommandLine<'_>, code: u8, what: &str) -> Failure {
    let given = if line.verb.is_secret() || line.given.is_empty() {
        String::new()
    } else {
        format!("Arguments given:\n\t{}\n", line.given)
    };
    let text = format!(
        "Error (argument validation): {what}\n{given}{}",
        usage(line.tool, line.verb)
    );
    Failure::plain(code, text)
}

pub(crate) fn unknown(tool: Tool, name: &str, invocation: &Invocation) -> Failure {
    if let Some(why) = absent::reason(tool, name) {
        let text = format!("'{name}' is not supported: {why}");
        return Failure::new(exit::UNAVAILABLE, text);
    }
    // The value of a mistyped switch before the command is taken for the command.
    let has_verb_later = invocation
        .args
        .iter()
        .any(|it| it != name && tool.find(it).is_some());
    let switch = invocation.invalid.first().filter(|_| has_verb_later);
    let switch = switch.and_then(|(typed, _)| suggest::for_switch(invocation, typed));
    let next = invocation
        .args
        .iter()
        .map(String::as_str)
        .find(|it| *it != name);
    let text = match switch.or_else(|| suggest::for_tool(tool, name, next)) {
        Some(nearest) => {
            format!("\nCommand '{name}' not found. \nDid you mean '{nearest}'? \n")
        }
        None => format!("\nCommand '{name}' not found. \n{}", general_help(tool)),
    };
    Failure::plain(exit::USAGE, text)
}

pub(crate) fn general_help(tool: Tool) -> String {
    let name = tool.name();
    format!(
        "\nUsage\n\n{name} [--node <node>] [--data-dir <dir> | --socket <path>] [--timeout <timeout>] [--quiet] <command> [<command options>]\n\n\
         Available commands:\n\n{}\
         Use '{name} help <command>' for the options and examples of a command",
        command_list(tool)
    )
}

/// The tool's commands under group headings, each with its summary. A blank line ends each group.
pub(crate) fn command_list(tool: Tool) -> String {
    /// Width of the column of names. A longer name pushes its summary to the next line.
    const WIDTH: usize = 30;
    let mut out = String::new();
    for (title, commands) in SECTIONS {
        let verbs = commands.iter().map(|command| &command.verb);
        let verbs = Vec::from_iter(verbs.filter(|verb| tool.has(verb.name)));
        if verbs.is_empty() {
            continue;
        }
        out.push_str(&format!("{title}:\n"));
        for Verb { name, about, .. } in verbs {
            out.push_str(&if name.len() <= WIDTH {
                format!("   {name:<WIDTH$} {about}\n")
            } else {
                format!("   {name}\n   {:WIDTH$} {about}\n", "")
            });
        }
        out.push('\n');
    }
    out
}

pub(crate) fn verb_help(tool: Tool, verb: &Verb) -> String {
    const OPTIONS: &str = "
General options

   -n, --node <node>       node that runs the command; the local node forwards it [default: RABBITMQ_NODENAME]
   -q, --quiet             suppress informational messages
   -s, --silent            suppress informational messages and table headers
   -p, --vhost <vhost>     virtual host, for commands that apply to one [default: that of LEVERET_URL, or /]
   -t, --timeout <n>       timeout in seconds
       --formatter <name>  table, pretty_table, csv or json
       --no-table-headers  suppress table headers
       --data-dir <dir>    directory of a node or of a local cluster
                           [default: LEVERET_DATA_DIR; ./leveret-data or ./leveret-cluster for leveret ctl; /var/lib/leveret]
       --socket <path>     control socket of the node [default: LEVERET_CTL_SOCKET, or ctl.sock in the data directory]
       --uri <address>     HTTP API of a remote node: http[s]://[user[:password]@]host[:port] [default: LEVERET_CTL_URI]
                           Without any of these three, leveret finds the broker by LEVERET_URL, an AMQP or HTTP URL
       --username <name>   user for --uri, if the address has none
       --password-file <f> file with the password for --uri [default: the value of LEVERET_CTL_PASSWORD]
       --cacert <file>     trusted CA certificates in PEM format [default: LEVERET_CTL_CACERT, or the system's]
";
    let mut examples: String = describe(verb.name)
        .examples
        .iter()
        .map(|example| format!("   {} {} {example}\n", tool.name(), verb.name))
        .collect();
    if !examples.is_empty() {
        examples.insert_str(0, "\nExamples\n\n");
    }
    let command = describe(verb.name);
    let (caution, columns) = (caution(command), columns(command));
    format!(
        "{}\n\n{}\n{caution}{columns}{examples}{OPTIONS}",
        usage(tool, verb),
        verb.about
    )
}

/// The section of a command's help on what it can remove or open.
fn caution(command: &Command) -> String {
    if command.caution.is_empty() {
        return String::new();
    }
    let mut switches = command.verb.switches.iter();
    let preview = (switches.any(|switch| switch.name == "dry-run"))
        .then_some(" --dry-run shows the effect, and changes nothing.");
    let text = format!("{}{}", command.caution, preview.unwrap_or_default());
    section("Caution", &text)
}

/// The section of a listing's help that names its columns.
fn columns(command: &Command) -> String {
    match command.columns {
        Some((all, default)) => {
            let title = format!("Columns [default: {}]", default.join(" "));
            section(&title, &all.join(", "))
        }
        None if command.fixed_columns.is_empty() => String::new(),
        None => section("Columns", &command.fixed_columns.join(", ")),
    }
}

/// A title, and below it a text in indented lines of at most 100 columns.
fn section(title: &str, text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < 100 => line.extend([" ", word]),
            _ => lines.push(format!("   {word}")),
        }
    }
    format!("\n{title}\n\n{}\n", lines.join("\n"))
}

pub(crate) fn help(
    tool: Tool,
    invocation: &Invocation,
    console: &mut Console<'_>,
) -> Result<(), Failure> {
    match invocation.args.first() {
        None if invocation.has("list-commands") => print(console, &command_list(tool)),
        None => print(console, &format!("{}\n", general_help(tool))),
        Some(name) => match tool.find(name) {
            Some(verb) => print(console, &verb_help(tool, verb)),
            None => Err(unknown(tool, name, invocation)),
        },
    }
}
