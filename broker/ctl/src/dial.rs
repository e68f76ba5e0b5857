//! Selects the target node and sends it one request.
//!
//! A local node is reached through its control socket, with the inter-node port as a fallback.
//! `--uri` selects a node's HTTP API instead.

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use leveret_cluster::identity::RESTARTING_COMMANDS;

use super::args::Invocation;
use super::client::STARTUP_POLL;
use super::distant::Distant;
use super::protocol::{Answer, Failure, REPLY_BYTES_MAX, Reply, Request, exit};
use super::remote::{self, Remote};
use super::tools::Tool;
use crate::environment::Environment;
use crate::protocol::{ONLY_HERE, SOCKET_NAME};

/// The environment variable that names the socket.
pub const SOCKET_VARIABLE: &str = "LEVERET_CTL_SOCKET";
/// The environment variable that names the data directory.
pub const DATA_VARIABLE: &str = "LEVERET_DATA_DIR";
/// The data directory of a packaged installation.
const PACKAGED: &str = "/var/lib/leveret";
/// The data directory of a node started without configuration.
const DEFAULT: &str = "./leveret-data";
/// Longest socket path that is used directly (`sun_path` has 108 bytes).
const SOCKET_PATH_MAX: usize = 100;

/// Whether the command line locates the node. The environment is then ignored.
pub fn is_told(invocation: &Invocation) -> bool {
    ["socket", "data-dir", "uri"]
        .iter()
        .any(|name| invocation.has(name))
}

/// The places where a node on this host may be reached.
#[derive(Debug)]
pub struct Here {
    /// Default data directories, in search order.
    usual: Vec<PathBuf>,
    /// The socket given by a switch or an environment variable.
    named: Option<PathBuf>,
    /// The fallback when nothing listens on the socket, or the reason why it cannot be used.
    distant: Option<Result<Distant, String>>,
    /// The value of `--node`.
    node: Option<String>,
}

impl Here {
    /// Locates the socket by `--socket`, `--data-dir`, the environment or the default data
    /// directories, in that order.
    ///
    /// The default of `leveret ctl` is `./leveret-data` if it exists, or else the package's
    /// directory. Under a RabbitMQ tool name the defaults are the directory of `rabbitmq-server`,
    /// then the package's.
    fn of(tool: Tool, invocation: &Invocation) -> Result<Here, Failure> {
        let of_dir = |dir: &Path| dir.join(SOCKET_NAME);
        let told = invocation.option("socket").map(PathBuf::from);
        let told = told.or_else(|| invocation.option("data-dir").map(|d| of_dir(Path::new(d))));
        let told = told.or_else(|| std::env::var_os(SOCKET_VARIABLE).map(PathBuf::from));
        let node = invocation.option("node").map(str::to_owned);
        let own = tool == Tool::Leveret;
        let asks_others = told.is_none() && (!own || node.is_some());
        let environment = match asks_others {
            true => Some(Environment::read().map_err(|e| Failure::new(exit::DATA_ERROR, e))?),
            false => None,
        };
        let in_data = || std::env::var_os(DATA_VARIABLE).map(|dir| of_dir(Path::new(&dir)));
        let usual = match &environment {
            Some(environment) if !own => vec![environment.data_dir(), PACKAGED.into()],
            _ if Path::new(DEFAULT).exists() || !Path::new(PACKAGED).exists() => {
                vec![DEFAULT.into()]
            }
            _ => vec![PACKAGED.into()],
        };
        Ok(Here {
            usual,
            named: told.or_else(in_data),
            distant: environment.map(|environment| Distant::of(&environment, invocation)),
            node,
        })
    }

    /// The socket path. It is resolved on each call, because a starting node may create its socket
    /// in any default directory.
    fn socket(&self) -> PathBuf {
        if let Some(named) = &self.named {
            return named.clone();
        }
        let mut sockets = self.usual.iter().map(|dir| dir.join(SOCKET_NAME));
        let last = self.usual.iter().rfind(|dir| dir.exists());
        let there = sockets.find(|socket| socket.exists());
        there.unwrap_or_else(|| {
            let dir = last.or(self.usual.first());
            dir.map(|dir| dir.join(SOCKET_NAME)).unwrap_or_default()
        })
    }

    fn ask(&self, request: &Request, limit: Duration) -> Result<Reply, NoReply> {
        let socket = self.socket();
        let (place, error) = match ask_here(&socket, request, limit) {
            Err(NoReply::Unreachable(place, error)) => (place, error),
            replied => return replied,
        };
        let Some(distant) = &self.distant else {
            return Err(NoReply::Unreachable(place, error));
        };
        let asked = match distant {
            _ if ONLY_HERE.contains(&request.verb.as_str()) => {
                return Err(NoReply::Unreachable(place, error));
            }
            Ok(distant) => distant.ask(request, limit),
            Err(why) => Err(why.clone()),
        };
        asked.map_err(|why| match &self.node {
            None if distant.is_ok() => {
                let text = format!("{error}; and nobody is reached with the cookie: {why}");
                NoReply::Unreachable(place.clone(), std::io::Error::new(error.kind(), text))
            }
            None => NoReply::Unreachable(place.clone(), error),
            Some(node) => NoReply::Refused(Failure::plain(
                exit::UNAVAILABLE,
                format!(
                    "Error: unable to perform an operation on node '{node}'. Please see diagnostics information and suggestions below.\n\n\
                     Most common reasons for this are:\n\n \
                     * Target node is not running, or cannot be reached from here\n \
                     * It has another name, or another cookie\n\n\
                     DIAGNOSTICS\n===========\n\nattempted to contact: [{node}]\n\n{node}:\n  * {why}\n  * no node here to ask: {place}: {error}"
                ),
            )),
        })
    }
}

/// Returns a path that fits into a socket address, and a handle to keep open while the path is in
/// use. A path that is too long is reached through its open directory in `/proc/self/fd`.
pub fn reachable(path: &Path) -> std::io::Result<(PathBuf, Option<File>)> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok((path.to_path_buf(), None));
    };
    if path.as_os_str().len() <= SOCKET_PATH_MAX {
        return Ok((path.to_path_buf(), None));
    }
    let dir = File::open(dir)?;
    let short = Path::new("/proc/self/fd")
        .join(dir.as_raw_fd().to_string())
        .join(name);
    Ok((short, Some(dir)))
}

/// How long to wait for a restarting node to listen again. Expiry is not an error: the next command
/// reports the node as unreachable.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The node that receives the request.
#[derive(Debug)]
pub enum Target {
    /// A node on this host, with the inter-node port as a fallback.
    Here(Here),
    /// A node reached through its HTTP API.
    Remote(Remote),
}

impl Target {
    /// The target named by the command line or the environment.
    ///
    /// # Errors
    /// Fails if the URI or its credentials are invalid, or if `rabbitmq-env.conf` cannot be run.
    pub fn of(tool: Tool, invocation: &Invocation) -> Result<Target, Failure> {
        Ok(match remote::of(invocation)? {
            Some(remote) => Target::Remote(remote),
            None => Target::Here(Here::of(tool, invocation)?),
        })
    }

    /// The socket path or URL, for messages.
    pub fn place(&self) -> String {
        match self {
            Target::Here(here) => here.socket().display().to_string(),
            Target::Remote(remote) => remote.place(),
        }
    }
}

/// The reason why a request got no reply.
pub enum NoReply {
    /// The connection to this socket path or URL failed.
    Unreachable(String, std::io::Error),
    /// The HTTP API rejected the request, or the named node cannot be reached.
    Refused(Failure),
    /// The request timed out.
    Late,
    /// The response is missing or malformed.
    Garbled(String),
}

/// Sends a request and waits up to `limit` for the reply.
///
/// # Errors
/// Returns the reason why there is no reply.
pub fn ask(target: &Target, request: &Request, limit: Duration) -> Result<Reply, NoReply> {
    match target {
        Target::Here(here) => here.ask(request, limit),
        Target::Remote(remote) => remote.ask(request, limit),
    }
}

fn ask_here(socket: &Path, request: &Request, limit: Duration) -> Result<Reply, NoReply> {
    let started = Instant::now();
    let unreachable = |error| NoReply::Unreachable(socket.display().to_string(), error);
    let (path, _dir) = reachable(socket).map_err(unreachable)?;
    let mut stream = UnixStream::connect(&path).map_err(unreachable)?;
    let failed = |error: std::io::Error| match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => NoReply::Late,
        _ => NoReply::Garbled(error.to_string()),
    };
    stream.set_write_timeout(Some(limit)).map_err(failed)?;
    let mut line = serde_json::to_vec(request).map_err(|e| NoReply::Garbled(e.to_string()))?;
    line.push(b'\n');
    // Read even if the write fails: a node that rejects a request early sends its reason first.
    let sent = stream.write_all(&line);
    let mut reply = Vec::new();
    let mut reader = BufReader::new((&stream).take(REPLY_BYTES_MAX as u64));
    let left = limit.saturating_sub(started.elapsed());
    let left = left.max(Duration::from_millis(1));
    stream.set_read_timeout(Some(left)).map_err(failed)?;
    reader.read_until(b'\n', &mut reply).map_err(failed)?;
    if !reply.ends_with(b"\n") {
        sent.map_err(failed)?;
        return Err(NoReply::Garbled("the node hung up".to_owned()));
    }
    let reply: Reply =
        serde_json::from_slice(&reply).map_err(|e| NoReply::Garbled(e.to_string()))?;
    let verb = request.verb.as_str();
    let begins_anew = RESTARTING_COMMANDS.contains(&verb);
    let ends = begins_anew || matches!(verb, "stop" | "shutdown");
    if ends && matches!(reply.result, Answer::Ok(_)) {
        // The node keeps the connection open until its process exits.
        reader.read_to_end(&mut Vec::new()).map_err(failed)?;
        let until = Instant::now() + BEGIN_TIMEOUT;
        // Wait for the new process, so that the next command finds it.
        while begins_anew && UnixStream::connect(&path).is_err() && Instant::now() < until {
            std::thread::sleep(STARTUP_POLL);
        }
    }
    Ok(reply)
}
