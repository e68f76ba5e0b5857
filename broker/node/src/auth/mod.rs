//! The identity on whose behalf a connection acts.

use leveret_topology::Name;

/// Who is at the other end, once the handshake is over.
#[derive(Debug, Clone)]
pub struct Principal {
    /// The user.
    pub user: Name,
    /// The virtual host.
    pub vhost: Name,
    /// The user may publish under another name.
    pub impersonator: bool,
    /// The client understands basic.cancel from the server.
    pub cancel_notify: bool,
    /// The client understands connection.blocked.
    pub blocked_notify: bool,
    /// No alarm keeps it from publishing.
    pub ignores_alarms: bool,
    /// For the topic permissions' `{client_id}`.
    pub client_id: Option<String>,
}
