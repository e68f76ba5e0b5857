//! Validation of shovel parameters.

use leveret_node::Node;
use leveret_topology::{Actor, Command, Refusal};

/// Validates a command that sets a shovel parameter; other commands pass. `actor` is the user who
/// sets it, or `None` for a caller with full access.
///
/// # Errors
/// Returns the validation errors in RabbitMQ's format.
pub fn check(node: &Node, command: &Command, actor: Option<&Actor<'_>>) -> Result<(), Refusal> {
    let may_enter = |vhost: &str| {
        let topology = node.topology();
        match actor {
            Some(actor) if topology.check_vhost_access(actor, vhost).is_err() => Err(format!(
                "user \"{}\" may not connect to vhost \"{vhost}\"",
                actor.user
            )),
            _ => Ok(()),
        }
    };
    leveret_client::link::check(command, &may_enter)
}
