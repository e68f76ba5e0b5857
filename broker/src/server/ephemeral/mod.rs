//! `leveret server --ephemeral`: a standalone node for a test suite.
//!
//! The node keeps its data in a temporary directory and does not sync them. It listens on free
//! ports, prints its URLs when it is ready, and stops when its parent process exits. A restart in
//! place, as after `reset`, keeps the directory and the ports, and prints nothing.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

pub(super) mod directory;
pub(super) mod endpoints;
pub(super) mod unsynced;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

use leveret_config::{Config, PeerDiscovery};
use leveret_node::Node;
use leveret_storage::disk::Disk;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use directory::Directory;

/// The variable that carries the [`State`] across a restart in place, as JSON.
const STATE_VARIABLE: &str = "LEVERET_EPHEMERAL_STATE";

pub(super) const DATA_DIR_KEY: &str = "leveret.data_dir";

/// A test often leaves a blocking client behind, which never acknowledges the close.
pub(super) const SHORT_SHUTDOWN: (&str, &str) = ("leveret.shutdown_timeout", "100");

/// The start waits until the first segment is filled with zeros.
pub(super) const SMALL_SEGMENTS: (&str, &str) = ("journal.segment_size_bytes", "4MiB");

/// The defaults that differ from those of `leveret server`.
const DEFAULTS: [(&str, &str); 3] = [
    ("log.console.level", "warning"),
    SHORT_SHUTDOWN,
    SMALL_SEGMENTS,
];

/// The values that outlast a restart in place.
#[derive(Clone, Serialize, Deserialize)]
struct State {
    /// This process. Another process that inherits the variable ignores it.
    pid: u32,
    parent: u32,
    dir: PathBuf,
    /// The port of each listener, by RabbitMQ's name. It is empty until the URLs are printed.
    ports: BTreeMap<String, u16>,
}

/// The resources of an ephemeral node. Dropping it removes the data directory.
pub(crate) struct Ephemeral {
    state: Mutex<State>,
    directory: Directory,
}

impl Ephemeral {
    /// Creates the data directory, or takes it over after a restart in place.
    pub(crate) fn new() -> Result<Ephemeral, String> {
        let (pid, parent) = (std::process::id(), std::os::unix::process::parent_id());
        let inherited = std::env::var(STATE_VARIABLE).ok();
        let inherited = inherited.and_then(|text| serde_json::from_str::<State>(&text).ok());
        let (directory, state) = match inherited.filter(|state| state.pid == pid) {
            Some(state) => (Directory::lock(state.dir.clone())?, state),
            None => {
                let directory = Directory::create()?;
                let state = State {
                    pid,
                    parent,
                    dir: directory.path().to_owned(),
                    ports: BTreeMap::new(),
                };
                (directory, state)
            }
        };
        let state = Mutex::new(state);
        Ok(Ephemeral { state, directory })
    }

    /// The settings to apply on top of `configured`, which the user's own settings give.
    pub(crate) fn settings(&self, configured: &Config) -> Result<Vec<(String, String)>, String> {
        if !configured.cluster.nodes.is_empty()
            || configured.discovery.backend != PeerDiscovery::ClassicConfig
        {
            return Err(
                "--ephemeral runs a standalone node, but `cluster_formation.*` lists or discovers \
                 a cluster's nodes. Remove those settings, or use `leveret local-cluster`"
                    .to_owned(),
            );
        }
        let dir = self.directory.path();
        let dir = dir
            .to_str()
            .ok_or_else(|| format!("{} is not UTF-8; set TMPDIR", dir.display()))?;
        let is_given = |key: &str| configured.given.iter().any(|(given, _)| given == key);
        let defaults = DEFAULTS.into_iter().filter(|(key, _)| !is_given(key));
        // Standard output has only the URLs.
        let fixed = [(DATA_DIR_KEY, dir), ("log.console.stdio", "stderr")];
        let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
        let mut settings: Vec<_> = defaults.chain(fixed).map(owned).collect();
        settings.extend(endpoints::settings(configured, &self.state.lock().ports));
        Ok(settings)
    }

    /// The process whose exit stops the node.
    pub(super) fn parent(&self) -> u32 {
        self.state.lock().parent
    }

    /// The disk of the node's data.
    pub(super) fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(unsynced::UnsyncedDisk)
    }

    /// Prints the URLs, unless this process did before a restart. The node stops if that fails,
    /// because no client could find it.
    pub(super) fn announce(&self, node: &Node) {
        let listeners = endpoints::listeners(node);
        {
            let mut state = self.state.lock();
            if !state.ports.is_empty() {
                return;
            }
            let ports = listeners.iter().map(|(name, at)| (name.clone(), at.port()));
            state.ports = ports.collect();
        }
        let line = format!("{}\n", endpoints::describe(node, &listeners));
        if let Err(error) = std::io::stdout().write_all(line.as_bytes()) {
            let reason = format!("cannot print the URLs to standard output: {error}");
            node.stop().request(&reason);
        }
        directory::remove_abandoned_in_background();
    }

    /// The variable that a restart in place must pass on.
    pub(super) fn restart_variable(&self) -> (&'static str, String) {
        // The directory's name is UTF-8, so this cannot fail.
        let state = serde_json::to_string(&*self.state.lock()).unwrap_or_default();
        (STATE_VARIABLE, state)
    }
}
