//! The node's side of backup and restore.

mod batch;
mod holders;
mod leases;
mod merge;
mod neighbours;
mod notes;
mod one_queue;
mod part;
mod queue_rules;
mod source;
mod target;

use std::time::Duration;

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;

use self::leases::Leases;
use self::part::Part;
pub(crate) use self::queue_rules::exceeds_limit;
use self::source::Source;
use crate::protocol::{Done, PartStep, QueueStep, RestoreStep, Step};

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
    let parts: &Leases<Part> = node.extension();
    let done = match step {
        Step::Open {
            vhost,
            lease_s,
            format,
        } => {
            let lease = Duration::from_secs(lease_s.clamp(1, LEASE_MAX_S));
            note_step("started", vhost.as_deref());
            let source = Source::open(node, vhost, lease, format)?;
            Done {
                token: Some(sources.insert(node.new_name("backup-"), source, lease)?),
                ..Done::default()
            }
        }
        Step::Read { token } => sources.with(&token, |source| source.read(node))??,
        Step::Renew { token } => sources.with(&token, Source::renew)?,
        Step::Close { token } => {
            sources.remove(&token);
            Done::default()
        }
        Step::OpenPart { groups, lease_s } => {
            let lease = Duration::from_secs(lease_s.clamp(1, 2 * LEASE_MAX_S));
            let part = Part::start(node, &groups)?;
            Done {
                token: Some(parts.insert(node.new_name("backup-"), part, lease)?),
                ..Done::default()
            }
        }
        Step::Part {
            token,
            step: PartStep::Close,
        } => {
            parts.remove(&token);
            Done::default()
        }
        Step::Part { token, step } => parts.with(&token, |part| part.run(node, step))??,
        Step::Restore(id, step) => {
            match step {
                RestoreStep::Begin(_) => note_step("started", id.vhost.as_deref()),
                RestoreStep::Finish(_) => note_step("finished", id.vhost.as_deref()),
                _ => {}
            }
            target::run(node, &id, step, data)?
        }
        Step::CheckVersion => {
            node.metadata()
                .await_current_metadata()
                .map_err(temporary)?;
            Done::default()
        }
        Step::RestoreQueue(id, step) => {
            let note = |step| note_step(&format!("{step} queue={}", id.target), Some(&id.vhost));
            match step {
                QueueStep::Begin { .. } => note("started"),
                QueueStep::Finish(_) => note("finished"),
                _ => {}
            }
            one_queue::run(node, &id, step, data)?
        }
    };
    done.encode()
}

/// Describes the request in the audit trail.
fn note_step(step: &str, vhost: Option<&str>) {
    leveret_audit::note(step);
    if let Some(vhost) = vhost {
        leveret_audit::note(&format!("vhost={vhost}"));
    }
}

/// A failure that needs the operator.
fn refused(text: impl ToString) -> Failure {
    Failure::new(exit::UNAVAILABLE, text.to_string())
}

/// A failure that a retry may resolve.
fn temporary(text: impl ToString) -> Failure {
    Failure::new(exit::TEMPORARY, text.to_string())
}
