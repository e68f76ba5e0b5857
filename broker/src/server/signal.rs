//! The external events that stop the process: signals, and the exit of a parent `local-cluster`.

use std::pin::Pin;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

/// The environment variable with the parent's pid, if this process is to stop when that parent
/// exits.
pub const ENDS_WITH_VARIABLE: &str = "LEVERET_ENDS_WITH";

/// A future that resolves to the name of a termination signal. No signal is missed after its first
/// poll.
pub type Signals = Pin<Box<dyn Future<Output = Result<&'static str, String>> + Send>>;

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
                () = parent_exits() => return Ok("local-cluster exited"),
                // `leveret_tls` reloads certificates and cookies. Nothing else reacts to SIGHUP.
                _ = hup.recv() => tracing::info!("received SIGHUP; reloading any TLS certificates"),
            }
        }
    })
}

async fn parent_exits() {
    let parent = std::env::var(ENDS_WITH_VARIABLE).ok();
    let Some(parent) = parent.and_then(|id| id.parse::<u32>().ok()) else {
        return std::future::pending().await;
    };
    while std::os::unix::process::parent_id() == parent {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
