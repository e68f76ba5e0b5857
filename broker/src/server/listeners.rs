//! Accepts clients while the node may serve them, and disconnects them when it may not.

use std::sync::Arc;
use std::time::Duration;

use leveret_config::PartitionHandling;
use leveret_node::outbox::CloseCause;
use leveret_node::{ConnectionInfo, Node, Presence, STOPPED};

use crate::listeners::set::ListenerSet;

/// Why a node disconnects its clients.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Closure {
    Minority,
    Drained,
    Stopped,
}

impl Closure {
    /// The text of connection.close.
    fn reason(self) -> &'static str {
        match self {
            Closure::Minority => {
                "broker forced connection closure with reason 'partition: this node hears no majority of the cluster'"
            }
            Closure::Drained => leveret_node::DRAINED,
            Closure::Stopped => STOPPED,
        }
    }

    /// Only a closure that no operator has asked for is a warning.
    fn log(self) {
        match self {
            Closure::Minority => tracing::warn!(
                "closing all client connections: this node reaches no majority of the cluster. \
                 Their unacknowledged messages are requeued. Start the missing nodes, or repair \
                 the network"
            ),
            Closure::Drained => tracing::info!(
                "closing all client connections: this node is drained. Their unacknowledged \
                 messages are requeued. Run `leveret ctl revive` to accept clients again"
            ),
            Closure::Stopped => tracing::info!(
                "closing all client connections: this node is stopped. Their unacknowledged \
                 messages are requeued. Run `leveret ctl start_app` to accept clients again"
            ),
        }
    }
}

/// Interval between checks for a majority.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long an opening connection may wait for the metadata before it is registered as open.
const OPENING_MAX_MS: u64 = 2_000;

/// Opens and closes the listeners of clients as the node's state changes. Never returns.
///
/// Clients are disconnected while the node cannot reach a majority (`cluster_partition_handling =
/// pause_minority`), or while an operator has stopped or drained it.
pub(super) async fn follow_serving_state(
    node: &Arc<Node>,
    listeners: &ListenerSet,
    mut is_open: bool,
) {
    let ignores_partitions = node.config().cluster.partition_handling == PartitionHandling::Ignore;
    let grace = Duration::from_millis(node.config().cluster.minority_grace_ms);
    let mut disconnected_ms = 0;
    let mut failed = None;
    loop {
        node.serving_state().set_listening(is_open);
        let may_close = node.cluster().is_some_and(|it| {
            !it.detector().without_majority().is_zero() || it.leadership().is_drained()
        });
        let polls = may_close || !is_open;
        let tick = polls.then(|| tokio::time::sleep(POLL_INTERVAL));
        match tick {
            Some(tick) => tokio::select! {
                () = tick => {}
                () = node.serving_state().changed() => {}
            },
            None => node.serving_state().changed().await,
        }
        let cluster = node.cluster();
        let cut_off = cluster.is_some_and(|cluster| {
            !ignores_partitions && cluster.detector().without_majority() >= grace
        });
        let closure = match node.serving_state().presence() {
            _ if cut_off => Some(Closure::Minority),
            Presence::Stopped => Some(Closure::Stopped),
            Presence::Drained => Some(Closure::Drained),
            Presence::Here if cluster.is_some_and(|cluster| cluster.leadership().is_drained()) => {
                Some(Closure::Drained)
            }
            Presence::Here => None,
        };
        let suspended = node.serving_state().is_suspended();
        match closure {
            None if is_open && suspended => {
                tracing::warn!(
                    "listeners are suspended; open connections stay, and new ones are refused. \
                     Run `leveret ctl resume_listeners` to accept them"
                );
                listeners.close().await;
                is_open = false;
            }
            Some(closure) => {
                let reason = closure.reason();
                // The first pass closes all connections. Later passes close those that were in the
                // handshake when the listeners closed.
                let last_ms = std::mem::replace(&mut disconnected_ms, node.now_ms());
                let mut since_ms = last_ms.saturating_sub(OPENING_MAX_MS);
                if std::mem::take(&mut is_open) {
                    closure.log();
                    listeners.close().await;
                    since_ms = 0;
                }
                // Connections made for HTTP API requests stay open on a drained node.
                let may_stay = |c: &ConnectionInfo| c.for_http && closure == Closure::Drained;
                let must_close = |c: &ConnectionInfo| c.opened_ms >= since_ms && !may_stay(c);
                let cause = if cut_off {
                    CloseCause::Failure
                } else {
                    CloseCause::Requested
                };
                node.connections().close_where(must_close, reason, cause);
                if let Some(cluster) = cluster.filter(|_| cut_off) {
                    cluster.raft_groups().clients_left();
                }
            }
            None if !is_open
                && !suspended
                && !leveret_node::backup::awaits_restore(node.base())
                && cluster.is_none_or(|m| {
                    ignores_partitions
                        || m.majorities().knows_base_leaders()
                            && m.leases().has_metadata_lease(node.now_ms())
                }) =>
            {
                match listeners.open().await {
                    Ok(()) => {
                        tracing::info!("listening again; the node accepts clients");
                        failed = None;
                        is_open = true;
                    }
                    // After a network failure, an address or DNS may come back later than the
                    // peers.
                    Err(error) => {
                        if failed.as_ref() != Some(&error) {
                            tracing::error!(
                                %error,
                                "cannot reopen the AMQP listeners; retrying, and refusing \
                                 clients meanwhile. Check the address and the port"
                            );
                            failed = Some(error);
                        }
                    }
                }
            }
            None => {}
        }
    }
}
