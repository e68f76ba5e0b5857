//! The notifications of sd_notify(3): readiness, shutdown and the watchdog's keepalives.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::probe::WorkerProbe;

/// A pause of the process counts from the previous keepalive, so these are sent often.
const KEEPALIVES_PER_TIMEOUT: u32 = 10;
/// The watchdog's timeout during the start and the shutdown. No thread sends keepalives while the
/// process exits, or restarts in place and reads its configuration.
const TRANSITION_TIMEOUT: Duration = Duration::from_secs(300);

/// The service manager that has started this process. Dropping it ends the keepalives.
pub(super) struct Systemd {
    notifier: Arc<Notifier>,
    /// The unit's `WatchdogSec`.
    timeout: Option<Duration>,
}

/// Unlike `sd_notify::notify`, this keeps its socket, and so works at the open-file limit.
struct Notifier {
    socket: UnixDatagram,
    address: SocketAddr,
}

impl Notifier {
    fn send(&self, assignment: &str) {
        let line = format!("{assignment}\n");
        if let Err(error) = self.socket.send_to_addr(line.as_bytes(), &self.address) {
            tracing::debug!(%error, assignment, "cannot notify systemd");
        }
    }
}

impl Systemd {
    /// Starts the keepalives, if the unit has a watchdog. Returns `None` without `NOTIFY_SOCKET`.
    pub(super) fn from_environment(probe: WorkerProbe) -> io::Result<Option<Systemd>> {
        let Some(name) = std::env::var_os("NOTIFY_SOCKET") else {
            return Ok(None);
        };
        let address = match name.as_bytes().strip_prefix(b"@") {
            Some(name) => leveret_host::abstract_socket_address(name)?,
            None => SocketAddr::from_pathname(&name)?,
        };
        let socket = UnixDatagram::unbound()?;
        let systemd = Systemd {
            notifier: Arc::new(Notifier { socket, address }),
            timeout: sd_notify::watchdog_enabled().filter(|timeout| !timeout.is_zero()),
        };
        systemd.set_minimum_timeout(TRANSITION_TIMEOUT);
        if let Some(timeout) = systemd.timeout {
            let notifier = Arc::downgrade(&systemd.notifier);
            let interval = timeout / KEEPALIVES_PER_TIMEOUT;
            super::spawn(move || send_keepalives(&notifier, probe, interval))?;
        }
        Ok(Some(systemd))
    }

    pub(super) fn ready(&self) {
        self.set_minimum_timeout(Duration::ZERO);
        self.notifier.send("READY=1");
    }

    pub(super) fn stopping(&self, restarts: bool) {
        self.set_minimum_timeout(TRANSITION_TIMEOUT);
        // systemd would kill a restarted process after its stop timeout.
        if !restarts {
            self.notifier.send("STOPPING=1");
        }
    }

    /// Sets the watchdog's timeout to the unit's, or to `minimum` if that is longer.
    fn set_minimum_timeout(&self, minimum: Duration) {
        if let Some(timeout) = self.timeout {
            let micros = timeout.max(minimum).as_micros();
            self.notifier.send(&format!("WATCHDOG_USEC={micros}"));
        }
    }
}

fn send_keepalives(notifier: &Weak<Notifier>, mut probe: WorkerProbe, interval: Duration) {
    loop {
        match notifier.upgrade() {
            None => return,
            Some(_) if probe.is_hung() => {}
            Some(notifier) => notifier.send("WATCHDOG=1"),
        }
        std::thread::sleep(interval);
    }
}
