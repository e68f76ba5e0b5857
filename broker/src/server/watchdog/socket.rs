//! The socket that answers `check_liveness`. The control socket cannot: it opens only after the
//! recovery, needs a worker, and serves a limited number of commands at a time.

use std::io::{self, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_ctl::liveness::{ALIVE, HUNG, SOCKET_NAME};
use leveret_ctl::short_socket_path;
use leveret_storage::disk::{Disk, HostDisk};

use super::probe::WorkerProbe;
use crate::admin::bind_private_socket;

/// Backoff after a failed accept, which usually means too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Dropping the socket removes its file and ends its thread.
pub(super) struct LivenessSocket {
    path: PathBuf,
    listener: Option<Arc<UnixListener>>,
}

impl LivenessSocket {
    pub(super) fn open(data_dir: &Path, probe: WorkerProbe) -> io::Result<LivenessSocket> {
        HostDisk.create_dir_all(data_dir)?;
        // A full disk may have no room even for a socket, and the probes would then kill the node.
        leveret_storage::release_start_reserve(&HostDisk, data_dir);
        let path = data_dir.join(SOCKET_NAME);
        let listener = Arc::new(bind_private_socket(&path)?);
        let accepting = Arc::downgrade(&listener);
        super::spawn(move || answer_clients(&accepting, probe))?;
        let listener = Some(listener);
        Ok(LivenessSocket { path, listener })
    }
}

impl Drop for LivenessSocket {
    fn drop(&mut self) {
        self.listener = None;
        // The thread waits for one more connection.
        let _ = short_socket_path(&self.path).and_then(|(path, _dir)| UnixStream::connect(path));
        let _ = std::fs::remove_file(&self.path);
    }
}

fn answer_clients(listener: &Weak<UnixListener>, mut probe: WorkerProbe) {
    while let Some(accepted) = listener.upgrade().map(|listener| listener.accept()) {
        match accepted {
            Ok((mut client, _)) => {
                // One byte always fits into the socket's buffer, so no client can block this thread.
                let _ = client.write_all(&[if probe.is_hung() { HUNG } else { ALIVE }]);
            }
            Err(_) => std::thread::sleep(ACCEPT_BACKOFF),
        }
    }
}
