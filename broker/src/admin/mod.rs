//! The node's side of the CLI: the control socket and the handlers of its commands.
//!
//! A command arrives over the control socket, over the HTTP API, or from another node.
//! [`leveret_ctl::commands`] describes it, and `handlers/bindings.rs` names its handler.

mod audit;
mod dispatch;
mod forward;
mod handlers;
mod long_lists;
pub(crate) mod peers;
pub(crate) mod plans;
mod readiness;
mod remote;
mod socket;

pub(crate) use handlers::node_details;
pub(crate) use handlers::upgrade::fixed_flags;
pub(crate) use peers::register;
pub(crate) use remote::stream_remote;
pub(crate) use remote::{answer_message_tool, answer_remote, is_of_vhost, only_shows};
pub(crate) use socket::bind_private_socket;
pub use socket::{Control, CtlServer};
