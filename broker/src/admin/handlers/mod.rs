//! Command handlers. Each runs on a blocking thread and returns its output and the journal position
//! that must be durable before the reply.
//!
//! Error texts and exit codes are those of rabbitmqctl 3.10.8, oddities included, because tools
//! match on them.

mod accounts;
mod activity;
mod backends;
mod bindings;
mod calls;
mod check_mirrors;
mod checks;
mod cluster;
pub(crate) mod cluster_wide;
pub(super) mod connections;
mod damage;
mod definitions;
mod diagnostics;
mod dist_port;
mod doctor;
mod environment;
mod events;
mod federation;
mod leaders;
mod listing;
mod message_keys;
pub(super) mod messages;
mod moves;
pub(crate) mod node;
pub(crate) mod node_details;
mod operations;
mod parameters;
mod passwords;
mod peek;
mod permissions;
mod plan_text;
mod plans;
pub(super) mod plugins;
mod policies;
mod queues;
mod reload;
mod replicas;
mod serving;
mod shovels;
mod stream_clients;
mod stream_import;
mod streams;
mod tls;
mod top;
mod tracing;
pub(super) mod upgrade;
mod users;
pub(super) mod version_10;
mod vhosts;

use std::io::{self, Write};
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::Location;
use leveret_ctl::offline::arg;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::OperationError;
use leveret_node::Node;
use leveret_node::admin::AdminError;
use leveret_node::panic_scope::read_only;
use leveret_topology::{Refusal, Topology, json_input};
use serde_json::{Map, Value};

/// The result of a successful command.
pub struct Handled {
    /// The output for the client.
    pub output: Output,
    /// The journal record that must be durable before the reply is sent.
    pub durable: Option<Location>,
    /// Whether the node stops after the reply.
    pub stop: bool,
    /// Writes the JSON of a long output, which then replaces `output`.
    pub stream: Option<Stream>,
}

/// A function that writes the JSON of an [`Output`].
type WriteOutput = Box<dyn FnOnce(&Node, &mut dyn Write) -> io::Result<()> + Send>;
/// A function that renders the next row of a table.
pub(super) type NextRow = Box<dyn FnMut(&Node) -> Option<Vec<Value>> + Send>;

/// A long output. Its functions block.
pub enum Stream {
    /// Any output.
    Written(WriteOutput),
    /// A table with these columns.
    Rows(Vec<String>, NextRow),
}

impl Stream {
    /// Writes the JSON of the output.
    pub(super) fn write(self, node: &Node, out: &mut dyn Write) -> io::Result<()> {
        match self {
            Stream::Written(write) => write(node, out),
            Stream::Rows(columns, mut next) => leveret_ctl::long_output::write_rows(
                out,
                &columns,
                std::iter::from_fn(|| next(node)),
            ),
        }
    }
}

impl Handled {
    /// The result of a command after which the process exits or restarts.
    fn stopping() -> Handled {
        Handled {
            stop: true,
            ..Output::Done.into()
        }
    }

    pub(super) fn streamed(
        write: impl FnOnce(&Node, &mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> Handled {
        Handled {
            stream: Some(Stream::Written(Box::new(write))),
            ..Output::Done.into()
        }
    }

    /// Writes the JSON of the output, without building a streamed one in memory.
    pub(super) fn write(self, node: &Node, out: &mut dyn Write) -> io::Result<()> {
        match self.stream {
            Some(stream) => read_only(|| stream.write(node, out)),
            None => Ok(serde_json::to_writer(out, &self.output)?),
        }
    }

    /// Builds a streamed output in memory, for a transport that sends replies whole.
    pub fn collected(mut self, node: &Node) -> Result {
        if let Some(stream) = self.stream.take() {
            let mut json = Vec::new();
            let output = stream
                .write(node, &mut json)
                .and_then(|()| Ok(serde_json::from_slice(&json)?));
            self.output = output.map_err(|e| Failure::new(exit::SOFTWARE, e.to_string()))?;
        }
        Ok(self)
    }
}

impl From<Output> for Handled {
    fn from(output: Output) -> Self {
        Handled {
            output,
            durable: None,
            stop: false,
            stream: None,
        }
    }
}

type Result<T = Handled> = std::result::Result<T, Failure>;

/// The time within which the node must answer to beat the client's `--timeout`, or `None` if that
/// switch is absent.
fn reply_timeout(request: &Request) -> Option<Duration> {
    /// Seconds reserved for the reply to reach the client.
    const REPLY_MARGIN_S: u64 = 2;
    let seconds = request.option("timeout")?.parse().ok();
    // The client treats 0 as absent.
    let seconds = seconds.filter(|seconds: &u64| *seconds > 0)?;
    Some(Duration::from_secs(
        seconds.saturating_sub(REPLY_MARGIN_S).max(1),
    ))
}

/// Runs a command on this node only.
pub(super) fn handle_local(node: &Node, request: &Request) -> Result {
    let name = &request.verb;
    let unknown = || Failure::plain(exit::USAGE, format!("\nCommand '{name}' not found. \n"));
    bindings::handler(name).ok_or_else(unknown)?(node, request)
}

/// Converts the result of a procedure that has no output.
fn done(result: std::result::Result<(), AdminError>) -> Result {
    result.map(|()| Output::Done.into()).map_err(failure)
}

/// Chooses rabbitmqctl's exit code for an error.
pub(super) fn failure(error: AdminError) -> Failure {
    let code = match error {
        AdminError::Refused(refusal) => return refused(refusal),
        AdminError::NotStopped => return Failure::plain(exit::USAGE, format!("Error: {error}")),
        AdminError::QueueKept(_) => exit::USAGE,
        AdminError::NoLeader | AdminError::NotYetDurable => exit::TEMPORARY,
        AdminError::DeleteFailed | AdminError::DiskFailed => exit::SOFTWARE,
        _ => exit::UNAVAILABLE,
    };
    Failure::new(code, error.to_string())
}

/// Converts a metadata refusal to rabbitmqctl's usual error form.
fn refused(refusal: Refusal) -> Failure {
    let code = match refusal.reply_code {
        ReplyCode::InternalError => exit::SOFTWARE,
        _ => exit::UNAVAILABLE,
    };
    Failure::new(code, json_input::excerpt(&refusal.text))
}

/// Looks up a virtual host. The error has the wording of most list and policy commands.
fn expect_vhost<'a>(topology: &'a Topology, name: &str) -> Result<&'a leveret_topology::VHost> {
    let missing = || operations::worded(OperationError::NoVhost(name.into()));
    topology.vhost(name).ok_or_else(missing)
}

/// Parses a JSON argument.
fn json(text: &str) -> Result<Value> {
    json_input::parse(text.as_bytes()).map_err(|_| {
        let text = "JSON decoding error. Reason: badarg";
        Failure::new(exit::UNAVAILABLE, text)
    })
}

/// Parses a JSON object argument. `otherwise` is the error text for any other JSON value.
fn json_object(text: &str, otherwise: &str) -> Result<Map<String, Value>> {
    match json(text)? {
        Value::Object(fields) => Ok(fields),
        _ => Err(Failure::new(
            exit::UNAVAILABLE,
            format!("Validation failed\n\n{otherwise}\n"),
        )),
    }
}

/// A table with fixed columns.
fn rows(columns: &[&str], rows: Vec<Vec<Value>>) -> Result {
    let columns = columns.iter().map(|c| (*c).to_owned()).collect();
    Ok(Output::Rows { columns, rows }.into())
}
