//! The server process: opens the node, standalone or as a cluster member, and hands it to `serve`,
//! which runs it until a signal or a command stops or restarts the process.

mod announce;
pub(crate) mod cluster_start;
pub(crate) mod discovery;
mod in_process;
mod listeners;
mod log_escape;
mod log_thread;
pub mod logging;
mod panic_hook;
mod pid_file;
mod restart;
mod serve;
mod signal;
mod task;

pub use in_process::dial;
#[doc(hidden)]
pub use leveret_node::STOPPED;
pub use signal::{ENDS_WITH_VARIABLE, Signals, signals};
pub use task::serve_stream;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use leveret_config::{Config, Loaded};
use leveret_net::worker;
use leveret_node::membership::{grow, join, rejoin, replaced, reset};
use leveret_node::{Node, machine_memory_bytes};
use leveret_shovel::registry::check_import;
use leveret_storage::disk::RealDisk;

use cluster_start::Begun;
use panic_hook::AbortOnPanic;
use pid_file::PidFile;
use restart::{initial_presence, restart};
use serve::{serve, serve_control_only};

/// Tasks polled between checks of tokio's global queue, which takes the overflow of a worker's
/// local queue. With the default, overflowed tasks wait for the local queue to empty, which never
/// happens with thousands of busy connections. With 1 every task is polled in each round.
const GLOBAL_QUEUE_INTERVAL: u32 = 1;

/// Start-up error for a node that has a cluster's data but no node list, and so would run
/// standalone.
const MEMBER_NEEDS_NODE_LIST: &str = "cluster_formation.classic_config.nodes: the data directory \
    belongs to a member of a cluster, but no nodes are listed. List the cluster's nodes, identically \
    on each node, or use an empty data directory to run standalone";

/// Opens the log, writes the configuration's warnings to it, and calls [`run`].
pub(crate) fn run_loaded(loaded: Loaded) -> Result<ExitCode, String> {
    logging::start(&loaded.config.log)?;
    announce::starting();
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    let has_log_file = loaded.config.log.file.is_some();
    let result = run(loaded.config);
    // The caller prints the error to standard error, which does not reach the log file.
    if has_log_file && let Err(error) = &result {
        tracing::error!("the node exits with an error: {error}");
        log_thread::finish();
    }
    result
}

/// Runs a node until it is told to stop.
///
/// # Errors
/// Returns the reason why the node did not start or had to stop.
pub fn run(mut config: Config) -> Result<ExitCode, String> {
    let _flush_logs = log_thread::Finish;
    leveret_node::check_restrictions(&config)?;
    let threads = config.node.worker_threads.unwrap_or_else(worker_threads);
    let busy_polls = config.busy_polls();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads.max(1))
        .global_queue_interval(GLOBAL_QUEUE_INTERVAL)
        .thread_name("leveret")
        .on_thread_park(move || {
            leveret_node::release_thread_pages();
            worker::on_park(busy_polls);
        })
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start the runtime: {e}"))?;
    runtime.spawn(worker::busy_poll());
    let panic_guard = AbortOnPanic::install();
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
    let presence = initial_presence();
    let mut signals = signals();
    let reload_interval = std::time::Duration::from_millis(config.tls.reload_interval_ms);
    leveret_tls::poll_at_least_every(reload_interval);
    reset::apply(&config.node.data_dir)?;
    grow::finish(&config)?;
    rejoin::set_aside(&config.node.data_dir)?;
    let mut join_via = join::apply(&config)?;
    discovery::resolve(&mut config, !join_via.is_empty())?;
    let is_listed = !config.cluster.nodes.is_empty() || !join_via.is_empty();
    if !is_listed && join::is_member_dir(&config.node.data_dir)? {
        return Err(MEMBER_NEEDS_NODE_LIST.to_owned());
    }
    if join_via.is_empty() && replaced::may_be_member(&config)? {
        let probed = runtime.block_on(async {
            tokio::select! {
                probed = replaced::wait_before_first_start(&config) => probed.map(|()| true),
                signal = &mut signals => signal.map(|_| false),
            }
        });
        if !probed? {
            return Ok(ExitCode::SUCCESS);
        }
        join_via = join::apply(&config)?;
    }
    let (node, report, ctl, signals) = if config.cluster.nodes.is_empty() && join_via.is_empty() {
        let (node, report) =
            Node::start_with(config, memory_bytes, Arc::new(RealDisk), check_import)
                .map_err(|e| e.to_string())?;
        crate::admin::register(&node);
        node.serving_state().set(presence);
        let node = Arc::new(node);
        if !report.fresh {
            runtime.block_on(replaced::wait_before_serving(&node))?;
        }
        if let Some(presence) = node.stop().restart_state() {
            node.checkpoint_and_close_store();
            return Err(restart(presence));
        }
        if let Some(why) = replaced::refusal(&node)? {
            runtime.block_on(serve_control_only(&node, why, signals))?;
            return match node.stop().restart_state() {
                Some(presence) => Err(restart(presence)),
                None => Ok(ExitCode::SUCCESS),
            };
        }
        (node, report, None, signals)
    } else {
        let member = cluster_start::run(config, memory_bytes, join_via, presence, signals);
        match runtime.block_on(member)? {
            Begun::Serves(node, report, ctl, signals) => (node, report, Some(ctl), signals),
            Begun::Ended => return Ok(ExitCode::SUCCESS),
            Begun::Anew(presence) => {
                return Err(restart(presence));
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
            "torn end of the journal was cut: {}; nothing shows that this write was confirmed. A \
             crash or power cut causes this, and needs no action",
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
    let code = runtime.block_on(serve(node, ctl, signals, panic_guard));
    // Restart at once: from here on a termination signal would not be handled.
    if code.is_ok()
        && let Some(presence) = stop.restart_state()
    {
        return Err(restart(presence));
    }
    runtime.shutdown_timeout(Duration::from_secs(1));
    code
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
