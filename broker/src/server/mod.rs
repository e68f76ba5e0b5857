//! The server process: the runtime, logs, signals, pid file and restarts around [`run_node`].

mod announce;
pub(crate) mod cluster_start;
pub(crate) mod discovery;
pub(crate) mod embedded;
mod ephemeral;
mod lifecycle;
mod listeners;
mod panic_hook;
mod pid_file;
mod restart;
mod runtime;
mod serve;
mod signal;
mod watchdog;

use crate::logging;
pub(crate) use ephemeral::Ephemeral;
pub use leveret_node::STOPPED;
pub use leveret_transport::{dial, serve_stream};
pub use lifecycle::{Exit, Frontend, run_node};
pub(crate) use signal::ENDS_WITH_VARIABLE;
pub(crate) use signal::handle_early_signals;
pub use signal::{Signals, signals};

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use leveret_config::Config;
use leveret_node::Node;
use leveret_node::data_dir::reset;
use leveret_storage::disk::{Disk, HostDisk};
use parking_lot::Mutex;

use crate::admin::CtlServer;
use crate::management::{self, Management};
use panic_hook::AbortOnPanic;
use pid_file::PidFile;
use restart::{initial_presence, restart};
use runtime::WorkerRuntime;
use watchdog::Watchdog;

/// The interfaces of a real process: the control socket, HTTP and the reports to its supervisor.
#[derive(Default)]
struct Process<'a> {
    panic_guard: Mutex<Option<AbortOnPanic>>,
    ephemeral: Option<&'a Ephemeral>,
    watchdog: Watchdog,
}

impl Frontend for Process<'_> {
    fn control(&self, node: &Arc<Node>) -> Result<CtlServer, String> {
        CtlServer::start(node).map_err(|e| format!("cannot listen for control commands: {e}"))
    }

    fn http(&self, node: &Arc<Node>) -> Result<Option<Management>, String> {
        management::start(node, &tokio::runtime::Handle::current()).map(Some)
    }

    fn disk(&self) -> Arc<dyn Disk> {
        match self.ephemeral {
            Some(ephemeral) => ephemeral.disk(),
            None => Arc::new(HostDisk),
        }
    }

    fn listening(&self, node: &Node) {
        if let Some(ephemeral) = self.ephemeral {
            ephemeral.announce(node);
        }
    }

    fn ready(&self) {
        self.watchdog.ready();
    }

    fn stopping(&self, restarts: bool) {
        self.panic_guard.lock().take();
        self.watchdog.stopping(restarts);
    }
}

/// Opens the log, writes the configuration's warnings to it, and runs the node.
pub(crate) fn run_loaded(config: Config) -> Result<ExitCode, String> {
    run_loaded_as(config, None)
}

/// Like [`run_loaded`], for a node that may be ephemeral.
pub(crate) fn run_loaded_as(
    config: Config,
    ephemeral: Option<&Ephemeral>,
) -> Result<ExitCode, String> {
    logging::start(&config)?;
    announce::starting(leveret_node::worker_threads(&config));
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    let has_log_file =
        config.log.file.is_some() || config.log.syslog.is_on || config.log.journald.is_on;
    let result = run_as(config, ephemeral);
    // The caller prints the error to standard error, which does not reach the log file.
    if has_log_file && let Err(error) = &result {
        tracing::error!("the node exits with an error: {error}");
        logging::thread::finish();
    }
    result
}

#[allow(clippy::disallowed_methods, reason = "only in a real process")]
fn run_as(config: Config, ephemeral: Option<&Ephemeral>) -> Result<ExitCode, String> {
    let _flush_logs = logging::thread::Finish;
    leveret_cluster::ticks::align_beats();
    let runtime = prepare(&config)?;
    let panic_guard = Mutex::new(Some(AbortOnPanic::install()));
    // Check the lock first: a second process started by mistake would overwrite the running node's
    // pid file and then remove it.
    reset::check_unlocked(&config.node.data_dir).map_err(|e| e.to_string())?;
    let pid_file = config.node.pid_file.as_deref().map(PidFile::write);
    let _pid_file = pid_file.transpose()?;
    let presence = initial_presence();
    let signals = match ephemeral {
        // A signal during the start must not leave the data directory behind.
        Some(ephemeral) => {
            let _context = runtime.handle().enter();
            signal::listen(Some(ephemeral.parent()))?
        }
        None => signals(),
    };
    let process = Process {
        panic_guard,
        ephemeral,
        watchdog: Watchdog::start(&config, runtime.handle())?,
    };
    let exit =
        run_node(config, presence, signals, runtime.handle(), &process).map_err(|e| e.to_string());
    // Restart at once: from here on a termination signal would not be handled.
    if let Ok(Exit::Restart(presence)) = exit {
        return Err(restart(
            presence,
            ephemeral.map(Ephemeral::restart_variable),
        ));
    }
    drop(process);
    runtime.shut_down(Duration::from_secs(1));
    exit.map(|_| ExitCode::SUCCESS)
}

/// Takes the steps that precede a node's run in any real process, and returns its runtime.
#[allow(clippy::disallowed_methods, reason = "only in a real process")]
fn prepare(config: &Config) -> Result<WorkerRuntime, String> {
    leveret_node::check_restrictions(config)?;
    for ignored in &config.ignored {
        tracing::info!(
            key = ignored.key,
            origin = ignored.origin,
            "setting has no effect: {}",
            ignored.why
        );
    }
    leveret_tls::poll_at_least_every(Duration::from_millis(config.tls.reload_interval_ms));
    WorkerRuntime::start(config).map_err(|e| format!("cannot start the runtime: {e}"))
}
