//! The shovels that run on one node.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_topology::Name;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::shovel::Status;

/// A shovel's virtual host and name.
pub type Key = (Name, Name);

/// A shovel running on this node. Dropping it aborts its task.
#[derive(Debug)]
pub struct Running {
    /// The parameter value from which it was started.
    pub value: Value,
    /// The state that the shovel reports.
    pub status: Arc<Mutex<Status>>,
    /// The task that runs the shovel. Dropping this struct aborts it.
    pub task: JoinHandle<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn stop(((vhost, name), running): (Key, Running)) {
    drop(running);
    tracing::info!(vhost = &*vhost, name = &*name, "shovel stopped");
}

/// The registry of the shovels running on this node.
#[derive(Default)]
pub struct Shovels {
    running: Mutex<BTreeMap<Key, Running>>,
    restart_requested: Notify,
}

impl std::fmt::Debug for Shovels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Shovels({})", self.running.lock().len())
    }
}

impl Shovels {
    /// Runs exactly the `wanted` shovels: stops those that are gone or whose parameter has
    /// changed, and calls `start` for each one that is missing.
    pub fn reconcile(
        &self,
        wanted: BTreeMap<Key, Value>,
        mut start: impl FnMut(Key, Value) -> Running,
    ) {
        let mut running = self.running.lock();
        running
            .extract_if(.., |key, running| wanted.get(key) != Some(&running.value))
            .for_each(stop);
        for (key, value) in wanted {
            running
                .entry(key.clone())
                .or_insert_with(|| start(key, value));
        }
    }

    /// Like [`Shovels::reconcile`], for one shovel.
    pub fn reconcile_one(
        &self,
        key: Key,
        wanted: Option<Value>,
        start: impl FnOnce(Key, Value) -> Running,
    ) {
        let mut running = self.running.lock();
        if running.get(&key).map(|it| &it.value) != wanted.as_ref() {
            running.remove_entry(&key).into_iter().for_each(stop);
            running.extend(wanted.map(|value| (key.clone(), start(key, value))));
        }
    }

    /// Stops all shovels.
    pub fn stop_all(&self) {
        self.running.lock().clear();
    }

    /// Waits for a call of [`Shovels::restart`].
    pub async fn restart_requested(&self) {
        self.restart_requested.notified().await;
    }

    /// The status of each shovel on this node, with the parameter from which it was started.
    pub fn list_with_parameters(&self) -> Vec<(Key, Value, Status)> {
        let running = self.running.lock();
        let all = running.iter();
        all.map(|(key, shovel)| {
            (
                key.clone(),
                shovel.value.clone(),
                shovel.status.lock().clone(),
            )
        })
        .collect()
    }

    /// Stops a shovel so that the supervisor restarts it. Returns false if it does not run on this
    /// node.
    pub fn restart(&self, vhost: &str, name: &str) -> bool {
        let key = (Name::from(vhost), Name::from(name));
        let found = self.running.lock().remove(&key).is_some();
        self.restart_requested.notify_one();
        found
    }
}
