//! The control socket: accepts local CLI clients and serves each in its own task.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leveret_audit::{Action, Origin, Verdict, Via};
use leveret_ctl::long_output::write_reply;
use leveret_ctl::protocol::{Failure, REQUEST_BYTES_MAX, Reply, Request, SOCKET_NAME, exit};
use leveret_ctl::short_socket_path;
use leveret_node::Node;
use leveret_node::panic_scope::read_only;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::handlers::{Handled, Stream};
use super::{audit, dispatch};

/// Maximum concurrent clients. Further clients wait in the listen backlog.
const SESSIONS_MAX: usize = 16;
/// Timeout for a client to send its request, and again to read the reply.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The control socket of a running node. Dropping it removes the socket file.
#[derive(Debug)]
pub struct CtlServer {
    /// The socket's path and the task that accepts on it.
    socket: Option<(PathBuf, JoinHandle<()>)>,
    stop: Arc<Notify>,
}

/// Runs control commands inside the node's process, as a client of the socket would.
#[derive(Clone)]
pub struct Control {
    node: Arc<Node>,
    stop: Arc<Notify>,
}

impl Control {
    /// Runs a command. A long output blocks the calling task.
    pub async fn call(&self, request: Request) -> Reply {
        let origin = || Origin::new(Via::Cli, "leveret", "the node's process");
        let result = answer(Arc::clone(&self.node), origin, request).await;
        if result.as_ref().is_ok_and(|(_, handled)| handled.stop) {
            self.stop.notify_one();
        }
        dispatch::reply(&self.node, result)
    }
}

impl CtlServer {
    /// Opens the socket in the node's data directory.
    ///
    /// # Errors
    /// Fails if the socket cannot be created.
    pub fn start(node: &Arc<Node>) -> Result<CtlServer, String> {
        let path = node.config().node.data_dir.join(SOCKET_NAME);
        let listener = listen(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        let stop = Arc::new(Notify::new());
        let accepting = leveret_host::spawn(accept(listener, Arc::clone(node), Arc::clone(&stop)));
        let socket = Some((path, accepting));
        Ok(CtlServer { socket, stop })
    }

    /// Accepts commands only through the returned [`Control`].
    pub fn without_socket(node: &Arc<Node>) -> (CtlServer, Control) {
        let stop = Arc::default();
        let control = Control {
            node: Arc::clone(node),
            stop: Arc::clone(&stop),
        };
        (CtlServer { socket: None, stop }, control)
    }

    /// Waits until a client asks the node to stop. That client's connection stays open until the
    /// process exits.
    pub(crate) async fn stop_requested(&self) {
        self.stop.notified().await;
    }
}

impl Drop for CtlServer {
    #[allow(clippy::disallowed_methods, reason = "only in a real process")]
    fn drop(&mut self) {
        let Some((path, accepting)) = &self.socket else {
            return;
        };
        accepting.abort();
        if let Err(error) = std::fs::remove_file(path) {
            tracing::debug!(%error, "the control socket was not removed");
        }
    }
}

fn listen(path: &std::path::Path) -> std::io::Result<UnixListener> {
    let listener = bind_private_socket(path)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Binds a socket for the node's user. This process owns the data directory, so an existing socket
/// file is stale.
#[allow(clippy::disallowed_methods, reason = "only in a real process")]
pub(crate) fn bind_private_socket(path: &std::path::Path) -> std::io::Result<net::UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let (short, _dir) = short_socket_path(path)?;
    let listener = net::UnixListener::bind(short)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// This process's uid, read from the owner of a file that it has just created.
#[allow(clippy::disallowed_methods, reason = "only in a real process")]
fn own_uid(path: &std::path::Path) -> Option<u32> {
    use std::os::unix::fs::MetadataExt;
    Some(std::fs::metadata(path).ok()?.uid())
}

async fn accept(listener: UnixListener, node: Arc<Node>, stop: Arc<Notify>) {
    /// Backoff after a failed accept, which usually means too many open files.
    const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);
    let uid = own_uid(&node.config().node.data_dir.join(SOCKET_NAME));
    let sessions = Arc::new(Semaphore::new(SESSIONS_MAX));
    loop {
        let Ok(permit) = Arc::clone(&sessions).acquire_owned().await else {
            return;
        };
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot accept on the control socket; retrying. Check the open-file limit"
                );
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let Ok(peer) = stream.peer_cred() else {
            continue;
        };
        if Some(peer.uid()) != uid && peer.uid() != 0 {
            let (origin, action) = (audit::local_origin(peer), Action::named("connect"));
            node.audit().record(
                origin,
                action,
                Verdict::Refused,
                "not root or the node's user",
            );
            tracing::warn!(
                uid = peer.uid(),
                "refused a command from another system user. Run the command as root or as the \
                 node's user"
            );
            continue;
        }
        let (node, stop) = (Arc::clone(&node), Arc::clone(&stop));
        leveret_host::spawn(async move {
            serve(stream, peer, node, &stop).await;
            drop(permit);
        });
    }
}

async fn serve(mut stream: UnixStream, peer: UCred, node: Arc<Node>, stop: &Notify) {
    let mut handled = match read(&mut stream).await {
        Ok(Some(request)) => {
            answer(
                Arc::clone(&node),
                move || audit::local_origin(peer),
                request,
            )
            .await
        }
        Ok(None) => return,
        Err(failure) => Err(failure),
    };
    if let Ok((name, handled)) = &mut handled
        && let Some(output) = handled.stream.take()
    {
        let name = std::mem::take(name);
        if send_streamed(stream, node, name, output).await.is_err() {
            tracing::debug!("a client of the control socket did not take its reply");
        }
        return;
    }
    let stopping = handled.as_ref().is_ok_and(|(_, handled)| handled.stop);
    let reply = dispatch::reply(&node, handled);
    let Ok(mut line) = serde_json::to_vec(&reply) else {
        return;
    };
    line.push(b'\n');
    let written = timeout(CLIENT_TIMEOUT, stream.write_all(&line)).await;
    if stopping {
        stop.notify_one();
        std::future::pending::<()>().await;
    }
    if !matches!(written, Ok(Ok(()))) {
        tracing::debug!("a client of the control socket did not take its reply");
    }
}

/// Shuts a socket down when it is dropped.
struct ShutdownOnDrop(net::UnixStream);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        // The client may have closed the socket.
        let _ = self.0.shutdown(std::net::Shutdown::Both);
    }
}

/// Runs [`write_streamed`] on a blocking thread. A stopping node drops this future, which releases
/// that thread even if the client does not read.
async fn send_streamed(
    stream: UnixStream,
    node: Arc<Node>,
    name: String,
    output: Stream,
) -> std::io::Result<()> {
    let stream = stream.into_std()?;
    let _shutdown = ShutdownOnDrop(stream.try_clone()?);
    let write = move || read_only(|| write_streamed(stream, &node, &name, output));
    leveret_host::spawn_blocking(write).await?
}

/// Writes the line of a successful [`Reply`] around a streamed output. Blocks.
fn write_streamed(
    stream: net::UnixStream,
    node: &Node,
    name: &str,
    output: Stream,
) -> std::io::Result<()> {
    use std::io::Write;
    stream.set_nonblocking(false)?;
    stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let mut out = std::io::BufWriter::with_capacity(64 << 10, stream);
    write_reply(&mut out, name, |out| output.write(node, out))?;
    out.write_all(b"\n")?;
    out.flush()
}

/// Reads the request. Returns `None` if the client disconnects without sending anything.
async fn read(stream: &mut UnixStream) -> Result<Option<Request>, Failure> {
    let malformed = |why: String| Failure::new(exit::SOFTWARE, format!("bad request: {why}"));
    let mut line = Vec::new();
    let mut reader = BufReader::new(stream.take(REQUEST_BYTES_MAX as u64));
    match timeout(CLIENT_TIMEOUT, reader.read_until(b'\n', &mut line)).await {
        Err(_) => {
            return Err(malformed(
                "the client did not send its command in time".to_owned(),
            ));
        }
        Ok(Err(error)) => return Err(malformed(error.to_string())),
        Ok(Ok(0)) => return Ok(None),
        Ok(Ok(_)) => {}
    }
    if !line.ends_with(b"\n") {
        let why = if line.len() >= REQUEST_BYTES_MAX {
            format!("longer than {REQUEST_BYTES_MAX} bytes")
        } else {
            "it does not end with a newline".to_owned()
        };
        return Err(malformed(why));
    }
    let request = Request::parse(&line).ok_or_else(|| {
        malformed("not a request in the JSON format of the control protocol".to_owned())
    })?;
    dispatch::check_version(&request)?;
    Ok(Some(request))
}

/// Runs or forwards a command. Returns the name of the node that ran it, and the result.
async fn answer(
    node: Arc<Node>,
    origin: impl FnOnce() -> Origin + Send + 'static,
    request: Request,
) -> Result<(String, Handled), Failure> {
    let verb = request.verb.clone();
    // Long queue lists and large imports would block a runtime worker.
    let handled = leveret_host::spawn_blocking(move || {
        audit::run(&node, &request, origin, || dispatch::run(&node, &request))
    });
    handled.await.map_err(|error| {
        if error.is_cancelled() {
            return Failure::new(exit::UNAVAILABLE, "the node is stopping; nothing was done");
        }
        tracing::error!(
            verb,
            %error,
            "a control command panicked; it may have been applied in part. Report a bug with \
             this log"
        );
        Failure::new(exit::SOFTWARE, "the command failed; see the node's log")
    })?
}
