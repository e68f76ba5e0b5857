//! Tells a supervisor whether the process hangs, so that the supervisor can kill it.
//!
//! [`probe`] decides. [`systemd`] and [`socket`] report the decision, each from a thread that needs
//! no worker, no lock of the node and no disk. The node never kills itself for a hang: a stopped
//! process could not, and without a supervisor nothing would restart it.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

mod activity;
mod probe;
mod socket;
mod systemd;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use leveret_config::Config;
use tokio::runtime::Handle;

use probe::WorkerProbe;
use socket::LivenessSocket;
use systemd::Systemd;

/// The name of this module's threads.
const THREAD_NAME: &str = "watchdog";

/// The process's reports to its supervisor. Dropping it ends them. The default reports nothing.
#[derive(Default)]
pub(super) struct Watchdog {
    /// Whether the start is complete and the shutdown has not begun.
    is_started: Arc<AtomicBool>,
    systemd: Option<Systemd>,
    _socket: Option<LivenessSocket>,
}

impl Watchdog {
    /// Starts to report on `workers`. No other process may be using the data directory.
    pub(super) fn start(config: &Config, workers: &Handle) -> Result<Watchdog, String> {
        let is_started = Arc::new(AtomicBool::new(false));
        let probe = || WorkerProbe::new(workers.clone(), Arc::clone(&is_started));
        let systemd = Systemd::from_environment(probe())
            .map_err(|error| format!("cannot start the notifications to systemd: {error}"))?;
        let socket = LivenessSocket::open(&config.node.data_dir, probe()).inspect_err(|error| {
            tracing::warn!(
                %error,
                "cannot open the liveness socket; `check_liveness` fails until the next start. \
                 Check the data directory's permissions and free space"
            );
        });
        Ok(Watchdog {
            is_started,
            systemd,
            _socket: socket.ok(),
        })
    }

    /// Reports that the start is complete.
    pub(super) fn ready(&self) {
        self.is_started.store(true, Relaxed);
        if let Some(systemd) = &self.systemd {
            systemd.ready();
        }
    }

    /// Reports that the shutdown begins, and whether the process then restarts in place.
    pub(super) fn stopping(&self, restarts: bool) {
        self.is_started.store(false, Relaxed);
        if let Some(systemd) = &self.systemd {
            systemd.stopping(restarts);
        }
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    leveret_host::thread::spawn(THREAD_NAME, work).map(drop)
}
