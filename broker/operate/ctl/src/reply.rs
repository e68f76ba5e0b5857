//! Turns a node's reply, or the lack of one, into the command's output or error.

use std::io::ErrorKind::{ConnectionRefused, NotFound};

use serde_json::json;

use crate::args::Invocation;
use crate::banner::banner;
use crate::commands::{Property, describe};
use crate::console::{Console, print};
use crate::enabled_plugins::change_offline;
use crate::files::{warn_of_omitted_passwords, write_definitions};
use crate::format::{Format, Style, render};
use crate::offline::check_plugins_exist;
use crate::plugin_listing::list_offline;
use crate::protocol::{Answer, Failure, Output, Reply, Request, exit};
use crate::transport::{NoReply, SOCKET_VARIABLE, has_explicit_target};

/// Prints the banner and the result in the chosen format, or returns the failure to report.
pub(crate) fn show(
    request: &Request,
    reply: Result<Reply, NoReply>,
    invocation: &Invocation,
    format: Format,
    console: &mut Console<'_>,
) -> Result<(), Failure> {
    let reply = match reply {
        Ok(reply) => reply,
        // The files of this host are not those of a remote node.
        Err(NoReply::Unreachable(address, error)) if address.contains("://") => {
            return Err(no_reply_error(
                request,
                NoReply::Unreachable(address, error),
            ));
        }
        // Like `rabbitmq-plugins`, these commands work without a running node.
        Err(NoReply::Unreachable(..)) if matches!(&*request.verb, "enable" | "set") => {
            check_plugins_exist(request)?;
            return print(console, &change_offline(request, invocation)?);
        }
        Err(NoReply::Unreachable(..)) if request.verb == "disable" && request.flag("offline") => {
            return print(console, &change_offline(request, invocation)?);
        }
        Err(NoReply::Unreachable(..))
            if request.verb == "list" && !has_explicit_target(invocation) =>
        {
            list_offline(request)?
        }
        Err(NoReply::Unreachable(address, error))
            if request.flag("idempotent")
                && matches!(error.kind(), NotFound | ConnectionRefused) =>
        {
            return print(
                console,
                &format!("The node at '{address}' is no longer running\n"),
            );
        }
        Err(no_reply) => return Err(no_reply_error(request, no_reply)),
    };
    let command = describe(&request.verb);
    let quiet = invocation.has("quiet") || invocation.has("silent") || format.is_machine_readable();
    if let Some(banner) = banner(request, &reply.node).filter(|_| !quiet) {
        print(console, &format!("{banner}\n"))?;
    }
    let mut output = match reply.result {
        Answer::Error(failure) => {
            return Err(format_failure(request, failure, format, &reply.node));
        }
        Answer::Ok(output) => output,
    };
    if invocation.has("silent") && format == Format::Table && command.is(Property::SilentOnSuccess)
    {
        return Ok(());
    }
    match request.verb.as_str() {
        "export_definitions" if request.arg(0) != Some("-") => {
            write_definitions(request, &output)?;
            if !quiet {
                warn_of_omitted_passwords(&output, console);
            }
            output = Output::Done;
        }
        "add_user" if !quiet && output == Output::Done => {
            let text = "Done. Don't forget to grant the user permissions to some virtual hosts! See 'help set_permissions' to learn more.";
            output = Output::Message(text.to_owned());
        }
        _ => {}
    }
    let style = Style {
        format,
        headers: !(invocation.has("silent")
            || invocation.has("no-table-headers")
            || command.is(Property::NoHeaders)),
        line_when_empty: !command.is(Property::NoBlankLine),
        node: &reply.node,
    };
    print(console, &render(&output, style))
}

/// Rewrites a failure for display: wait timeouts get RabbitMQ's wording, and `--formatter json`
/// gets an object.
fn format_failure(request: &Request, failure: Failure, format: Format, node: &str) -> Failure {
    if failure.code == exit::TEMPORARY {
        let reason = failure.text.trim_start_matches("Error:\n");
        match request.verb.as_str() {
            "await_online_nodes" => {
                let text = format!(
                    "Error: timed out while waiting. Not enough nodes joined {node}'s cluster: {reason}"
                );
                return Failure::new(exit::SOFTWARE, text);
            }
            "await_online_quorum_plus_one"
            | "await_online_synchronized_mirror"
            | "prepare_stop" => {
                let text = format!("timed out; the node cannot be stopped safely: {reason}");
                return Failure::new(exit::UNAVAILABLE, text);
            }
            _ => {}
        }
    }
    if format != Format::Json {
        return failure;
    }
    match failure.value {
        Some(value) => Failure::plain(failure.code, value.to_string()),
        None if describe(&request.verb).is(Property::JsonErrors)
            && failure.code != exit::TEMPORARY =>
        {
            let message = failure.text.trim_start_matches("Error:\n");
            let value = json!({"result": "error", "node": node, "message": message});
            Failure::plain(exit::UNAVAILABLE, value.to_string())
        }
        None => failure,
    }
}

/// The error for a request that got no reply.
pub(crate) fn no_reply_error(request: &Request, no_reply: NoReply) -> Failure {
    match no_reply {
        NoReply::Refused(failure) => failure,
        NoReply::Unreachable(address, error) if address.starts_with("http") => {
            let text = format!(
                "Error: unable to perform an operation on the node at '{address}'. Please see diagnostics \
                 information and suggestions below.\n\n\
                 Most common reasons for this are:\n\n \
                 * Target node is not running, or cannot be reached from here\n \
                 * It serves its HTTP API at another address, or on loopback only: see management.tcp.ip\n \
                 * Its certificate is not trusted: see --cacert\n\n\
                 DIAGNOSTICS\n===========\n\n{address}: {error}"
            );
            Failure::plain(exit::UNAVAILABLE, text)
        }
        NoReply::Unreachable(path, error) => {
            let text = format!(
                "Error: unable to perform an operation on the node at '{path}'. Please see \
                 diagnostics information and suggestions below.\n\n\
                 Most common reasons for this are:\n\n \
                 * Target node is not running\n \
                 * It has another data directory: see --data-dir, --socket and the environment \
                 variable {SOCKET_VARIABLE}\n \
                 * It runs as another user: only the node's own user and root may use its \
                 socket\n\n\
                 DIAGNOSTICS\n===========\n\n{path}: {error}"
            );
            Failure::plain(exit::UNAVAILABLE, text)
        }
        NoReply::Timeout => {
            let text = format!("operation {} on the node timed out", request.verb);
            Failure::plain(exit::TEMPORARY, format!("Error: {text}"))
        }
        NoReply::Malformed(why) => Failure::new(exit::SOFTWARE, format!("no reply: {why}")),
    }
}
