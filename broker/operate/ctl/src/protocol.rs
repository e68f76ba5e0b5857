//! The control protocol: the client sends one line of JSON, and the node replies with one line and
//! closes the connection.

use std::collections::BTreeMap;

use leveret_topology::json_input;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The version of the protocol.
pub const VERSION: u32 = 1;

/// Maximum request length in bytes, including the newline. A request may carry a whole definitions
/// file.
pub const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Maximum length of a command's name, which errors and the audit trail repeat.
const VERB_BYTES_MAX: usize = 4096;

/// Maximum reply length in bytes that the client reads.
pub(crate) const REPLY_BYTES_MAX: usize = 1 << 30;

/// Exit codes of rabbitmqctl (sysexits.h).
pub mod exit {
    /// Success.
    pub const OK: u8 = 0;
    /// A dry run has found an obstacle.
    pub const OBSTACLE: u8 = 1;
    /// The command line is invalid.
    pub const USAGE: u8 = 64;
    /// An argument or input file is invalid.
    pub const DATA_ERROR: u8 = 65;
    /// No such user.
    pub const NO_USER: u8 = 67;
    /// The node is unreachable or refused the command.
    pub const UNAVAILABLE: u8 = 69;
    /// The command failed for another reason.
    pub const SOFTWARE: u8 = 70;
    /// A file cannot be written.
    pub const CANNOT_CREATE: u8 = 73;
    /// A timeout, or a failure that a retry may resolve.
    pub const TEMPORARY: u8 = 75;
}

/// A command sent to a node.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// The protocol version, [`VERSION`].
    pub v: u32,
    /// The command name.
    pub verb: String,
    /// The positional arguments.
    #[serde(default)]
    pub args: Vec<String>,
    /// The switches by long name. A flag has the value `true`.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
}

impl std::fmt::Debug for Request {
    /// Omits the arguments, which may include a password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Request({})", self.verb)
    }
}

impl Request {
    /// Parses a request from outside, in bounded memory. There is no error text, because it could
    /// quote a password.
    pub fn parse(json: &[u8]) -> Option<Request> {
        let request: Request = json_input::parse_as(json).ok()?;
        (request.verb.len() <= VERB_BYTES_MAX).then_some(request)
    }

    /// The argument at position `at`.
    pub fn arg(&self, at: usize) -> Option<&str> {
        self.args.get(at).map(String::as_str)
    }

    /// The value of a switch.
    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    /// Whether a switch is present.
    pub fn flag(&self, name: &str) -> bool {
        self.options.contains_key(name)
    }

    /// The value of `--vhost`, or `/` by default.
    pub fn vhost(&self) -> &str {
        self.option("vhost").unwrap_or("/")
    }
}

/// A node's reply to a [`Request`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Reply {
    /// The protocol version, [`VERSION`].
    pub v: u32,
    /// The name of the node that ran the command.
    pub node: String,
    /// The command's outcome.
    #[serde(flatten)]
    pub result: Answer,
}

/// The outcome of a command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    /// The command succeeded with this output.
    Ok(Output),
    /// The command failed.
    Error(Failure),
}

/// The output of a successful command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Output {
    /// No output.
    Done,
    /// A message for the operator.
    Message(String),
    /// A single value. The JSON formatter wraps it in an object with the node's name.
    Value(String),
    /// A report in both text and JSON form.
    Report {
        /// The human-readable form.
        text: String,
        /// The JSON form.
        value: Value,
    },
    /// A table. Cells are scalars, lists of strings, or [`cell`]s.
    Rows {
        /// The names of the columns.
        columns: Vec<String>,
        /// The rows, each as wide as `columns`.
        rows: Vec<Vec<Value>>,
    },
}

/// A cell that looks different in a table (`text`) and in JSON (`value`).
pub fn cell(text: impl Into<String>, value: Value) -> Value {
    serde_json::json!({"text": text.into(), "value": value})
}

/// A failed command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The exit code.
    pub code: u8,
    /// The message for standard error.
    pub text: String,
    /// Printed instead of `text` under `--formatter json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
}

impl Failure {
    /// A failure whose text follows rabbitmqctl's `Error:` line.
    pub fn new(code: u8, text: impl AsRef<str>) -> Failure {
        Failure {
            code,
            text: format!("Error:\n{}", text.as_ref()),
            value: None,
        }
    }

    /// A failure with exactly this text.
    pub fn plain(code: u8, text: impl Into<String>) -> Failure {
        Failure {
            code,
            text: text.into(),
            value: None,
        }
    }

    /// Adds the JSON form of the failure.
    pub fn with_value(self, value: Value) -> Failure {
        let value = Some(value);
        Failure { value, ..self }
    }

    /// The failure of `authenticate_user`, for [`FailureCause::InvalidLogin`].
    pub fn invalid_login(user: &str, why: &str) -> Failure {
        Failure::new(
            exit::DATA_ERROR,
            format!("{INVALID_LOGIN} \"{user}\"\n{why}"),
        )
    }

    /// The failure of a backup, for [`FailureCause::UnreadableMessage`].
    pub fn unreadable_message(why: &str) -> Failure {
        Failure::new(exit::UNAVAILABLE, format!("{UNREADABLE_MESSAGE}: {why}"))
    }

    /// Parses the name of the command, if the node does not know it.
    pub(crate) fn unknown_command(&self) -> Option<&str> {
        let rest = self.text.trim().strip_prefix("Command '")?;
        rest.strip_suffix("' not found.")
    }

    /// Parses the cause. A node of any release sends only an exit code and a text.
    pub fn cause(&self) -> Option<FailureCause> {
        let text = &self.text;
        if text.contains("\nline ") && text.contains(PARTIAL_IMPORT) {
            Some(FailureCause::PartialImport)
        } else if self.code == exit::DATA_ERROR && text.contains(INVALID_LOGIN) {
            Some(FailureCause::InvalidLogin)
        } else if text.contains(UNREADABLE_MESSAGE) {
            Some(FailureCause::UnreadableMessage)
        } else {
            None
        }
    }
}

const INVALID_LOGIN: &str = "Error: failed to authenticate user";
const UNREADABLE_MESSAGE: &str = "cannot read a message from the disk";
/// The end of a text that `tools/messages/import.rs` in the node writes.
const PARTIAL_IMPORT: &str = " later ones are imported";

/// A cause that a tool decides by, and that the exit code does not show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// The node has checked a password and refused it.
    InvalidLogin,
    /// A backup has met damaged data, which the node then repairs or sets aside.
    UnreadableMessage,
    /// An import has stored every line before the one that the text names.
    PartialImport,
}

/// The socket's name in the data directory.
pub const SOCKET_NAME: &str = "ctl.sock";

/// JSON key in a failed `wait` reply. Its value says why the node waits for other initial members.
pub const FOUNDERS_MISSING: &str = "founders_missing";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_debug_omits_arguments() {
        let request = Request {
            verb: "add_user".into(),
            args: vec!["ann".into(), "secret".into()],
            ..Request::default()
        };
        assert_eq!(format!("{request:?}"), "Request(add_user)");
    }

    #[test]
    fn replies_are_one_line() {
        let reply = Reply {
            v: VERSION,
            node: "leveret@h".into(),
            result: Answer::Error(Failure::new(exit::NO_USER, "two\nlines")),
        };
        let line = serde_json::to_string(&reply).unwrap();
        assert!(!line.contains('\n'), "{line}");
        assert_eq!(serde_json::from_str::<Reply>(&line).unwrap(), reply);
    }

    #[test]
    fn object_name_cannot_pose_as_an_unknown_command() {
        let unknown = Failure::plain(exit::USAGE, "\nCommand 'dry_run' not found. \n");
        assert_eq!(unknown.unknown_command(), Some("dry_run"));
        let other = "Virtual host 'Command 'dry_run' not found.' does not exist";
        assert_eq!(
            Failure::plain(exit::DATA_ERROR, other).unknown_command(),
            None
        );
    }

    #[test]
    fn only_an_import_that_stored_the_earlier_lines_is_partial() {
        let cause = |text| Failure::new(exit::DATA_ERROR, text).cause();
        let stopped = "line 3: the queue is full. The earlier lines and 0 later ones are imported";
        assert_eq!(cause(stopped), Some(FailureCause::PartialImport));
        assert_eq!(cause("line 3: the line is longer than 60 MiB"), None);
    }
}
