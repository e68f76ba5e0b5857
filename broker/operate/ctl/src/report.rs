//! `report`: runs the status and list commands in turn, for attaching to a bug report.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::banner::banner;
use crate::columns::columns;
use crate::console::{Console, print};
use crate::format::{Format, Style, render};
use crate::protocol::{Answer, Failure, Output, Reply, Request, VERSION};
use crate::reply::no_reply_error;
use crate::transport::{Target, send};

/// Timeout of each command.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Commands run once.
const NODE_COMMANDS: &[&str] = &[
    "status",
    "cluster_status",
    "environment",
    "log_location",
    "alarms",
    "memory_breakdown",
    "list_connections",
    "list_channels",
    "list_users",
    "list_vhosts",
    "list_global_parameters",
];

/// Commands run for each virtual host.
const VHOST_COMMANDS: &[&str] = &[
    "list_queues",
    "list_exchanges",
    "list_bindings",
    "list_consumers",
    "list_permissions",
    "list_topic_permissions",
    "list_policies",
    "list_operator_policies",
    "list_parameters",
    "list_vhost_limits",
];

/// Prints the report. If a command fails, its error is printed and the report continues.
///
/// # Errors
/// Fails if the node does not answer.
pub fn run(target: &Target, request: &Request, console: &mut Console<'_>) -> Result<(), Failure> {
    let send_command = |verb: &str, vhost: Option<&str>| {
        let mut options = BTreeMap::new();
        if let Some(node) = request.option("node") {
            options.insert("node".to_owned(), node.to_owned());
        }
        if let Some(vhost) = vhost {
            options.insert("vhost".to_owned(), vhost.to_owned());
        }
        options.insert("without-passwords".to_owned(), "true".to_owned());
        let all = columns(verb).map_or(&[][..], |(all, _)| all);
        let request = Request {
            v: VERSION,
            verb: verb.to_owned(),
            args: all.iter().map(|column| (*column).to_owned()).collect(),
            options,
        };
        let reply =
            send(target, &request, TIMEOUT).map_err(|none| no_reply_error(&request, none))?;
        Ok::<(Request, Reply), Failure>((request, reply))
    };
    let (_, first) = send_command("ping", None)?;
    print(
        console,
        &format!("Reporting server status of node {} ...\n\n", first.node),
    )?;
    for verb in NODE_COMMANDS {
        let (request, reply) = send_command(verb, None)?;
        show(&request, reply, console)?;
    }
    let (_, vhosts) = send_command("list_vhosts", None)?;
    for vhost in names(vhosts) {
        for verb in VHOST_COMMANDS {
            let (request, reply) = send_command(verb, Some(&vhost))?;
            show(&request, reply, console)?;
        }
    }
    Ok(())
}

/// The first column of a list.
fn names(reply: Reply) -> Vec<String> {
    let Answer::Ok(Output::Rows { rows, .. }) = reply.result else {
        return Vec::new();
    };
    let name = |row: &Vec<serde_json::Value>| row.first()?.as_str().map(str::to_owned);
    rows.iter().filter_map(name).collect()
}

fn show(request: &Request, reply: Reply, console: &mut Console<'_>) -> Result<(), Failure> {
    let banner = banner(request, &reply.node).unwrap_or_default();
    let style = Style {
        format: Format::Table,
        headers: true,
        line_when_empty: false,
        node: &reply.node,
    };
    let text = match &reply.result {
        Answer::Ok(output) => render(output, style),
        Answer::Error(failure) => format!("{}\n", failure.text),
    };
    print(console, &format!("{banner}\n{text}\n"))
}
