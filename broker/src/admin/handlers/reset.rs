//! `reset` and `force_reset`: the node deletes all its data and restarts.

use std::time::Duration;

use leveret_ctl::protocol::{Failure, Output, exit};
use leveret_node::membership::{join, reset};
use leveret_node::{Node, Presence};

use super::{Handled, Result};

/// Timeout for the cluster to remove this node.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

fn refused(reason: impl AsRef<str>) -> Failure {
    Failure::new(exit::UNAVAILABLE, reason)
}

/// Resets the node. For `reset`, as opposed to `force_reset`, the cluster must remove the node
/// before any data is deleted.
pub fn reset(node: &Node, leave_cluster: bool) -> Result {
    if node.not_ready_reason().is_none() && node.serving_state().presence() != Presence::Stopped {
        // RabbitMQ's wording and exit code.
        let text = "Error: this command requires the 'rabbit' app to be stopped on the target node. Stop it with 'rabbitmqctl stop_app'.";
        return Err(Failure::plain(exit::USAGE, text));
    }
    let dir = &node.config().node.data_dir;
    reset::check(dir).map_err(refused)?;
    if leave_cluster {
        leave(node)?;
    } else if node.stop().is_exiting() {
        return Err(refused("the node was told to stop"));
    }
    if let Err(error) = reset::order(dir) {
        if let Some(mirror) = node.cluster().filter(|mirror| mirror.was_forgotten()) {
            mirror.stop_as_forgotten();
        }
        return Err(refused(format!("{}: {error}", dir.display())));
    }
    node.stop().request_restart(Presence::Stopped);
    Ok(Handled {
        stop: true,
        ..Output::Done.into()
    })
}

/// Asks the cluster to remove this node, if it is a member.
fn leave(node: &Node) -> Result<()> {
    let Some(why) = node.not_ready_reason() else {
        return match node.cluster() {
            Some(mirror) => mirror.leave(LEAVE_TIMEOUT).map_err(refused),
            None => Ok(()),
        };
    };
    // A node that has never joined a cluster has nothing to leave.
    match join::is_member(node).map_err(refused)? {
        false => Ok(()),
        true => Err(refused(format!(
            "the cluster cannot remove this node, so nothing was erased: {why}. To erase it anyway, run force_reset, and then forget_cluster_node on another node"
        ))),
    }
}
