//! The Unix socket through which `local-cluster kill` and `restart` reach the running supervisor.
//!
//! The client sends `ACTION NUMBER` and closes its side. The supervisor replies with a
//! `Result<String, String>` in JSON. Only the supervisor's user and root can use the socket.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leveret_ctl::short_socket_path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use super::nodes::Nodes;

/// The socket's name in the cluster's directory.
const SOCKET_NAME: &str = "supervisor.sock";
/// The limit on a request and on a reply.
const MESSAGE_BYTES_MAX: u64 = 4096;
/// How long the supervisor waits for a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the client waits for a reply. It includes the shutdown of a node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The listening socket. Dropping it removes its file.
pub(super) struct Control {
    listener: UnixListener,
    path: PathBuf,
}

impl Control {
    /// Listens in `dir`. Fails if another supervisor does.
    pub(super) fn bind(dir: &Path) -> Result<Control, String> {
        if connect(dir).is_ok() {
            let dir = dir.display();
            return Err(format!(
                "a local cluster is already running in {dir}. Stop it, or choose another --dir and --base-port"
            ));
        }
        let path = dir.join(SOCKET_NAME);
        // A killed supervisor leaves its file behind.
        let _ = std::fs::remove_file(&path);
        let listener = short_socket_path(&path).and_then(|(short, _dir)| {
            let listener = UnixListener::bind(short)?;
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
            Ok(listener)
        });
        let listener = listener.map_err(|e| format!("cannot listen on {}: {e}", path.display()))?;
        Ok(Control { listener, path })
    }

    /// Waits for a client. Cancel-safe.
    pub(super) async fn accept(&self) -> Option<UnixStream> {
        Some(self.listener.accept().await.ok()?.0)
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Carries out one client's request.
pub(super) async fn serve(mut client: UnixStream, nodes: &mut Nodes<'_>) {
    let mut request = String::new();
    let mut limited = (&mut client).take(MESSAGE_BYTES_MAX);
    let read = tokio::time::timeout(REQUEST_TIMEOUT, limited.read_to_string(&mut request));
    if !matches!(read.await, Ok(Ok(_))) {
        return;
    }
    let (action, number) = request.split_once(' ').unwrap_or_default();
    let reply = match (action, number.parse()) {
        ("kill", Ok(number)) => nodes.kill(number).await,
        ("restart", Ok(number)) => nodes.restart(number).await,
        _ => Err("the running local cluster does not know this request".to_owned()),
    };
    let reply = serde_json::json!(reply).to_string();
    // The client may have exited.
    let _ = client.write_all(reply.as_bytes()).await;
}

fn connect(dir: &Path) -> std::io::Result<std::os::unix::net::UnixStream> {
    let (path, _dir) = short_socket_path(&dir.join(SOCKET_NAME))?;
    std::os::unix::net::UnixStream::connect(path)
}

/// Asks the supervisor in `dir` to kill or restart a node, and returns its reply.
pub(super) fn send(dir: &Path, action: &str, number: u16) -> Result<String, String> {
    let mut stream = connect(dir).map_err(|e| {
        format!(
            "cannot reach a local cluster in {}: {e}. Start one, or name its directory with --dir",
            dir.display()
        )
    })?;
    let mut exchange = || -> std::io::Result<Result<String, String>> {
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        write!(stream, "{action} {number}")?;
        stream.shutdown(std::net::Shutdown::Write)?;
        Ok(serde_json::from_reader((&stream).take(MESSAGE_BYTES_MAX))?)
    };
    exchange().map_err(|e| format!("no reply from the local cluster: {e}"))?
}
