//! Validation of shovel parameters.

use leveret_cluster::ClusterFeature;
use leveret_node::Node;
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
    let Command::SetParameter(set) = command else {
        return Ok(());
    };
    if set.component.as_str() != super::COMPONENT {
        return Ok(());
    }
    if set.value.get("dest-unroutable").is_some() {
        let since = ClusterFeature::KeptByShovels.since();
        node.base()
            .require_version(since, "a shovel with dest-unroutable")?;
    }
    Ok(())
}
