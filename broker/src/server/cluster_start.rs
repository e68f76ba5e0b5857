//! Starts a cluster member, and obeys signals and control commands while it waits for its cluster.

use std::sync::Arc;

use leveret_cluster::name::NodeAddress;
use leveret_config::Config;
use leveret_node::cluster::start::Member;
use leveret_node::{Node, Presence, StartReport};
use leveret_shovel::registry::check_import;

use super::Signals;
use crate::admin::CtlServer;

/// What the start of a node of a cluster comes to.
pub enum Begun {
    /// It may serve. Over this socket it says that it waits until the server has listeners; the signals are heard already.
    Serves(Arc<Node>, StartReport, CtlServer, Signals),
    /// An operator or a signal ended it while it waited.
    Ended,
    /// The process is to begin anew, and wants this then.
    Anew(Presence),
}

/// A node that is configured as one of a cluster: opens its store, finds its place, starts its groups, and waits until it may serve.
/// `told`: where it looks for its cluster if the configuration does not say. `presence`: whether it is to serve; if not, it joins no cluster that
/// is there without it.
///
/// # Errors
/// The text says what cannot be.
pub async fn run(
    config: Config,
    memory_bytes: u64,
    told: Vec<NodeAddress>,
    presence: Presence,
    mut signals: Signals,
) -> Result<Begun, String> {
    let (member, report) = Member::open(config, memory_bytes, told, presence, check_import)?;
    let node = Arc::clone(member.node());
    crate::admin::register(&node);
    // Operators may ask why it does not serve, and stop it.
    let ctl =
        CtlServer::start(&node).map_err(|e| format!("cannot listen for control commands: {e}"))?;
    tokio::select! {
        serves = member.take_part() => if let Err(error) = serves {
            return close(&node).await.and(Err(error));
        },
        () = ctl.stop_requested() => {
            close(&node).await?;
            return Ok(match node.stop().anew() {
                Some(presence) => Begun::Anew(presence),
                None => Begun::Ended,
            });
        }
        signal = &mut signals => {
            tracing::info!(signal = signal?, "stopped while it waited for its cluster");
            close(&node).await?;
            return Ok(Begun::Ended);
        }
        reason = node.stop().wait() => return Err(reason),
    }
    Ok(Begun::Serves(node, report, ctl, signals))
}

/// Ends in order what has begun: the machine may be switched off next.
async fn close(node: &Arc<Node>) -> Result<(), String> {
    if let Some(mirror) = node.mirror() {
        mirror.stop().await;
    }
    let node = Arc::clone(node);
    let closed = tokio::task::spawn_blocking(move || node.close_store());
    closed.await.map_err(|e| e.to_string())
}
