//! Sends one request over a node's control socket.

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use leveret_cluster::identity::RESTARTING_COMMANDS;

use super::NoReply;
use crate::protocol::{Answer, REPLY_BYTES_MAX, Reply, Request};
use crate::timeouts::STARTUP_POLL;

/// Longest socket path that is used directly (`sun_path` has 104 bytes on macOS).
const SOCKET_PATH_MAX: usize = 100;

/// How long to wait for a restarting node to listen again. Expiry is not an error: the next command
/// reports the node as unreachable.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a path that fits into a socket address, and a handle to keep open while the path is in
/// use.
pub fn short_socket_path(path: &Path) -> std::io::Result<(PathBuf, Option<File>)> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok((path.to_path_buf(), None));
    };
    if path.as_os_str().len() <= SOCKET_PATH_MAX {
        return Ok((path.to_path_buf(), None));
    }
    let (short, handle) = leveret_host::short_path_of(dir)?;
    Ok((short.join(name), handle))
}

/// Sends a request and waits up to `limit` for the reply. After a command that stops or restarts
/// the node, it also waits for that to complete.
pub fn send(socket: &Path, request: &Request, limit: Duration) -> Result<Reply, NoReply> {
    let started = Instant::now();
    let unreachable = |error| NoReply::Unreachable(socket.display().to_string(), error);
    let (path, _dir) = short_socket_path(socket).map_err(unreachable)?;
    let mut stream = UnixStream::connect(&path).map_err(unreachable)?;
    let failed = |error: std::io::Error| match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => NoReply::Timeout,
        _ => NoReply::Malformed(error.to_string()),
    };
    stream.set_write_timeout(Some(limit)).map_err(failed)?;
    stream.set_read_timeout(Some(limit)).map_err(failed)?;
    let mut line = serde_json::to_vec(request).map_err(|e| NoReply::Malformed(e.to_string()))?;
    line.push(b'\n');
    // Read even if the write fails: a node that rejects a request early sends its reason first.
    let sent = stream.write_all(&line);
    let mut reply = Vec::new();
    let mut reader = BufReader::new((&stream).take(REPLY_BYTES_MAX as u64));
    let left = limit.saturating_sub(started.elapsed());
    let left = left.max(Duration::from_millis(1));
    // macOS refuses the option if the node has already answered and closed its end.
    let _ = stream.set_read_timeout(Some(left));
    reader.read_until(b'\n', &mut reply).map_err(failed)?;
    if !reply.ends_with(b"\n") {
        sent.map_err(failed)?;
        return Err(NoReply::Malformed(
            "the node closed the connection".to_owned(),
        ));
    }
    let reply: Reply =
        serde_json::from_slice(&reply).map_err(|e| NoReply::Malformed(e.to_string()))?;
    let verb = request.verb.as_str();
    let restarts = RESTARTING_COMMANDS.contains(&verb);
    let exits = restarts || matches!(verb, "stop" | "shutdown");
    if exits && matches!(reply.result, Answer::Ok(_)) {
        // The node keeps the connection open until its process exits.
        reader.read_to_end(&mut Vec::new()).map_err(failed)?;
        let until = Instant::now() + RESTART_TIMEOUT;
        // Wait for the new process, so that the next command finds it.
        while restarts && UnixStream::connect(&path).is_err() && Instant::now() < until {
            std::thread::sleep(STARTUP_POLL);
        }
    }
    Ok(reply)
}
