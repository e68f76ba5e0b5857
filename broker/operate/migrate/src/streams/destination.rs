//! The requests that fill a stream of the destination. `admin/handlers/stream_import.rs` of the
//! binary's crate answers them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::http::Http;
use crate::queues::Queue;

/// The exit code for a command that the node does not know.
const UNKNOWN_COMMAND: u64 = 64;

/// The point at which a copy continues.
#[derive(Deserialize)]
pub struct Position {
    /// The offset behind the last copied message.
    pub next: u64,
    /// The reason why the stream takes no further copies, if any.
    pub obstacle: Option<String>,
}

pub struct Destination<'a> {
    pub http: &'a Http,
    pub stream: &'a Queue,
}

impl Destination<'_> {
    pub async fn position(&self) -> Result<Position, String> {
        self.run("import_stream_position", String::new()).await
    }

    /// Stores a piece. If publishers are blocked, it stores nothing and returns the reason.
    pub async fn write(&self, piece: &[u8]) -> Result<Option<String>, String> {
        self.run("import_stream_write", STANDARD.encode(piece))
            .await
    }

    /// Stores the source's offsets and sequences, and returns remarks for the operator.
    pub async fn finish(&self, tracking: &Value) -> Result<Vec<String>, String> {
        self.run("import_stream", tracking.to_string()).await
    }

    /// Repeats [`Self::finish`] without a further entry in the audit trail.
    pub async fn update(&self, tracking: &Value) -> Result<Vec<String>, String> {
        self.run("import_stream_update", tracking.to_string()).await
    }

    async fn run<T: DeserializeOwned>(&self, verb: &str, data: String) -> Result<T, String> {
        let Queue { vhost, name, .. } = self.stream;
        let request = json!({"v": 1, "verb": verb, "args": [name], "options": {"vhost": vhost, "data": data}});
        let result = self.http.ask("/ctl", &request).await.and_then(|reply| {
            let error = &reply["error"];
            match (reply.pointer("/ok/report/value"), error["text"].as_str()) {
                (Some(value), _) => T::deserialize(value).map_err(|why| why.to_string()),
                (None, Some(text)) if error["code"] != UNKNOWN_COMMAND => {
                    Err(text.trim_start_matches("Error:\n").to_owned())
                }
                _ => Err("only Leveret 0.5.0 or later takes streams".to_owned()),
            }
        });
        result.map_err(|why| format!("destination: {why}"))
    }
}
