//! Requests for the traces of a node. They are serialized between nodes, so variant and field names
//! are part of the cluster protocol.

use serde::{Deserialize, Serialize};

/// A request for the traces of one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TraceRequest {
    /// Lists the running traces, optionally of one virtual host.
    List(Option<String>),
    /// Starts a trace.
    Start(TraceSpec),
    /// Stops the trace with this virtual host and name. The reply says whether it existed.
    Stop(String, String),
    /// Lists the trace files.
    Files,
    /// Reads a piece of a file from this offset, in base64. The reply is `null` if the file does
    /// not exist; a short piece marks its end.
    Read(String, u64),
    /// Deletes a file. The reply says whether it existed.
    Delete(String),
}

/// The definition of a trace.
#[derive(Clone, Serialize, Deserialize)]
pub struct TraceSpec {
    /// The virtual host.
    pub vhost: String,
    /// The name of the trace and of its file.
    pub name: String,
    /// The format of the records.
    pub format: Format,
    /// `publish.EXCHANGE` or `deliver.QUEUE`, with the wildcards of topic exchanges.
    pub pattern: String,
    /// Limit on the body bytes written per message; `None` writes the whole body.
    pub payload_bytes_max: Option<usize>,
    /// The user name and password that the trace consumes with; `None` means the broker itself.
    pub login: Option<(String, String)>,
}

impl std::fmt::Debug for TraceSpec {
    /// Omits the password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TraceSpec({} {})", self.vhost, self.name)
    }
}

/// The format of a trace file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Format {
    /// One line of JSON per message, with the body in base64.
    Json,
    /// Readable text, with the body unchanged.
    Text,
}

impl Format {
    /// Parses RabbitMQ's name for a format.
    pub fn from_name(name: &str) -> Option<Format> {
        [Format::Json, Format::Text]
            .into_iter()
            .find(|format| format.as_str() == name)
    }

    /// RabbitMQ's name for the format.
    pub const fn as_str(self) -> &'static str {
        match self {
            Format::Json => "json",
            Format::Text => "text",
        }
    }
}
