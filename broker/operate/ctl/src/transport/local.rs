//! Finds the control socket of a node on this host, and falls back to the inter-node port if
//! nothing listens on it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::inter_node::InterNodeTarget;
use super::{NoReply, local_cluster};
use crate::args::Invocation;
use crate::commands::{Property, describe};
use crate::environment::Environment;
use crate::protocol::{Failure, Reply, Request, SOCKET_NAME, exit};
use crate::tools::Tool;

/// The environment variable that names the socket.
pub(crate) const SOCKET_VARIABLE: &str = "LEVERET_CTL_SOCKET";
/// The environment variable that names the data directory.
pub const DATA_VARIABLE: &str = "LEVERET_DATA_DIR";
/// The data directory of a packaged installation.
const PACKAGE_DATA_DIR: &str = "/var/lib/leveret";
/// The data directory of a node started without configuration.
const DEFAULT_DATA_DIR: &str = "./leveret-data";
/// The places where a node on this host may be reached.
#[derive(Debug)]
pub struct LocalTarget {
    /// Default data directories, in search order.
    default_dirs: Vec<PathBuf>,
    /// The socket given by a switch or an environment variable.
    explicit_socket: Option<PathBuf>,
    /// A node's data directory, and the directory of a local cluster to use if that node is not
    /// running.
    node_and_cluster: Option<(PathBuf, PathBuf)>,
    /// The fallback when nothing listens on the socket, or the reason why it cannot be used.
    inter_node: Option<Result<InterNodeTarget, String>>,
    /// The value of `--node`.
    node: Option<String>,
}

impl LocalTarget {
    /// Locates the socket by `--socket`, `--data-dir`, the environment or the default data
    /// directories, in that order.
    ///
    /// The default of `leveret ctl` is `./leveret-data` if it exists, or else the package's
    /// directory and then that of `rabbitmq-server`. Under a RabbitMQ tool name the last two are
    /// searched in reverse order. A running local cluster is found in the given directory, and by
    /// `leveret ctl` in `./leveret-cluster`.
    pub fn of(tool: Tool, invocation: &Invocation) -> Result<LocalTarget, Failure> {
        let socket_in = |dir: &Path| dir.join(SOCKET_NAME);
        let explicit = invocation.option("socket").map(PathBuf::from);
        let explicit = explicit.or_else(|| {
            invocation
                .option("data-dir")
                .map(|d| socket_in(Path::new(d)))
        });
        let explicit = explicit.or_else(|| std::env::var_os(SOCKET_VARIABLE).map(PathBuf::from));
        let node = invocation.option("node").map(str::to_owned);
        let is_leveret = tool == Tool::Leveret;
        let has_fallback = explicit.is_none() && (!is_leveret || node.is_some());
        let environment = if has_fallback {
            Some(Environment::read().map_err(|e| Failure::new(exit::DATA_ERROR, e))?)
        } else {
            None
        };
        let in_data = || std::env::var_os(DATA_VARIABLE).map(|dir| socket_in(Path::new(&dir)));
        let default_dirs = match &environment {
            Some(environment) if !is_leveret => {
                vec![environment.data_dir(), PACKAGE_DATA_DIR.into()]
            }
            _ if explicit.is_some() || Path::new(DEFAULT_DATA_DIR).exists() => {
                vec![DEFAULT_DATA_DIR.into()]
            }
            _ => {
                // A `rabbitmq-env.conf` that cannot be run must not fail a command for another node.
                let of_rabbitmq_server = Environment::read().ok().map(|found| found.data_dir());
                let dirs = [DEFAULT_DATA_DIR, PACKAGE_DATA_DIR].map(PathBuf::from);
                dirs.into_iter().chain(of_rabbitmq_server).collect()
            }
        };
        let given_dir = match (invocation.option("data-dir"), &explicit) {
            (Some(dir), _) if !invocation.has("socket") => Some(PathBuf::from(dir)),
            (_, None) => std::env::var_os(DATA_VARIABLE).map(PathBuf::from),
            _ => None,
        };
        let node_and_cluster = match given_dir {
            Some(dir) => Some((dir.clone(), dir)),
            None => (is_leveret && explicit.is_none())
                .then(|| (DEFAULT_DATA_DIR.into(), local_cluster::DEFAULT_DIR.into())),
        };
        Ok(LocalTarget {
            node_and_cluster,
            default_dirs,
            explicit_socket: explicit.or_else(in_data),
            inter_node: environment
                .map(|environment| InterNodeTarget::of(&environment, invocation)),
            node,
        })
    }

    /// The socket path. It is resolved on each call, because a starting node may create its socket
    /// in any default directory.
    pub fn socket(&self) -> PathBuf {
        if let Some((node_dir, cluster_dir)) = &self.node_and_cluster
            && let Some(socket) = local_cluster::find(node_dir, cluster_dir, self.node.as_deref())
        {
            return socket;
        }
        if let Some(explicit_socket) = &self.explicit_socket {
            return explicit_socket.clone();
        }
        let mut sockets = self.default_dirs.iter().map(|dir| dir.join(SOCKET_NAME));
        let last = self.default_dirs.iter().rfind(|dir| dir.exists());
        let existing = sockets.find(|socket| socket.exists());
        existing.unwrap_or_else(|| {
            let dir = last.or(self.default_dirs.first());
            dir.map(|dir| dir.join(SOCKET_NAME)).unwrap_or_default()
        })
    }

    pub fn send(&self, request: &Request, limit: Duration) -> Result<Reply, NoReply> {
        let socket = self.socket();
        let (address, error) = match super::socket::send(&socket, request, limit) {
            Err(NoReply::Unreachable(address, error)) => (address, error),
            replied => return replied,
        };
        let Some(inter_node) = &self.inter_node else {
            return Err(NoReply::Unreachable(address, error));
        };
        let asked = match inter_node {
            _ if describe(&request.verb).is(Property::SocketOnly) => {
                return Err(NoReply::Unreachable(address, error));
            }
            Ok(inter_node) => inter_node.send(request, limit),
            Err(why) => Err(why.clone()),
        };
        asked.map_err(|why| match &self.node {
            None if inter_node.is_ok() => {
                let text = format!("{error}; the inter-node port failed too: {why}");
                NoReply::Unreachable(address.clone(), std::io::Error::new(error.kind(), text))
            }
            None => NoReply::Unreachable(address.clone(), error),
            Some(node) => NoReply::Refused(Failure::plain(
                exit::UNAVAILABLE,
                format!(
                    "Error: unable to perform an operation on node '{node}'. Please see diagnostics information and suggestions below.\n\n\
                     Most common reasons for this are:\n\n \
                     * Target node is not running, or cannot be reached from here\n \
                     * It has another name, or another cookie\n\n\
                     DIAGNOSTICS\n===========\n\nattempted to contact: [{node}]\n\n{node}:\n  * {why}\n  * no local node can forward the command: {address}: {error}"
                ),
            )),
        })
    }
}
