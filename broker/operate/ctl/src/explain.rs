//! What `leveret ctl` adds for a person to the replies that RabbitMQ's tools would print.
//!
//! Scripts rely on those replies. So nothing here applies under RabbitMQ's tool names, in a machine
//! format or with `--quiet`, and no exit code of a reply changes.

use std::time::Duration;

use crate::args::Invocation;
use crate::commands::describe;
use crate::console::{Console, printable};
use crate::format::Format;
use crate::protocol::{Answer, Failure, Output, Reply, Request, VERSION, exit};
use crate::suggest::closest;
use crate::tools::Tool;
use crate::transport::{Target, send};
use crate::usage::tip;

/// Timeout of the request for the names of the virtual hosts.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The starts of the errors that are Erlang terms, and the sentences that replace them. `{0}` is
/// the command's first argument, or else its `--user`.
const TERMS: &[(&str, &str)] = &[
    ("not_found", "no queue '{0}' in vhost '{vhost}'"),
    (
        "not_supported",
        "'{0}' is a stream, which cannot be purged. Give it a retention policy",
    ),
    ("{:no_such_user", "User \"{0}\" does not exist"),
    (
        "{:plugins_not_found",
        "Leveret has no such plugin. `leveret ctl list` lists those that it has",
    ),
    (
        "Error:\n{:invalid_pid_syntax",
        "'{0}' is not the id of a connection. `leveret ctl list_connections pid name` lists the ids",
    ),
    (
        "JSON decoding error",
        "An argument is not valid JSON. Put it in single quotes, as in '{\"max-length\":1000}'",
    ),
];

/// The errors that say what is missing, and the command that lists what exists. `…` is any text.
const LISTS: &[(&str, &str)] = &[
    ("no queue '", "list_queues -p VHOST"),
    ("Queue not found", "list_queues -p VHOST"),
    ("Target queue was not found", "list_queues -p VHOST"),
    (
        "The stream does not exist",
        "list_queues -p VHOST name type",
    ),
    ("no exchange '", "list_exchanges -p VHOST"),
    ("no vhost '", "list_vhosts"),
    ("Virtual host … does not exist", "list_vhosts"),
    ("User \"…\" does not exist", "list_users"),
    (
        "The group does not exist",
        "list_stream_consumer_groups -p VHOST",
    ),
    ("Shovel with the given name", "shovel_status"),
    ("Link with the given ID", "federation_status"),
    ("This feature flag is not", "list_feature_flags"),
    ("is not a member of this cluster", "cluster_status"),
];

/// Whether a person reads the output.
pub(crate) fn is_for_person(tool: Tool, invocation: &Invocation, format: Format) -> bool {
    let is_quiet = invocation.has("quiet") || invocation.has("silent");
    tool == Tool::Leveret && !format.is_machine_readable() && !is_quiet
}

/// Whether a command acts in the virtual host that `--vhost` names.
pub(crate) fn takes_vhost(request: &Request) -> bool {
    let command = describe(&request.verb);
    let usage = command.verb.usage;
    usage.contains("--vhost <") || command.banner_template(request).contains("{vhost")
}

/// Warns of `--vhost` on a command that ignores it.
pub(crate) fn check_vhost(request: &Request, console: &mut Console<'_>) {
    let verb = &request.verb;
    if !request.flag("vhost") || takes_vhost(request) {
        return;
    }
    let reason = if describe(verb).verb.usage.contains("--vhost-pattern") {
        "acts on all virtual hosts unless you choose them with --vhost-pattern"
    } else {
        "applies to no single virtual host"
    };
    let _ = writeln!(
        console.err,
        "Warning: {verb} {reason}, and ignores --vhost."
    );
}

/// Improves a reply. Returns a line for standard error, which follows the output.
pub(crate) fn improve(reply: &mut Reply, request: &Request, target: &Target) -> Option<String> {
    let missing_vhost = || missing_vhost(request, target);
    match &mut reply.result {
        Answer::Error(failure) if failure.code != exit::TEMPORARY => {
            let better = with_advice(in_words(failure.clone(), request), request.vhost());
            let is_about_names =
                better.text != failure.text || failure.text.contains("no_such_vhost");
            *failure = match is_about_names.then(missing_vhost).flatten() {
                Some(text) => Failure::new(failure.code, text),
                None => better,
            };
            None
        }
        Answer::Ok(Output::Report { text, value }) if request.verb == "cluster_status" => {
            if !request.flag("verbose") {
                *text = crate::cluster_summary::text(value);
            }
            text.insert_str(0, &absent_nodes(value));
            None
        }
        Answer::Ok(Output::Rows { rows, .. }) if rows.is_empty() => missing_vhost(),
        Answer::Ok(_) if request.verb == "close_all_connections" => missing_vhost(),
        _ => None,
    }
    .map(|line| printable(&line).into_owned())
}

/// Replaces an Erlang term by a sentence, and names the list for a missing parameter.
fn in_words(failure: Failure, request: &Request) -> Failure {
    let text = failure.text.strip_prefix("Error:\n").unwrap_or_default();
    let sentence = match TERMS.iter().find(|(term, _)| text.starts_with(term)) {
        Some((_, sentence)) => match sentence.split_once("{0}") {
            // The names are inserted last, so that no name is read as a placeholder.
            Some((start, end)) => {
                let end = end.replace("{vhost}", request.vhost());
                let name = request.arg(0).or(request.option("user"));
                format!("{start}{}{end}", name.unwrap_or_default())
            }
            None => (*sentence).to_owned(),
        },
        None if text == "Parameter does not exist" => {
            let list = match request.verb.as_str() {
                "clear_policy" => "list_policies",
                "clear_operator_policy" => "list_operator_policies",
                "clear_global_parameter" => "list_global_parameters",
                "clear_vhost_limits" => "list_vhost_limits",
                _ => "list_parameters",
            };
            format!("{text}\n`leveret ctl {list}` lists those that exist.")
        }
        None => return failure,
    };
    Failure::new(failure.code, sentence)
}

/// Adds to an error about a missing object the command that lists the existing ones.
pub(crate) fn with_advice(mut failure: Failure, vhost: &str) -> Failure {
    let has_parts =
        |(parts, _): &&(&str, &str)| parts.split('…').all(|part| failure.text.contains(part));
    if let Some((_, list)) = LISTS.iter().find(has_parts) {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "/_.-".contains(c);
        let list = if !vhost.is_empty() && vhost.chars().all(is_plain) {
            list.replace("VHOST", vhost)
        } else {
            (*list).to_owned()
        };
        let text = failure.text.trim_end();
        failure.text = format!("{text}\n`leveret ctl {list}` lists those that exist.");
    }
    failure
}

/// Says so if the virtual host that the user has named does not exist.
fn missing_vhost(request: &Request, target: &Target) -> Option<String> {
    let vhost = request
        .option("vhost")
        .filter(|_| takes_vhost(request) && !request.flag("global"))?;
    let lookup = Request {
        v: VERSION,
        verb: "list_vhosts".to_owned(),
        ..Request::default()
    };
    let Answer::Ok(Output::Rows { rows, .. }) = send(target, &lookup, LOOKUP_TIMEOUT).ok()?.result
    else {
        return None;
    };
    let names = || rows.iter().filter_map(|row| row.first()?.as_str());
    names().all(|name| name != vhost).then(|| {
        let tip = tip(closest(vhost, names()));
        format!("Virtual host '{vhost}' does not exist. `leveret ctl list_vhosts` lists those that do.{tip}")
    })
}

/// The section with which `cluster_status` begins if a member is absent.
fn absent_nodes(status: &serde_json::Value) -> String {
    let mut lines = String::new();
    for (field, state) in [
        ("down_nodes", "is down"),
        ("unreachable_nodes", "is down or unreachable"),
    ] {
        let names = status[field].as_array().into_iter().flatten();
        for name in names.filter_map(serde_json::Value::as_str) {
            lines += &format!("Node {name} {state}\n");
        }
    }
    if lines.is_empty() {
        return lines;
    }
    format!("{lines}`leveret doctor` says what follows from that, and what to do.\n\n")
}
