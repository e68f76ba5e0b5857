//! The thread that does for an embedded node what the process does for the binary: it runs the
//! node, restarts it after a `reset`, and releases its resources.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use leveret_config::Config;
use leveret_node::data_dir::reset;
use leveret_node::{Node, Presence};
use leveret_storage::disk::{Disk, HostDisk};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::BrokerBuilder;
use crate::admin::CtlServer;
use crate::management::{self, Management};
use crate::server::ephemeral::directory::{self, Directory};
use crate::server::ephemeral::endpoints;
use crate::server::ephemeral::unsynced::UnsyncedDisk;
use crate::server::{Exit, Frontend, lifecycle, prepare};

/// How long a stop waits for the requests and jobs that still use the node.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The URL of each listener, by name.
type Urls = BTreeMap<String, String>;

/// The data directory of an embedded node.
pub(super) enum Data {
    Temporary(Directory),
    Kept(PathBuf),
}

impl Data {
    /// Uses `dir`, or else creates a temporary directory.
    pub(super) fn new(dir: Option<&Path>) -> Result<Data, String> {
        let Some(dir) = dir else {
            directory::remove_abandoned_in_background();
            return Directory::create().map(Data::Temporary);
        };
        // The program may change its working directory.
        std::path::absolute(dir)
            .map(Data::Kept)
            .map_err(|error| format!("cannot use the data directory {dir:?}: {error}"))
    }

    pub(super) fn path(&self) -> &Path {
        match self {
            Data::Temporary(directory) => directory.path(),
            Data::Kept(path) => path,
        }
    }
}

/// The handle of a node's thread. Dropping it stops the node.
pub(super) struct Runner {
    must_stop: watch::Sender<bool>,
    thread: Option<JoinHandle<Result<(), String>>>,
}

impl Runner {
    /// Starts the node, and waits until it listens. `options` give the configuration of a restart.
    pub(super) fn start(
        options: BrokerBuilder,
        config: Config,
        data: Data,
    ) -> Result<(Runner, Urls), String> {
        let (on_listening, listening) = mpsc::channel();
        let must_stop = watch::Sender::new(false);
        let embedded = Embedded {
            data,
            must_stop: must_stop.subscribe(),
            on_listening,
            ports: Mutex::default(),
            node: Mutex::default(),
        };
        let thread = thread::Builder::new()
            .name("leveret-main".into())
            .spawn(move || embedded.run(&options, config))
            .map_err(|error| format!("cannot start the broker's thread: {error}"))?;
        let mut runner = Runner {
            must_stop,
            thread: Some(thread),
        };
        let Ok(urls) = listening.recv() else {
            runner.stop()?;
            return Err("a control command stopped the broker during its start".to_owned());
        };
        Ok((runner, urls))
    }

    /// Stops the node and waits for its thread. A second call does nothing.
    pub(super) fn stop(&mut self) -> Result<(), String> {
        self.must_stop.send_replace(true);
        let Some(thread) = self.thread.take() else {
            return Ok(());
        };
        thread.join().map_err(|_| "the broker's thread panicked")?
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        if let Err(reason) = self.stop() {
            tracing::error!(%reason, "the embedded broker did not stop cleanly; its next start recovers the data as \
                 after a crash. Correct the cause in `reason`");
        }
    }
}

/// The state that outlasts a restart of the node.
struct Embedded {
    data: Data,
    must_stop: watch::Receiver<bool>,
    on_listening: mpsc::Sender<Urls>,
    /// The port of each listener, by RabbitMQ's name.
    ports: Mutex<BTreeMap<String, u16>>,
    /// The node, from when threads outside its runtime can hold it.
    node: Mutex<Option<Arc<Node>>>,
}

impl Embedded {
    fn run(&self, options: &BrokerBuilder, config: Config) -> Result<(), String> {
        leveret_tls::leave_sighup_to_program();
        for warning in &config.warnings {
            tracing::warn!("{warning}");
        }
        let mut exit = self.run_once(config, Presence::Here)?;
        while let Exit::Restart(presence) = exit {
            let config = options.configure(&self.ports.lock())?;
            exit = self.run_once(config, presence)?;
        }
        Ok(())
    }

    fn run_once(&self, mut config: Config, presence: Presence) -> Result<Exit, String> {
        config.node.data_dir = self.data.path().to_owned();
        reset::check_unlocked(&config.node.data_dir).map_err(|e| e.to_string())?;
        let runtime = prepare(&config)?;
        let mut must_stop = self.must_stop.clone();
        let stop_request = Box::pin(async move {
            // A closed channel also means that the node must stop.
            let _ = must_stop.wait_for(|must_stop| *must_stop).await;
            Ok("a request of the program")
        });
        let exit = lifecycle::run_node(config, presence, stop_request, runtime.handle(), self)
            .map_err(|e| e.to_string());
        runtime.shut_down(RELEASE_TIMEOUT);
        let node = self.node.lock().take();
        let released = node.map_or(Ok(()), release);
        exit.and_then(|exit| released.map(|()| exit))
    }
}

/// Drops a stopped node on this thread, so that its files are closed when this returns.
fn release(node: Arc<Node>) -> Result<(), String> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let base = Arc::clone(node.base());
    node.audit().wait_written();
    drop_last(node, deadline)?;
    drop_last(base, deadline)
}

/// Waits for the other owners of `shared`. The HTTP API and the shovels end in the background.
fn drop_last<T>(mut shared: Arc<T>, deadline: Instant) -> Result<(), String> {
    while let Err(still_shared) = Arc::try_unwrap(shared) {
        if Instant::now() >= deadline {
            return Err(format!(
                "a request or job still runs {RELEASE_TIMEOUT:?} after the stop; the broker's \
                 files stay open until it ends"
            ));
        }
        shared = still_shared;
        thread::sleep(RELEASE_POLL_INTERVAL);
    }
    Ok(())
}

impl Frontend for Embedded {
    fn control(&self, node: &Arc<Node>) -> Result<CtlServer, String> {
        // Such a node would wait for an operator, and the start would never return.
        if let Some(reason) = node.formation().refusal().map_err(|e| e.to_string())? {
            return Err(reason);
        }
        CtlServer::start(node).map_err(|e| format!("cannot listen for control commands: {e}"))
    }

    fn http(&self, node: &Arc<Node>) -> Result<Option<Management>, String> {
        *self.node.lock() = Some(Arc::clone(node));
        management::start(node, &tokio::runtime::Handle::current()).map(Some)
    }

    fn disk(&self) -> Arc<dyn Disk> {
        match self.data {
            Data::Temporary(_) => Arc::new(UnsyncedDisk),
            Data::Kept(_) => Arc::new(HostDisk),
        }
    }

    fn listening(&self, node: &Node) {
        let listeners = endpoints::listeners(node);
        // Only the first start has a receiver.
        let _ = self.on_listening.send(endpoints::urls(node, &listeners));
        let ports = listeners
            .into_iter()
            .map(|(name, address)| (name, address.port()));
        self.ports.lock().extend(ports);
    }
}
