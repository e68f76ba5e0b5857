//! The names and directories of the nodes of `leveret local-cluster`, by which the CLI finds them.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use super::short_socket_path;
use crate::protocol::SOCKET_NAME;

/// The default directory of a local cluster.
pub const DEFAULT_DIR: &str = "leveret-cluster";
/// The variable in which a node gets the absolute path of its cluster's directory.
pub const DIR_VARIABLE: &str = "LEVERET_LOCAL_CLUSTER";
/// The maximum number of nodes.
pub const NODES_MAX: u16 = 9;

/// The name of a node. Nodes are numbered from 1.
pub fn node_name(number: u16) -> String {
    format!("leveret{number}@127.0.0.1")
}

/// The data directory of a node.
pub fn node_dir(cluster_dir: &Path, number: u16) -> PathBuf {
    cluster_dir.join(format!("node{number}"))
}

/// The number of the node with this name. The part before the `@` is enough.
pub fn node_number(name: &str) -> Option<u16> {
    let names = [name.to_owned(), format!("{name}@127.0.0.1")];
    (1..=NODES_MAX).find(|number| names.contains(&node_name(*number)))
}

/// The control socket of the first running node: the one called `name`, the standalone node in
/// `standalone_dir`, or any node of the cluster. `None` if `cluster_dir` holds no local cluster.
pub(super) fn find(
    standalone_dir: &Path,
    cluster_dir: &Path,
    name: Option<&str>,
) -> Option<PathBuf> {
    let dir_of = |number| node_dir(cluster_dir, number);
    if !(1..=NODES_MAX).any(|number| dir_of(number).is_dir()) {
        return None;
    }
    let named = name.and_then(node_number).map(dir_of);
    let dirs = named.into_iter().chain([standalone_dir.to_owned()]);
    dirs.chain((1..=NODES_MAX).map(dir_of))
        .map(|dir| dir.join(SOCKET_NAME))
        // A killed node leaves its socket file behind.
        .find(|socket| {
            short_socket_path(socket).is_ok_and(|(path, _dir)| UnixStream::connect(path).is_ok())
        })
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn first_running_node_is_found() {
        let root = tempfile::tempdir().unwrap();
        let (standalone, cluster) = (root.path().join("data"), root.path().join("cluster"));
        let listen = |dir: &Path| {
            std::fs::create_dir_all(dir).unwrap();
            UnixListener::bind(dir.join(SOCKET_NAME)).unwrap()
        };
        let found = |name| Some(find(&standalone, &cluster, name)?.parent()?.to_owned());
        let node = |number| node_dir(&cluster, number);
        drop(listen(&node(1)));
        assert_eq!(found(None), None);
        let _running = [listen(&node(2)), listen(&node(3))];
        assert_eq!(found(None), Some(node(2)));
        assert_eq!(found(Some("leveret1")), Some(node(2)));
        let _standalone = listen(&standalone);
        assert_eq!(found(None), Some(standalone.clone()));
        assert_eq!(found(Some("leveret3")), Some(node(3)));
        assert_eq!(found(Some("leveret3@127.0.0.1")), Some(node(3)));
    }
}
