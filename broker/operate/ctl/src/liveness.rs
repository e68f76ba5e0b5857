//! `check_liveness`: the client connects to the node's liveness socket, and reads one byte.

use std::io::{self, ErrorKind, Read};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use crate::args::Invocation;
use crate::protocol::{Answer, Failure, Output, Reply, VERSION, exit};
use crate::transport::{NoReply, Target, short_socket_path};

/// The name of the liveness socket, which lies beside the control socket.
pub const SOCKET_NAME: &str = "liveness.sock";
/// The answer of a node that does not hang.
pub const ALIVE: u8 = b'+';
/// The answer of a node whose workers hang.
pub const HUNG: u8 = b'-';

/// Asks the local node, and waits up to `limit` for its answer.
pub(crate) fn check(
    target: &Target,
    invocation: &Invocation,
    limit: Duration,
) -> Result<Reply, NoReply> {
    let (Target::Local(local), false) = (target, invocation.has("node")) else {
        let text = "'check_liveness' checks only a local node. Select it with --data-dir";
        return Err(NoReply::Refused(Failure::new(exit::USAGE, text)));
    };
    let path = local.socket().with_file_name(SOCKET_NAME);
    let result = match read_answer(&path, limit) {
        Ok(ALIVE) => Answer::Ok(Output::Message("The node does not hang".to_owned())),
        Ok(HUNG) => Answer::Error(Failure::new(
            exit::UNAVAILABLE,
            "the node's worker threads hang. If this repeats, kill the process and restart it",
        )),
        Ok(other) => {
            return Err(NoReply::Malformed(format!(
                "the liveness socket sent the unknown byte {other}"
            )));
        }
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(NoReply::Timeout),
        Err(error) => return Err(NoReply::Unreachable(path.display().to_string(), error)),
    };
    Ok(Reply {
        v: VERSION,
        node: "this machine".to_owned(),
        result,
    })
}

fn read_answer(path: &Path, limit: Duration) -> io::Result<u8> {
    let (path, _dir) = short_socket_path(path)?;
    let mut stream = UnixStream::connect(path)?;
    // macOS refuses the option if the node has already answered and closed its end.
    stream
        .set_read_timeout(Some(limit))
        .or_else(|_| stream.set_nonblocking(true))?;
    let mut answer = [0];
    stream.read_exact(&mut answer)?;
    Ok(answer[0])
}
