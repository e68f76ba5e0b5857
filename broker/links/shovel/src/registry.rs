//! The shovels that run on one node, and the check of the parameter that defines a shovel.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_protocol::ReplyCode;
use leveret_topology::{Command, Name, Refusal};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::federation;
use crate::shovel::Status;
use crate::validate::validate;

/// The component name of shovel parameters.
pub const COMPONENT: &str = "shovel";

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
        running.retain(|key, running| wanted.get(key) == Some(&running.value));
        for (key, value) in wanted {
            running
                .entry(key.clone())
                .or_insert_with(|| start(key, value));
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

    /// The status of each shovel on this node.
    pub fn list(&self) -> Vec<Status> {
        let running = self.running.lock();
        running.values().map(|r| r.status.lock().clone()).collect()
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

/// Checks a command that sets a shovel or federation parameter; every other command passes.
/// `may_enter` says whether the caller may use a virtual host that the parameter names.
///
/// # Errors
/// The parameter is invalid; the text is RabbitMQ's.
pub fn check(
    command: &Command,
    may_enter: &dyn Fn(&str) -> Result<(), String>,
) -> Result<(), Refusal> {
    let Command::SetParameter(set) = command else {
        return Ok(());
    };
    let errors = match set.component.as_str() {
        COMPONENT => validate(&set.name, &set.value, may_enter),
        federation::UPSTREAM => {
            let mut errors = federation::validate(&set.component, &set.name, &set.value);
            if errors.is_empty() {
                errors.extend(federation::check_addresses(&set.value));
            }
            errors.extend(federation::check_access(&set.vhost, &set.value, may_enter));
            errors
        }
        other => federation::validate(other, &set.name, &set.value),
    };
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Refusal::new(
            ReplyCode::PreconditionFailed,
            format!("Validation failed\n\n{}\n", errors.join("\n")),
        )),
    }
}

/// [`check`] for a definitions import, which may use every virtual host.
///
/// # Errors
/// As [`check`].
pub fn check_import(command: &Command) -> Result<(), Refusal> {
    check(command, &|_| Ok(()))
}
