//! Help texts, and the errors for a command line that does not match the command table.

use crate::args::Invocation;
use crate::console::{Console, print};
use crate::format::Format;
use crate::protocol::{Failure, exit};
use crate::tools::Tool;
use crate::verbs::{Verb, absent, nearest};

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
        }
        return refuse(&format!("Invalid options for this command:{lines}"));
    }
    if invocation.args.len() < verb.args_min {
        return refuse("not enough arguments.");
    }
    if invocation.args.len() > verb.args_max {
        return refuse("too many arguments.");
    }
    let default = match verb.name {
        "quorum_status" | "stream_status" => "pretty_table",
        _ => "table",
    };
    let name = invocation.option("formatter").unwrap_or(default);
    match Format::from_name(name) {
        Some(format) => Ok(format),
        None => refuse(&format!("unknown formatter: {name}")),
    }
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
    let given = match line.verb.is_secret() || line.given.is_empty() {
        true => String::new(),
        false => format!("Arguments given:\n\t{}\n", line.given),
    };
    let text = format!(
        "Error (argument validation): {what}\n{given}{}",
        usage(line.tool, line.verb)
    );
    Failure::plain(code, text)
}

pub(crate) fn unknown(tool: Tool, name: &str) -> Failure {
    if let Some(why) = absent::reason(tool, name) {
        let text = format!("'{name}' is not there: {why}");
        return Failure::new(exit::UNAVAILABLE, text);
    }
    let text = match nearest(name, |verb| tool.has(verb)) {
        Some(nearest) => {
            format!("\nCommand '{name}' not found. \nDid you mean '{nearest}'? \n")
        }
        None => format!("\nCommand '{name}' not found. \n{}", general_help(tool)),
    };
    Failure::plain(exit::USAGE, text)
}

pub(crate) fn general_help(tool: Tool) -> String {
    let name = tool.name();
    let mut out = format!(
        "\nUsage\n\n{name} [--node <node>] [--data-dir <dir> | --socket <path>] [--timeout <timeout>] [--quiet] <command> [<command options>]\n\nAvailable commands:\n\n"
    );
    for verb in tool.verbs() {
        out.push_str(&format!("   {:<30}{}\n", verb.name, verb.about));
    }
    out.push_str(&format!(
        "\nUse '{name} help <command>' to learn more about a specific command"
    ));
    out
}

pub(crate) fn verb_help(tool: Tool, verb: &Verb) -> String {
    const OPTIONS: &str = "
General options

   -n, --node <node>       the node, if it is not the one of the socket, which passes the command on [default: RABBITMQ_NODENAME]
   -q, --quiet             no informational messages
   -s, --silent            no informational messages, no table headers
   -p, --vhost <vhost>     the virtual host, for commands that concern one [default: /]
   -t, --timeout <n>       seconds that the command may take
       --formatter <name>  table, pretty_table, csv or json
       --no-table-headers  no table headers
       --data-dir <dir>    the data directory of the node [default: LEVERET_DATA_DIR, ./leveret-data of leveret ctl, /var/lib/leveret]
       --socket <path>     the socket of the node [default: LEVERET_CTL_SOCKET, ctl.sock in the data directory]
       --uri <address>     a node elsewhere, by its HTTP API: http[s]://[user[:password]@]host[:port] [default: LEVERET_CTL_URI]
       --username <name>   who asks there, if the address does not say
       --password-file <f> a file with the password [default: LEVERET_CTL_PASSWORD]
       --cacert <file>     authorities whose certificates are trusted, in PEM [default: LEVERET_CTL_CACERT, the system's]
";
    format!("{}\n\n{}\n{OPTIONS}", usage(tool, verb), verb.about)
}

pub(crate) fn help(
    tool: Tool,
    invocation: &Invocation,
    console: &mut Console<'_>,
) -> Result<(), Failure> {
    match invocation.args.first() {
        None => print(console, &format!("{}\n", general_help(tool))),
        Some(name) => match tool.find(name) {
            Some(verb) => print(console, &verb_help(tool, verb)),
            None => Err(unknown(tool, name)),
        },
    }
}
