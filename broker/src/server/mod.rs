//! The server process: starts a node and its listeners, and shuts down or restarts on a signal or
//! command.

pub(crate) mod cluster_start;
mod in_process;
mod log_thread;
pub mod logging;
mod pid_file;
mod task;

pub use crate::server::in_process::dial;
#[doc(hidden)]
pub use leveret_node::STOPPED;
pub use task::serve_stream;

use std::pin::Pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use leveret_config::{Config, PeerDiscovery};
use leveret_management::TRACE_THREADS;
use leveret_net::{Listeners, Serving};
use leveret_node::membership::{join, replaced, reset};
use leveret_node::panic_scope::only_looks;
use leveret_node::{ConnectionInfo, Maintenance, Node, Presence, machine_memory_bytes};
use tokio::signal::unix::{SignalKind, signal};

use crate::admin::CtlServer;
use crate::management::{self, Management};
use crate::server::cluster_start::Begun;
use crate::shovels::Supervisor;
use leveret_shovel::registry::check_import;
use leveret_storage::disk::RealDisk;
use pid_file::PidFile;

/// Tasks polled between checks of tokio's global queue, which takes the overflow of a worker's
/// local queue. With the default, overflowed tasks wait for the local queue to empty, which never
/// happens with thousands of busy connections. With 1 every task is polled in each round.
const OVERFLOW_INTERVAL: u32 = 1;

/// Start-up error for DNS or Kubernetes discovery without a node list. Discovery alone could
/// bootstrap several clusters.
const NOBODY_LISTED: &str = "cluster_formation.peer_discovery_backend: nodes are not found by DNS or Kubernetes, as they could found \
    several clusters: name those that found it in cluster_formation.classic_config.nodes.1, .2, ..., the same on each node";

/// Start-up error for a node that has a cluster's data but no node list, and so would run
/// standalone.
const LIST_MISSING: &str = "cluster_formation.classic_config.nodes: the data are those of a member of a cluster, and no node of it is named: \
    name its nodes, the same on each. To run alone it needs an empty data folder";

/// Runs a node until it is told to stop.
///
/// # Errors
/// Returns the reason why the node did not start or had to stop.
pub fn run(config: Config) -> Result<ExitCode, String> {
    let _finish = log_thread::Finish;
    let threads = config.node.worker_threads.unwrap_or_else(worker_threads);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads.max(1))
        .global_queue_interval(OVERFLOW_INTERVAL)
        .thread_name("leveret")
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start the runtime: {e}"))?;
    let watch = EndOnPanic::begin();
    let memory_bytes = config
        .resources
        .total_memory_bytes
        .unwrap_or_else(machine_memory_bytes);
    for ignored in &config.ignored {
        tracing::info!(
            key = ignored.key,
            origin = ignored.origin,
            "setting has no effect: {}",
            ignored.why
        );
    }
    // Check the lock first: a second process started by mistake would overwrite the running node's
    // pid file and then remove it.
    reset::check_unlocked(&config.node.data_dir)?;
    let pid_file = config.node.pid_file.as_deref().map(PidFile::write);
    let _pid_file = pid_file.transpose()?;
    let started = std::time::Instant::now();
    let presence = match std::env::var_os(STOPPED_VARIABLE) {
        Some(_) => Presence::Stopped,
        None => Presence::Here,
    };
    let mut signals = signals();
    reset::apply(&config.node.data_dir)?;
    let mut told = join::apply(&config)?;
    let is_to_find = config.cluster.discovery != PeerDiscovery::ClassicConfig;
    if is_to_find && config.cluster.nodes.is_empty() && told.is_empty() {
        return Err(NOBODY_LISTED.to_owned());
    }
    let is_listed = !config.cluster.nodes.is_empty() || !told.is_empty();
    if !is_listed && join::is_member_dir(&config.node.data_dir)? {
        return Err(LIST_MISSING.to_owned());
    }
    if told.is_empty() && replaced::may_be_member(&config)? {
        let looked = runtime.block_on(async {
            tokio::select! {
                looked = replaced::wait_before_first_start(&config) => looked.map(|()| true),
                signal = &mut signals => signal.map(|_| false),
            }
        });
        if !looked? {
            return Ok(ExitCode::SUCCESS);
        }
        told = join::apply(&config)?;
    }
    let (node, report, ctl, signals) = if config.cluster.nodes.is_empty() && told.is_empty() {
        let (node, report) =
            Node::start_with(config, memory_bytes, Arc::new(RealDisk), check_import)
                .map_err(|e| e.to_string())?;
        crate::admin::register(&node);
        node.away().set(presence);
        let node = Arc::new(node);
        if let Some(why) = replaced::refusal(&node)? {
            runtime.block_on(serve_nobody(&node, why, signals))?;
            return match node.stop().anew() {
                Some(presence) => Err(format!("cannot begin anew: {}", begin_anew(presence))),
                None => Ok(ExitCode::SUCCESS),
            };
        }
        (node, report, None, signals)
    } else {
        let member = cluster_start::run(config, memory_bytes, told, presence, signals);
        match runtime.block_on(member)? {
            Begun::Serves(node, report, ctl, signals) => (node, report, Some(ctl), signals),
            Begun::Ended => return Ok(ExitCode::SUCCESS),
            Begun::Anew(presence) => {
                return Err(format!("cannot begin anew: {}", begin_anew(presence)));
            }
        }
    };
    // After a clean shutdown, bytes past the journal's end are only old content of a recycled
    // segment.
    if let Some(cut) = report
        .recovery
        .cut
        .as_ref()
        .filter(|_| !report.recovery.clean)
    {
        tracing::warn!(
            file = %cut.path.display(),
            offset = cut.location.offset(),
            bytes = cut.bytes,
            "torn end of the journal was cut: {}",
            cut.reason
        );
    }
    tracing::info!(
        node = node.name(),
        data_dir = %node.config().node.data_dir.display(),
        queues = report.queues,
        messages = report.messages,
        records = report.recovery.records,
        clean = report.recovery.clean,
        ms = started.elapsed().as_millis() as u64,
        "store is open"
    );
    let stop = Arc::clone(node.stop());
    let code = runtime.block_on(serve(node, ctl, signals, watch));
    // Restart at once: from here on a termination signal would not be handled.
    if code.is_ok()
        && let Some(presence) = stop.anew()
    {
        return Err(format!("cannot begin anew: {}", begin_anew(presence)));
    }
    runtime.shutdown_timeout(Duration::from_secs(1));
    code
}

/// A guard that makes a panic abort the process.
///
/// A panic is a bug that leaves work half done and kills its task. If that task keeps the node in
/// its cluster, the peers would wait for the node indefinitely. So the process aborts as if killed,
/// and recovers at the next start.
///
/// A panic is not fatal in these cases:
/// - During a graceful shutdown, because using a runtime that is shut down panics.
/// - In an HTTP request. Most are read-only, and the client gets a 500.
/// - In a read-only query from a peer or operator, because one HTTP request queries all nodes.
/// - In a message trace.
struct EndOnPanic;

/// Whether a panic on this thread fails only the current work, not the process.
fn may_panic() -> bool {
    let thread = std::thread::current();
    only_looks() || matches!(thread.name(), Some(management::THREADS | TRACE_THREADS))
}

impl EndOnPanic {
    fn begin() -> EndOnPanic {
        let tell = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            tell(panic);
            tracing::error!("{panic}");
            if !may_panic() {
                log_thread::finish();
                std::process::abort();
            }
        }));
        EndOnPanic
    }
}

impl Drop for EndOnPanic {
    fn drop(&mut self) {
        drop(std::panic::take_hook());
    }
}

/// Set across the restart after `reset`, so that the node serves no clients until `start_app`. A
/// process started from outside does not have it, and serves.
const STOPPED_VARIABLE: &str = "LEVERET_BEGINS_STOPPED";

/// Replaces this process with the same program and arguments (`exec`). Returns only on failure.
fn begin_anew(presence: Presence) -> std::io::Error {
    use std::os::unix::process::CommandExt;
    let program = match std::env::current_exe() {
        Ok(program) if program.exists() => program,
        // An upgrade has replaced the file. Keep running the build that the peers know until an
        // operator restarts the node.
        Ok(_) => "/proc/self/exe".into(),
        Err(error) => return error,
    };
    let mut command = std::process::Command::new(program);
    let mut words = std::env::args_os();
    // Keep `argv[0]`, which selects the binary's mode.
    if let Some(name) = words.next() {
        command.arg0(name);
    }
    command.args(words);
    match presence {
        Presence::Stopped => command.env(STOPPED_VARIABLE, "1"),
        _ => command.env_remove(STOPPED_VARIABLE),
    };
    log_thread::finish();
    command.exec()
}

/// The default worker count: half the cores, at least one.
///
/// Connections on the same thread wake each other without a system call. On two cores, one worker
/// moves more messages than two for a third of the CPU time, and leaves a core to the journal
/// writer.
fn worker_threads() -> usize {
    std::thread::available_parallelism()
        .map_or(1, |n| n.get() / 2)
        .max(1)
}

/// Serves only the control socket, for a node that has standalone data but the name of a cluster
/// member. The operator sees `why` and decides.
async fn serve_nobody(node: &Arc<Node>, why: String, mut signals: Signals) -> Result<(), String> {
    tracing::error!("clients are not served: {why}");
    node.set_waiting(Some(why));
    let ctl =
        CtlServer::start(node).map_err(|e| format!("cannot listen for control commands: {e}"))?;
    tokio::select! {
        signal = &mut signals => {
            tracing::info!(signal = signal?, "stopping");
            node.stop().end();
        }
        () = ctl.stop_requested() => {}
        reason = node.stop().wait() => return Err(reason),
    }
    drop(ctl);
    end(node).await
}

/// Gracefully shuts down a node that serves no clients.
async fn end(node: &Arc<Node>) -> Result<(), String> {
    if let Some(mirror) = node.mirror() {
        mirror.stop().await;
    }
    let node = Arc::clone(node);
    let ended = tokio::task::spawn_blocking(move || node.end_store());
    ended.await.map_err(|e| e.to_string())
}

/// How long shutdown waits for the command that holds the admin lock to notice it and roll back.
const TAKE_BACK: Duration = Duration::from_secs(10);
/// How long a failed node waits for its store to close.
const ABANDON: Duration = Duration::from_secs(5);
/// Records the AMQP listener addresses in the node and starts the HTTP listeners.
fn listen(node: &Arc<Node>, listeners: Listeners) -> Result<(Listeners, Management), String> {
    let local = listeners.local_addrs();
    for local in &local {
        tracing::info!(address = %local.address, tls = local.tls, "listening");
    }
    let addresses = local.iter().map(|local| (local.address, local.tls));
    node.set_listeners(addresses.collect());
    let management = management::start(node, &tokio::runtime::Handle::current())?;
    Ok((listeners, management))
}

/// The services that run beside the AMQP listeners.
struct Beside {
    management: Management,
    maintenance: Maintenance,
    shovels: Supervisor,
    ctl: CtlServer,
}

/// Starts all services. On failure, those already started are stopped.
fn begin(
    node: &Arc<Node>,
    listeners: Listeners,
    ctl: Option<CtlServer>,
) -> Result<(Listeners, Beside), String> {
    let (listeners, management) = listen(node, listeners)?;
    let beside = Beside {
        management,
        maintenance: Maintenance::start(Arc::clone(node))
            .map_err(|e| format!("cannot start the maintenance thread: {e}"))?,
        shovels: crate::shovels::start(node, &tokio::runtime::Handle::current())?,
        ctl: match ctl {
            Some(ctl) => ctl,
            None => CtlServer::start(node)
                .map_err(|e| format!("cannot listen for control commands: {e}"))?,
        },
    };
    Ok((listeners, beside))
}

/// Serves clients until the node must stop, then shuts it down. `ctl` is the control socket, if
/// start-up has already opened it.
async fn serve(
    node: Arc<Node>,
    ctl: Option<CtlServer>,
    mut signals: Signals,
    watch: EndOnPanic,
) -> Result<ExitCode, String> {
    let begun = match Listeners::bind(node.config()).await {
        Ok(listeners) => begin(&node, listeners, ctl),
        Err(error) => Err(error.to_string()),
    };
    let (listeners, beside) = match begun {
        Ok(begun) => begun,
        // Close the store, or the next start would treat this exit as a crash.
        Err(error) => return end(&node).await.and(Err(error)),
    };
    let Beside {
        management,
        mut maintenance,
        shovels,
        ctl,
    } = beside;
    let timers = tokio::spawn(Arc::clone(&node).run_timers());
    // Accept clients last, so that they find all services running. A node that was reset waits for
    // `start_app`.
    let is_here = node.away().presence() != Presence::Stopped;
    let mut serving = is_here.then(|| serve_listeners(listeners, &node));
    node.away().set_listening(is_here);
    node.set_waiting(None);
    // This does nothing unless systemd has set NOTIFY_SOCKET.
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    let mut signalled = false;
    let is_replaced = async {
        match node.mirror() {
            Some(_) => std::future::pending().await,
            None => replaced::wait_for_notice(&node).await,
        }
    };
    let failure = tokio::select! {
        signal = &mut signals => {
            tracing::info!(signal = signal?, "stopping");
            signalled = true;
            None
        }
        () = keep_to_majority(&node, &mut serving) => None,
        () = ctl.stop_requested() => {
            tracing::info!("stopping: a control command asks for it");
            None
        }
        reason = node.stop().wait() => {
            tracing::error!(%reason, "the node must stop: nothing is confirmed any more");
            Some(reason)
        }
        word = is_replaced => {
            tracing::error!("stopping: this node is a member of a cluster, with another disk");
            let noted = replaced::mark(&node, &word);
            if noted.is_ok() {
                node.stop().begin_anew(node.away().presence());
            }
            noted.err()
        }
    };
    drop(watch);
    if signalled {
        node.stop().end();
    } else {
        // A signal during a shutdown for restart turns the restart into an exit.
        let stop = Arc::clone(node.stop());
        tokio::spawn(async move {
            if let Ok(signal) = signals.await {
                tracing::info!(signal, "the process is to end");
                stop.end();
            }
        });
    }
    // Do not announce a restart as stopping: systemd would kill the process after its stop timeout.
    if node.stop().anew().is_none() {
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
    }
    // Let a command that was removing this node from its cluster roll back.
    let until = tokio::time::Instant::now() + TAKE_BACK;
    while node.turns().is_busy() && tokio::time::Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    drop((ctl, management, shovels));
    if let Some(serving) = serving {
        serving.stop().await;
    }
    node.connections().close_all(STOPPED);
    let patience = Duration::from_millis(node.config().node.shutdown_timeout_ms);
    let until = tokio::time::Instant::now() + patience;
    while !node.connections().is_empty() && tokio::time::Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    timers.abort();
    // Wait, so that a dead letter that has reached its target is settled before the journal closes.
    let _ = timers.await;
    if let Some(mirror) = node.mirror() {
        mirror.stop().await;
    }
    let stopping = Arc::clone(&node);
    let failed = failure.clone();
    let closed = tokio::task::spawn_blocking(move || {
        maintenance.stop();
        if failure.is_none() {
            stopping.end_store();
        }
        failure
    });
    let closed = match failed {
        // After a failure the store's threads may be blocked on a stalled disk.
        Some(reason) => match tokio::time::timeout(ABANDON, closed).await {
            Ok(closed) => closed,
            Err(_) => return Err(reason),
        },
        None => closed.await,
    };
    match closed {
        Ok(None) => {
            tracing::info!("stopped");
            Ok(ExitCode::SUCCESS)
        }
        Ok(Some(reason)) => Err(reason),
        Err(error) => Err(error.to_string()),
    }
}

/// The connection.close text when a node pauses in a minority.
const MINORITY: &str = "broker forced connection closure with reason 'partition: this node hears no majority of the cluster'";
/// The connection.close text when a node is drained.
const DRAINED: &str =
    "broker forced connection closure with reason 'maintenance: this node is drained'";
/// Interval between checks for a majority.
const LOOK: Duration = Duration::from_millis(100);
/// How long an opening connection may wait for the metadata before it is registered as open.
const OPENS_MS: u64 = 2_000;

/// Opens and closes the AMQP listeners as the node's state changes. Never returns.
///
/// Clients are disconnected while the node cannot reach a majority (`cluster_partition_handling =
/// pause_minority`), or while an operator has stopped or drained it.
async fn keep_to_majority(node: &Arc<Node>, serving: &mut Option<Serving>) {
    use leveret_config::PartitionHandling;
    let stays = node.config().cluster.partition_handling == PartitionHandling::Ignore;
    let grace = Duration::from_millis(node.config().cluster.minority_grace_ms);
    let mut sent_away_ms = 0;
    let mut stopped = None;
    let mut failed = None;
    loop {
        node.away().set_listening(serving.is_some());
        let looks = node.mirror().is_some() || serving.is_none();
        let looked = looks.then(|| tokio::time::sleep(LOOK));
        match looked {
            Some(looked) => tokio::select! {
                () = looked => {}
                () = node.away().changed() => {}
            },
            // On a standalone node only an operator changes the state.
            None => node.away().changed().await,
        }
        let mirror = node.mirror();
        let cut_off = mirror.is_some_and(|mirror| !stays && mirror.without_majority() >= grace);
        let reason = match node.away().presence() {
            _ if cut_off => Some(MINORITY),
            Presence::Stopped => Some(STOPPED),
            Presence::Drained => Some(DRAINED),
            Presence::Here if mirror.is_some_and(|mirror| mirror.is_drained()) => Some(DRAINED),
            Presence::Here => None,
        };
        let suspended = node.away().is_suspended();
        match (serving.take(), reason) {
            (Some(open), None) if suspended => {
                tracing::warn!("new clients are refused until the listeners are resumed");
                stopped = Some(open.stop().await);
            }
            (open, Some(reason)) => {
                // The first pass closes all connections. Later passes close those that were in the
                // handshake when the listeners closed.
                let last_ms = std::mem::replace(&mut sent_away_ms, node.now_ms());
                let mut since_ms = last_ms.saturating_sub(OPENS_MS);
                if let Some(open) = open {
                    tracing::warn!("clients are sent away: {reason}");
                    stopped = Some(open.stop().await);
                    since_ms = 0;
                }
                // Connections made for HTTP API requests stay open on a drained node.
                let may_stay = |c: &ConnectionInfo| c.for_http && reason == DRAINED;
                let is_late = |c: &ConnectionInfo| c.opened_ms >= since_ms && !may_stay(c);
                node.connections().close_where(is_late, reason);
                if let Some(mirror) = mirror.filter(|_| cut_off) {
                    mirror.clients_left();
                }
            }
            (None, None)
                if !suspended
                    && mirror
                        .is_none_or(|m| stays || m.is_led() && m.knows_metadata(node.now_ms())) =>
            {
                let listeners = match &stopped {
                    Some(stopped) => Listeners::again(stopped).await,
                    None => Listeners::bind(node.config()).await,
                };
                match listeners {
                    Ok(listeners) => {
                        tracing::info!("listening again");
                        failed = None;
                        *serving = Some(serve_listeners(listeners, node));
                    }
                    // After a network failure, an address or DNS may come back later than the
                    // peers.
                    Err(error) => {
                        let error = error.to_string();
                        if failed.as_ref() != Some(&error) {
                            tracing::error!(%error, "no clients are taken yet; it is tried again");
                            failed = Some(error);
                        }
                    }
                }
            }
            (unchanged, _) => *serving = unchanged,
        }
    }
}

fn serve_listeners(listeners: Listeners, node: &Arc<Node>) -> Serving {
    let node = Arc::clone(node);
    listeners.serve(move |accepted| {
        let node = Arc::clone(&node);
        async move { task::serve(node, accepted).await }
    })
}

/// The environment variable with the parent's pid, if this process is to stop when that parent
/// exits.
pub const ENDS_WITH_VARIABLE: &str = "LEVERET_ENDS_WITH";

async fn parent_ends() {
    let parent = std::env::var(ENDS_WITH_VARIABLE).ok();
    let Some(parent) = parent.and_then(|id| id.parse::<u32>().ok()) else {
        return std::future::pending().await;
    };
    while std::os::unix::process::parent_id() == parent {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Listens for SIGTERM, SIGINT and the exit of a parent `local-cluster` process.
pub fn signals() -> Signals {
    Box::pin(async {
        let listen = |kind| signal(kind).map_err(|e| format!("cannot listen for signals: {e}"));
        let mut term = listen(SignalKind::terminate())?;
        let mut int = listen(SignalKind::interrupt())?;
        let mut hup = listen(SignalKind::hangup())?;
        loop {
            tokio::select! {
                _ = term.recv() => return Ok("SIGTERM"),
                _ = int.recv() => return Ok("SIGINT"),
                () = parent_ends() => return Ok("end of its local cluster"),
                // The TLS listeners reload their certificates on SIGHUP. Nothing else reacts to it.
                _ = hup.recv() => tracing::info!("SIGHUP"),
            }
        }
    })
}

/// A future that resolves to the name of a termination signal. No signal is missed after its first
/// poll.
pub type Signals = Pin<Box<dyn Future<Output = Result<&'static str, String>> + Send>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_on_http_or_trace_thread_is_not_fatal() {
        let may = |name: &str| {
            let thread = std::thread::Builder::new().name(name.to_owned());
            thread.spawn(may_panic).unwrap().join().unwrap()
        };
        assert!(may(management::THREADS) && may(TRACE_THREADS));
        assert!(!may("maintenance"));
    }
}
