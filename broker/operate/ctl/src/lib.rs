//! `leveret ctl`, the operator's command line.
//!
//! Commands, flags, output and exit codes are those of rabbitmqctl 3.10, so existing scripts work.
//! The client checks the command line against the command table and sends one line of JSON to the
//! Unix socket `ctl.sock` in the data directory. The node replies with one line. Access to the
//! socket grants every command: the socket belongs to the node's user, has mode 0600, and the node
//! also checks the peer's uid.
//!
//! Invariants: a change is acknowledged only when it is durable. A request is at most
//! `REQUEST_BYTES_MAX` long. Only the command name is logged, because arguments may be passwords.
//!
//! Invoked under the name of a RabbitMQ tool, the binary acts as that tool. The local node forwards
//! a command that names another node (`-n`). A node on another host is reached through its HTTP API
//! with a user and password, or through the inter-node port with the cookie.
//!
//! [`messages`] has `leveret declare`, `publish` and `consume`, which use AMQP instead.
//!
//! Not implemented, by design: `eval`, Erlang distribution and configuration encryption (`encode`,
//! `decode`).

#![forbid(unsafe_code)]

mod args;
mod banner;
pub mod client;
mod cluster_summary;
pub mod columns;
pub mod commands;
pub mod completion;
mod console;
mod doctor;
mod dry_run;
pub mod enabled_plugins;
pub mod environment;
mod eval;
mod explain;
mod files;
pub mod fixed_columns;
pub mod format;
mod interrupts;
pub mod liveness;
mod log_stream;
pub mod long_output;
pub mod message_tools;
pub mod messages;
pub mod offline;
pub mod options;
pub mod parts;
pub mod plugin_listing;
pub mod progress;
pub mod protocol;
pub mod remote;
mod reply;
mod report;
mod stream_options;
pub mod suggest;
pub mod table_cell;
pub mod thresholds;
mod timeouts;
mod tools;
pub mod top;
mod trace;
mod transport;
mod usage;
mod validate;
pub mod verbs;
mod wait;
mod watch;

pub use offline::salt;
pub use stream_options::SuperStreamOptions;
pub use suggest::arguments::Declared;
pub use tools::Tool;
pub use transport::broker_url::BrokerUrl;
pub use transport::{DATA_VARIABLE, local_cluster, short_socket_path};

/// Whether `leveret NAME` runs the command `leveret ctl NAME`. The names of the plugin commands are
/// too general for that.
pub fn is_top_level_verb(name: &str) -> bool {
    crate::verbs::find(name).is_some()
        && crate::commands::describe(name).tools != [crate::Tool::Plugins]
}
