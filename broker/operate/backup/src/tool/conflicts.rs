//! Compares a backup with the queues and exchanges that its virtual hosts already have.
//!
//! These keep their declarations, because their clients would otherwise get 406.

use leveret_cluster::version::NEWEST;
use leveret_ctl::protocol::{Failure, exit};
use leveret_topology::{Command, DeclareExchange, DeclareQueue, Topology};

use super::input::Contents;
use crate::definitions::{describe, may_skip};
use crate::protocol::Existing;

/// Returns the differences between the declarations of the backup and the existing ones.
///
/// # Errors
/// An existing exchange cannot take a binding or the messages of the backup's.
pub(super) fn check(contents: &Contents, existing: &Existing) -> Result<Vec<String>, Failure> {
    let conflict = |reason: String| {
        let text = format!(
            "{reason}, because an existing exchange differs from the backup's. Delete that \
             exchange, and run the command again"
        );
        Failure::new(exit::UNAVAILABLE, text)
    };
    let mut topology = Topology::new();
    let mut indexes = 1..;
    let version = Command::SetClusterVersion(NEWEST);
    for (command, index) in std::iter::once(&version)
        .chain(&existing.definitions)
        .zip(&mut indexes)
    {
        // The node has accepted these.
        let _ = command.apply(&mut topology, index);
    }
    let mut differences = Vec::new();
    for (command, index) in contents.early.iter().zip(indexes) {
        differences.extend(difference(&topology, command));
        if let Err(refusal) = command.apply(&mut topology, index)
            && matches!(command, Command::Bind(_))
            && !may_skip(command, &refusal)
        {
            let object = describe(command);
            return Err(conflict(format!(
                "cannot restore {object} ({})",
                refusal.text
            )));
        }
        // An exchange of another type lacks the queue in which the backup's keeps its messages.
        if let Command::DeclareExchange(_) = command
            && let Some((vhost, queue)) = command.declared_queue()
            && topology.queue(&vhost, &queue).is_none()
        {
            return Err(conflict(format!("cannot restore {}", describe(command))));
        }
    }
    Ok(differences)
}

/// The refusal that a client would get for the backup's declare of an existing object.
fn difference(topology: &Topology, command: &Command) -> Option<String> {
    let refusal = match command {
        Command::DeclareQueue(declare)
            if topology.queue(&declare.vhost, &declare.name).is_some() =>
        {
            let strict = DeclareQueue {
                keep_existing: false,
                ..declare.clone()
            };
            topology.check_declare_queue(&strict, None).err()
        }
        Command::DeclareExchange(declare)
            if topology.exchange(&declare.vhost, &declare.name).is_some() =>
        {
            let strict = DeclareExchange {
                keep_existing: false,
                ..declare.clone()
            };
            topology.check_declare_exchange(&strict, None).err()
        }
        _ => None,
    };
    Some(refusal?.text.to_string())
}
