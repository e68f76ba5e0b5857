//! Starts a cluster member, and obeys signals and control commands while it waits for its cluster.

use std::sync::Arc;

use leveret_client::link::check_import;
use leveret_cluster::name::NodeAddress;
use leveret_config::Config;
use leveret_node::{
    Member, Node, Presence, StartReport, check_peers, external_commands, open_listed, open_member,
};

use super::{Frontend, Signals};
use crate::admin::CtlServer;

/// The outcome of starting a cluster member.
pub enum Begun {
    /// The node may serve. The control socket reports it as waiting until the server has listeners,
    /// and the signal handlers are already installed.
    Serves(Arc<Node>, StartReport, CtlServer, Signals),
    /// An operator or a signal stopped the node while it waited.
    Ended,
    /// The process must restart into this serving state.
    Anew(Presence),
}

/// Starts a node in cluster mode: opens its store, bootstraps or joins the cluster, starts its
/// groups, and waits until it may serve.
///
/// `join_targets` lists the members to contact if the configuration has none. `presence` says
/// whether the node is to serve; a stopped node does not join an existing cluster.
///
/// # Errors
/// Returns the reason why the node cannot start.
pub(super) async fn start(
    config: Config,
    memory_bytes: u64,
    join_targets: Vec<NodeAddress>,
    presence: Presence,
    mut signals: Signals,
    frontend: &dyn Frontend,
) -> Result<Begun, String> {
    tokio::select! {
        biased;
        checked = check_peers(&config, &join_targets) => checked?,
        signal = &mut signals => return signal.map(|_| Begun::Ended),
    }
    if let Some(node) = open_listed(&config, memory_bytes)? {
        let stop = Arc::clone(node.stop());
        let begun = convert(Arc::new(node), presence, signals, frontend).await;
        stop.cancel_blocked_threads().await;
        return begun;
    }
    let opened = open_member(config, memory_bytes, join_targets, presence, check_import);
    let (member, report) = tokio::select! {
        biased;
        opened = opened => opened?,
        signal = &mut signals => return signal.map(|_| Begun::Ended),
    };
    let stop = Arc::clone(member.node().stop());
    let begun = take_part(member, report, signals, frontend).await;
    if !matches!(begun, Ok(Begun::Serves(..))) {
        stop.cancel_blocked_threads().await;
    }
    begun
}

/// Waits until an opened member can serve, or must stop.
async fn take_part(
    member: Member,
    report: StartReport,
    mut signals: Signals,
    frontend: &dyn Frontend,
) -> Result<Begun, String> {
    let node = Arc::clone(member.node());
    crate::admin::register(&node);
    // Start the control socket early, so that operators can ask why the node waits, and stop it.
    let ctl = frontend.control(&node)?;
    tokio::select! {
        serves = member.take_part() => if let Err(error) = serves {
            close(&node).await?;
            return node.stop().restart_state().map(Begun::Anew).ok_or(error);
        },
        () = ctl.stop_requested() => {
            close(&node).await?;
            return Ok(match node.stop().restart_state() {
                Some(presence) => Begun::Anew(presence),
                None => Begun::Ended,
            });
        }
        () = node.stop().rejoin_requested() => {
            close(&node).await?;
            return Ok(node.stop().restart_state().map_or(Begun::Ended, Begun::Anew));
        }
        signal = &mut signals => {
            tracing::info!(signal = signal?, "stopping while waiting for the cluster");
            close(&node).await?;
            return Ok(Begun::Ended);
        }
        reason = node.stop().wait() => return Err(reason),
    }
    Ok(Begun::Serves(node, report, ctl, signals))
}

/// Waits until the other listed nodes are known to be empty, then makes a standalone node's data
/// the cluster's and asks for a restart.
async fn convert(
    node: Arc<Node>,
    presence: Presence,
    mut signals: Signals,
    frontend: &dyn Frontend,
) -> Result<Begun, String> {
    crate::admin::register(&node);
    let ctl = frontend.control(&node)?;
    let empty = node
        .formation()
        .wait_for_empty_peers(external_commands(&node));
    let waited = tokio::select! {
        waited = empty => waited.map(|()| true).map_err(|e| e.to_string()),
        () = ctl.stop_requested() => Ok(false),
        () = node.stop().rejoin_requested() => Ok(false),
        signal = &mut signals => signal.map(|_| false),
        reason = node.stop().wait() => return Err(reason),
    };
    // A signal during the conversion turns the restart into an exit.
    let may_be_signalled = waited == Ok(true);
    let closing = Arc::clone(&node);
    let mut closed = leveret_host::spawn_blocking(move || {
        if waited != Ok(true) {
            closing.storage().checkpoint_and_close_store();
            return waited.map(drop);
        }
        closing.stop().request_restart(presence);
        closing.formation().convert().map_err(|e| e.to_string())
    });
    let closed = tokio::select! {
        closed = &mut closed => closed,
        _ = &mut signals, if may_be_signalled => {
            node.stop().request_exit();
            closed.await
        }
    };
    closed.map_err(|e| e.to_string())??;
    Ok(node
        .stop()
        .restart_state()
        .map_or(Begun::Ended, Begun::Anew))
}

/// Shuts down a partly started node cleanly, since the machine may be switched off next.
async fn close(node: &Arc<Node>) -> Result<(), String> {
    if let Some(cluster) = node.cluster() {
        cluster.stop().await;
    }
    let node = Arc::clone(node);
    let closed = leveret_host::spawn_blocking(move || node.storage().close_store());
    closed.await.map_err(|e| e.to_string())
}
