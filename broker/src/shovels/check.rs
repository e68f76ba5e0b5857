//! Whether the parameter of a shovel is taken.

use leveret_node::Node;
use leveret_topology::{Command, Refusal};

/// Checks a command that sets the parameter of a shovel; others pass. `user` is who sets it; `None`: somebody who may do everything.
///
/// # Errors
/// What is wrong with the parameter, in RabbitMQ's form.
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
    leveret_shovel::registry::check(command, &may_enter)
}
