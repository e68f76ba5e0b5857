//! The node's side of backup and restore.

mod batch;
mod leases;
mod source;
mod target;

use std::time::Duration;

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;

use self::leases::Leases;
use self::source::Source;
use crate::protocol::{Done, Step};

/// The longest lease that a client can ask for, in seconds.
const LEASE_MAX_S: u64 = 3600;

/// Answers a request whose verb is one of [`crate::VERBS`]. Blocks. The caller must have checked
/// that the sender is an administrator.
///
/// # Errors
/// Returns the client's error message and exit code.
pub fn handle(node: &Node, request: &Request) -> Result<Output, Failure> {
    let (step, data) = Step::decode(request)?;
    let sources: &Leases<Source> = node.extension();
    let done = match step {
        Step::Open { vhost, lease_s } => {
            let lease = Duration::from_secs(lease_s.clamp(1, LEASE_MAX_S));
            let source = Source::open(node, vhost)?;
            Done {
                token: Some(sources.insert(node.new_name("backup-"), source, lease)?),
                ..Done::default()
            }
        }
        Step::Read { token } => sources.with(&token, |source| source.read(node))??,
        Step::Renew { token } => sources.with(&token, |_| Done::default())?,
        Step::Close { token } => {
            sources.remove(&token);
            Done::default()
        }
        Step::Restore(id, step) => target::run(node, &id, step, data)?,
    };
    done.encode()
}

/// A failure that needs the operator.
fn refused(text: impl AsRef<str>) -> Failure {
    Failure::new(exit::UNAVAILABLE, text)
}

/// A failure that a retry may resolve.
fn temporary(text: impl AsRef<str>) -> Failure {
    Failure::new(exit::TEMPORARY, text)
}
