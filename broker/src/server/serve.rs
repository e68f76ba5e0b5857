//! Runs a started node: brings up its services, waits for a reason to stop, and shuts down in
//! order.

use std::sync::Arc;
use std::time::Duration;

use leveret_node::{Maintenance, Node, Presence, Registration, STOPPED, external_commands};

use super::listeners::follow_serving_state;
use super::{Frontend, Signals};
use crate::admin::CtlServer;
use crate::listeners::set::ListenerSet;
use crate::management::Management;
use crate::shovels::Supervisor;

/// How long shutdown waits for the command that holds the admin lock to notice it and roll back.
const ADMIN_ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a failed node waits for its store to close.
const FAILED_STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The services of a running node.
struct Services {
    listeners: Arc<ListenerSet>,
    management: Option<Management>,
    maintenance: Maintenance,
    shovels: Supervisor,
    backups: Option<leveret_backup::Schedule>,
    ctl: CtlServer,
}

/// Starts all services. On failure, those already started are stopped.
async fn start_services(
    node: &Arc<Node>,
    ctl: Option<CtlServer>,
    frontend: &dyn Frontend,
) -> Result<Services, String> {
    let management = frontend.http(node)?;
    let http = management.as_ref().map(|it| it.services(node));
    Ok(Services {
        listeners: ListenerSet::start(node, http).await?,
        management,
        maintenance: node
            .start_maintenance()
            .map_err(|e| format!("cannot start the maintenance thread: {e}"))?,
        shovels: crate::shovels::start(node, &tokio::runtime::Handle::current())?,
        backups: leveret_backup::Schedule::start(node)
            .map_err(|error| format!("cannot start the backup thread: {error}"))?,
        ctl: ctl.map_or_else(|| frontend.control(node), Ok)?,
    })
}

/// Serves clients until the node must stop, then shuts it down. `ctl` is the control socket, if
/// start-up has already opened it.
pub(super) async fn serve(
    node: Arc<Node>,
    ctl: Option<CtlServer>,
    signals: Signals,
    frontend: &dyn Frontend,
) -> Result<(), String> {
    let mut signals = super::signal::armed(signals).await;
    leveret_topology::wording::choose(node.config().compatibility().has_reworded_texts);
    let vhost_bytes = Arc::clone(node.vhost_bytes()).start();
    let calls = Arc::clone(node.calls()).start();
    let services = match start_services(&node, ctl, frontend).await {
        Ok(started) => started,
        // Close the store, or the next start would treat this exit as a crash.
        Err(error) => return shut_down(&node).await.and(Err(error)),
    };
    let Services {
        listeners,
        management,
        mut maintenance,
        shovels,
        backups,
        ctl,
    } = services;
    let sampler = leveret_host::spawn(Arc::clone(node.base().scheduler()).sample_delays());
    let timers = leveret_host::spawn(Arc::clone(node.queues()).run_timers());
    let reaper = leveret_host::spawn(Arc::clone(node.sessions()).reap_stored_sessions());
    crate::logging::exchange::attach(&node);
    let events = leveret_host::spawn(Arc::clone(node.event_exchange()).publish());
    let vhost_bytes = leveret_host::spawn(vhost_bytes);
    let calls = leveret_host::spawn(calls);
    // Accept clients last, so that they find all services running. A node that was reset waits for
    // `start_app`.
    let accepts_clients = node.serving_state().presence() != Presence::Stopped
        && !leveret_node::backup::awaits_restore(node.base());
    let is_open = accepts_clients && listeners.open().await.is_ok();
    if !is_open {
        listeners.close().await;
    }
    node.serving_state().set_listening(is_open);
    let jobs = leveret_host::spawn(Arc::clone(node.messages()).resume_jobs());
    node.base().readiness().set_not_ready_reason(None);
    super::announce::started(&node, accepts_clients);
    frontend.listening(&node);
    frontend.ready();
    let registration = Registration::start(node.base());
    let mut signalled = false;
    let is_replaced = async {
        match node.cluster() {
            Some(_) => std::future::pending().await,
            None => {
                node.formation()
                    .wait_for_notice(external_commands(&node))
                    .await
            }
        }
    };
    let failure = tokio::select! {
        signal = &mut signals => {
            tracing::info!(signal = signal?, "stopping");
            signalled = true;
            None
        }
        () = follow_serving_state(&node, &listeners, is_open) => None,
        () = super::signal::reload_on_hangup(&node) => None,
        () = ctl.stop_requested() => {
            tracing::info!("stopping at the request of a control command");
            None
        }
        reason = node.stop().wait() => {
            tracing::error!(
                %reason,
                "the node must stop; it confirms no more messages. Fix the cause, then restart it"
            );
            Some(reason)
        }
        () = node.stop().conversion_requested() => None,
        () = node.stop().rejoin_requested() => None,
        () = node.stop().removal_requested() => None,
        notice = is_replaced => {
            tracing::error!(
                "restarting without clients because a cluster has a member of this name with \
                 another disk; this node has probably lost its data directory. Run `leveret ctl \
                 status` to see how to rejoin the cluster or stay standalone"
            );
            let noted = node.formation().mark_replaced(&notice);
            if noted.is_ok() {
                node.stop().request_restart(node.serving_state().presence());
            }
            noted.err().map(|e| e.to_string())
        }
    };
    if signalled {
        node.stop().request_exit();
    } else {
        // A signal during a shutdown for restart turns the restart into an exit.
        let stop = Arc::clone(node.stop());
        leveret_host::spawn(async move {
            if let Ok(signal) = signals.await {
                tracing::info!(
                    signal,
                    "received a signal during shutdown; exiting without a restart"
                );
                stop.request_exit();
            }
        });
    }
    frontend.stopping(node.stop().restart_state().is_some());
    // Let a command that was removing this node from its cluster roll back.
    let until = tokio::time::Instant::now() + ADMIN_ROLLBACK_TIMEOUT;
    while node.admin().lock().is_busy() && tokio::time::Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    jobs.abort();
    if let Some(registration) = registration {
        registration.withdraw().await;
    }
    drop((ctl, shovels, backups));
    listeners.end().await;
    drop(listeners);
    let timeout = Duration::from_millis(node.config().node.shutdown_timeout_ms);
    // HTTP requests and traces need their in-process connections, and a node that has not failed.
    if let Some(management) = management {
        let grace = failure.as_ref().map_or(timeout, |_| Duration::ZERO);
        management.stop(grace).await;
    }
    node.connections().close_all(STOPPED);
    let until = tokio::time::Instant::now() + timeout;
    while !node.connections().is_empty() && tokio::time::Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    reaper.abort();
    let _ = reaper.await;
    events.abort();
    let _ = events.await;
    sampler.abort();
    vhost_bytes.abort();
    calls.abort();
    let _dead_letter_pauses = if failure.is_none() {
        node.queues().finish_dead_letters().await
    } else {
        Vec::new()
    };
    timers.abort();
    // Wait, so that a dead letter that has reached its target is settled before the journal closes.
    let _ = timers.await;
    if let Some(cluster) = node.cluster() {
        cluster.stop().await;
    }
    let stopping = Arc::clone(&node);
    let failed = failure.clone();
    let closed = leveret_host::spawn_blocking(move || {
        maintenance.stop();
        if failure.is_none() {
            stopping.formation().close_store();
        }
        failure
    });
    let closed = match failed {
        // After a failure the store's threads may be blocked on a stalled disk.
        Some(reason) => match tokio::time::timeout(FAILED_STORE_TIMEOUT, closed).await {
            Ok(closed) => closed,
            Err(_) => return Err(reason),
        },
        None => closed.await,
    };
    match closed {
        Ok(None) => {
            tracing::info!("stopped");
            Ok(())
        }
        Ok(Some(reason)) => Err(reason),
        Err(error) => Err(error.to_string()),
    }
}

/// Serves only the control socket, for a node that has standalone data but the name of a cluster
/// member. The operator sees `why` and decides.
pub(super) async fn serve_control_only(
    node: &Arc<Node>,
    why: String,
    signals: Signals,
    frontend: &dyn Frontend,
) -> Result<(), String> {
    let mut signals = super::signal::armed(signals).await;
    tracing::error!("clients are not served: {why}");
    node.base().readiness().set_not_ready_reason(Some(why));
    let ctl = frontend.control(node)?;
    tokio::select! {
        signal = &mut signals => {
            tracing::info!(signal = signal?, "stopping");
            node.stop().request_exit();
        }
        () = ctl.stop_requested() => {}
        reason = node.stop().wait() => return Err(reason),
    }
    drop(ctl);
    shut_down(node).await
}

/// Gracefully shuts down a node that serves no clients.
async fn shut_down(node: &Arc<Node>) -> Result<(), String> {
    if let Some(cluster) = node.cluster() {
        cluster.stop().await;
    }
    let node = Arc::clone(node);
    let ended = leveret_host::spawn_blocking(move || node.storage().checkpoint_and_close_store());
    ended.await.map_err(|e| e.to_string())
}
