//! The status that a shovel reports.

use serde::{Deserialize, Serialize};

/// A shovel's current state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Connecting.
    Starting,
    /// Moving messages.
    Running,
    /// Failed, and waiting to retry unless retries are disabled.
    Terminated,
}

impl State {
    /// RabbitMQ's name for the state.
    pub fn as_str(self) -> &'static str {
        match self {
            State::Starting => "starting",
            State::Running => "running",
            State::Terminated => "terminated",
        }
    }
}

/// A shovel's status. No field contains a password.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Status {
    /// The virtual host that its parameter is in.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// The node that it runs on.
    pub node: String,
    /// The current state.
    pub state: State,
    /// The destination has blocked the connection.
    pub blocked: bool,
    /// The reason for the `Terminated` state.
    pub reason: String,
    /// The source URI, while running.
    pub src_uri: String,
    /// The destination URI, while running.
    pub dest_uri: String,
    /// The source, the destination and further figures, with RabbitMQ's field names.
    pub ends: Vec<(String, String)>,
    /// Messages that it has moved since it was started on this node.
    pub moved: u64,
    /// When the state changed last, milliseconds since 1970.
    pub changed_ms: u64,
}

impl Status {
    /// The status of a new shovel.
    pub fn new(vhost: &str, name: &str, node: &str, now_ms: u64) -> Status {
        Status {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            node: node.to_owned(),
            state: State::Starting,
            blocked: false,
            reason: String::new(),
            src_uri: String::new(),
            dest_uri: String::new(),
            ends: Vec::new(),
            moved: 0,
            changed_ms: now_ms,
        }
    }

    /// The entry `name` of [`Status::ends`], which is added if it is missing.
    pub(super) fn figure(&mut self, name: &str) -> &mut String {
        let known = self.ends.iter().position(|it| it.0 == name);
        let at = known.unwrap_or(self.ends.len());
        if known.is_none() {
            self.ends.push((name.to_owned(), String::new()));
        }
        &mut self.ends[at].1
    }
}
