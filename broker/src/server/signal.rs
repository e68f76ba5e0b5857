//! The external events that stop the process or reload its configuration: signals, and the exit of
//! the parent process.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use leveret_node::Node;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

/// The environment variable with the parent's pid, if this process is to stop when that parent
/// exits.
pub(crate) const ENDS_WITH_VARIABLE: &str = "LEVERET_ENDS_WITH";

/// A future that resolves to the name of a termination signal. No signal is missed after its first
/// poll.
pub type Signals = Pin<Box<dyn Future<Output = Result<&'static str, String>> + Send>>;

/// How often a process that ends with its parent checks on it.
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Set until the node listens for termination signals.
static IS_UNHANDLED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Set by a SIGHUP that arrives before the node listens for signals.
static HAS_EARLY_HANGUP: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Keeps a SIGHUP that arrives during the start or during a reload.
static HANGUP: Notify = Notify::const_new();

/// Reloads the configuration after each SIGHUP. Never returns.
pub(super) async fn reload_on_hangup(node: &Arc<Node>) {
    loop {
        HANGUP.notified().await;
        let node = Arc::clone(node);
        // The reload logs its result.
        let _ = leveret_host::spawn_blocking(move || crate::reload::run(&node)).await;
    }
}

/// Handles the signals that arrive before the node listens for them. A SIGHUP waits for the node.
/// A termination signal ends the first process of a container, as it ends any other process: Linux
/// discards a signal for which process 1 has no handler.
pub(crate) fn handle_early_signals() -> Result<(), String> {
    let failed = |error| format!("cannot listen for signals: {error}");
    signal_hook::flag::register(SIGHUP, Arc::clone(&HAS_EARLY_HANGUP)).map_err(failed)?;
    if std::process::id() == 1 {
        for signal in [SIGTERM, SIGINT] {
            let is_unhandled = Arc::clone(&IS_UNHANDLED);
            signal_hook::flag::register_conditional_shutdown(signal, 128 + signal, is_unhandled)
                .map_err(failed)?;
        }
    }
    Ok(())
}

/// Listens for SIGTERM, SIGINT and the exit of the parent that `ENDS_WITH_VARIABLE` names.
pub fn signals() -> Signals {
    let parent = std::env::var(ENDS_WITH_VARIABLE).ok();
    let parent = parent.and_then(|id| id.parse().ok());
    Box::pin(async move { listen(parent)?.await })
}

/// Like [`signals`], but misses no signal after this call. It needs the context of a runtime.
pub(super) fn listen(parent: Option<u32>) -> Result<Signals, String> {
    let listen = |kind| signal(kind).map_err(|e| format!("cannot listen for signals: {e}"));
    let mut term = listen(SignalKind::terminate())?;
    let mut int = listen(SignalKind::interrupt())?;
    let mut hup = listen(SignalKind::hangup())?;
    IS_UNHANDLED.store(false, Ordering::SeqCst);
    if HAS_EARLY_HANGUP.swap(false, Ordering::SeqCst) {
        HANGUP.notify_one();
    }
    Ok(Box::pin(async move {
        loop {
            tokio::select! {
                _ = term.recv() => return Ok("SIGTERM"),
                _ = int.recv() => return Ok("SIGINT"),
                () = exit_of(parent) => return Ok("the parent process exited"),
                // `leveret_tls` has a handler of its own for certificates and cookies.
                _ = hup.recv() => {
                    tracing::info!("received SIGHUP; reloading the configuration and certificates");
                    HANGUP.notify_one();
                }
            }
        }
    }))
}

/// Polls `signals` once, so that a signal no longer kills the process. A node calls this before it
/// opens a client port or reports that it has started.
pub(super) async fn armed(mut signals: Signals) -> Signals {
    tokio::select! {
        biased;
        signal = &mut signals => Box::pin(std::future::ready(signal)),
        () = std::future::ready(()) => signals,
    }
}

async fn exit_of(parent: Option<u32>) {
    let Some(parent) = parent else {
        return std::future::pending().await;
    };
    while std::os::unix::process::parent_id() == parent {
        tokio::time::sleep(PARENT_POLL_INTERVAL).await;
    }
}
