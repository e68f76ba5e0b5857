//! Validation of shovel parameters.

use leveret_cluster::internal::ClusterFeature;
use leveret_node::Node;
use leveret_shovel::validate::speaks_amqp10;
use leveret_topology::{Command, Refusal};

/// Validates a command that sets a shovel parameter; other commands pass. `user` is the user who
/// sets it, or `None` for a caller with full access.
///
/// # Errors
/// Returns the validation errors in RabbitMQ's format.
pub fn check(node: &Node, command: &Command, user: Option<&str>) -> Result<(), Refusal> {
    let may_enter = |vhost: &str| {
        let topology = node.topology();
        match user {
            Some(user) if topology.check_vhost_access(user, vhost).is_err() => Err(format!(
                "user \"{user}\" may not connect to vhost \"{vhost}\""
            )),
            _ => Ok(()),
        }
    };
    leveret_shovel::registry::check(command, &may_enter)?;
    match command {
        Command::SetParameter(set)
            if set.component.as_str() == super::COMPONENT
                && ["src", "dest"]
                    .iter()
                    .any(|side| speaks_amqp10(&set.value, side)) =>
        {
            node.base().require_version(
                ClusterFeature::Amqp10Shovels.since(),
                "a shovel with AMQP 1.0",
            )
        }
        _ => Ok(()),
    }
}
