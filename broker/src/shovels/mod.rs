//! The shovel supervisor: starts and stops shovels to match the `shovel` runtime parameters.
//!
//! [`Node::assignment`] spreads the shovels over the nodes. During a failover a shovel may briefly
//! run on two nodes or on none. Neither loses messages, because a shovel acknowledges at the source
//! only after the destination confirms.
//!
//! Shovels run on their own single-worker runtime. Their connections to this node are served like
//! any other. `leveret_transfer` bounds the messages that they hold.

mod check;
pub(crate) mod configured;
mod events;
pub(crate) mod finished;
mod host;

pub use check::check;
pub use leveret_client::link::shovel::COMPONENT;
pub use leveret_shovel::registry::Shovels;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leveret_host::spawn_on;
use leveret_node::Node;
use leveret_node::backup::is_held;
use leveret_shovel::definition::{Definition, Source, Target};
use leveret_shovel::registry::{Key, Running};
use leveret_shovel::shovel::{End, Shovel, State, Status};
use leveret_stats::ShovelReport;
use leveret_topology::{ClearParameter, Command, LINK_IS_PAUSED, LinkId, Name, ShovelId};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

use host::InProcess;

/// Interval between checks of the assignment.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before retrying to delete the parameter of a finished shovel.
const CLEAR_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The shovels that run on this node.
pub(crate) fn of(node: &Node) -> &Shovels {
    node.extension()
}

/// The state of each shovel of this node.
pub(crate) fn reports(node: &Node) -> Vec<ShovelReport> {
    let one = |status: Status| ShovelReport {
        vhost: status.vhost,
        name: status.name,
        node: status.node,
        state: status.state.as_str().to_owned(),
        blocked: status.blocked,
        reason: status.reason,
        src_uri: status.src_uri,
        dest_uri: status.dest_uri,
        ends: status.ends,
        moved: status.moved,
        changed_ms: status.changed_ms,
    };
    // The supervisor may not have seen the latest change yet.
    let current = |(key, value, status): (Key, Value, Status)| {
        if key.0 == configured::VHOST || parameter(node, &key)?.0 == value {
            return Some(status);
        }
        Some(Status::new(&key.0, &key.1, node.name(), node.now_ms()))
    };
    let all = of(node).list_with_parameters().into_iter();
    all.filter_map(current).map(one).collect()
}

/// Owns the shovel runtime. Dropping it stops the shovels; unacknowledged messages stay at their
/// source.
#[derive(Debug)]
pub struct Supervisor {
    node: Arc<Node>,
    supervisors: [JoinHandle<()>; 3],
    /// `None` on a simulated host, which has only one runtime.
    runtime: Option<Runtime>,
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.supervisors.iter().for_each(JoinHandle::abort);
        of(&self.node).stop_all();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The most threads for shovels and federation links. They get one for every two workers.
const THREADS_MAX: usize = 16;

/// Starts the supervisors of shovels and federation. `amqp` is the runtime that serves AMQP.
///
/// # Errors
/// Fails if the runtime cannot be started.
#[allow(clippy::disallowed_methods, reason = "only in a real process")]
pub fn start(node: &Arc<Node>, amqp: &Handle) -> Result<Supervisor, String> {
    let build = || {
        Builder::new_multi_thread()
            .worker_threads(
                (leveret_node::worker_threads(&node.config()) / 2).clamp(1, THREADS_MAX),
            )
            .max_blocking_threads(4)
            .thread_name("shovels")
            .enable_all()
            .build()
    };
    let runtime = (!leveret_host::is_simulated())
        .then(build)
        .transpose()
        .map_err(|e| format!("cannot start the runtime of shovels: {e}"))?;
    let host = Arc::new(InProcess::new(Arc::clone(node), amqp.clone()));
    let own = runtime.as_ref().map_or(amqp, Runtime::handle);
    Ok(Supervisor {
        supervisors: [
            spawn_on(own, events::watch(Arc::clone(node))),
            spawn_on(
                own,
                leveret_federation::supervise(node.clone(), host.clone()),
            ),
            spawn_on(own, supervise(Arc::clone(node), host)),
        ],
        node: Arc::clone(node),
        runtime,
    })
}

/// The shovels of all virtual hosts.
fn all(node: &Node) -> BTreeSet<Key> {
    let topology = node.topology();
    let all = topology.vhosts().flat_map(|vhost| {
        let shovels = vhost.parameters_of(COMPONENT);
        shovels.map(|(name, _)| (vhost.name().clone(), name.clone()))
    });
    all.collect()
}

/// The parameter of a shovel and whether it is paused, unless its virtual host is being restored.
fn parameter(node: &Node, (vhost, name): &Key) -> Option<(Value, bool)> {
    let topology = node.topology();
    let is_paused = LinkId::new(vhost, COMPONENT, name).is_paused(&topology);
    let vhost = topology.vhost(vhost).filter(|vhost| !is_held(vhost))?;
    Some((vhost.parameter(COMPONENT, name)?.clone(), is_paused))
}

/// A shovel that only shows why it does not run.
fn stopped(node: &Node, (vhost, name): &Key, value: Value, reason: String) -> Running {
    let mut status = Status::new(vhost, name, node.name(), node.now_ms());
    (status.state, status.reason) = (State::Terminated, reason);
    Running {
        value,
        status: Arc::new(Mutex::new(status)),
        task: leveret_host::spawn(async {}),
    }
}

async fn supervise(node: Arc<Node>, host: Arc<InProcess>) {
    let mut seen = None;
    // The shovels that this node runs. A paused one is not among them, because its removal must not
    // delete the queue that the broker of its backup still uses.
    let mut mine: BTreeMap<Key, Value> = BTreeMap::new();
    // The shovels of the whole cluster.
    let mut known = BTreeSet::new();
    let start = |(vhost, name): Key, value| spawn_shovel(&node, &host, vhost, name, value);
    loop {
        let (assignment, index) = (node.assignment(), node.base().metadata_index());
        let changes = node.base().take_shovel_changes();
        let changes = changes.filter(|_| seen.as_ref() == Some(&assignment));
        for key in changes.unwrap_or_else(|| &all(&node) | &known) {
            let (value, is_paused) = parameter(&node, &key).unzip();
            let is_paused = is_paused == Some(true);
            if mine.contains_key(&key) == is_paused {
                // The pause may have begun or ended, which does not change the parameter.
                of(&node).reconcile_one(key.clone(), None, start);
            }
            match value {
                Some(_) => known.insert(key.clone()),
                None => known.remove(&key),
            };
            if let Some(old) = mine.remove(&key).filter(|old| Some(old) != value.as_ref()) {
                leveret_host::spawn(clean_up(node.clone(), host.clone(), key.clone(), old));
            }
            let wanted = value.filter(|_| assignment.is_mine(&[&key.0, &key.1]));
            if is_paused {
                let show = |key: Key, value| stopped(&node, &key, value, LINK_IS_PAUSED.to_owned());
                of(&node).reconcile_one(key, wanted, show);
                continue;
            }
            mine.extend(wanted.clone().map(|value| (key.clone(), value)));
            of(&node).reconcile_one(key, wanted, start);
        }
        if seen.replace(assignment).is_none() {
            // As in RabbitMQ, a static shovel runs on each node that has it in its configuration.
            for (name, term) in &node.config().shovels.static_terms {
                let key = (configured::VHOST.into(), name.as_str().into());
                of(&node).reconcile_one(key, Some(term.as_str().into()), start);
            }
        }
        let due = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            if known.is_empty() {
                node.base().metadata_changed(index).await;
            }
        };
        tokio::select! {
            biased;
            () = of(&node).restart_requested() => seen = None,
            () = node.base().shovels_changed() => {}
            () = due => {}
        }
    }
}

/// Removes the position and the queue that a deleted or changed shovel no longer needs.
async fn clean_up(node: Arc<Node>, host: Arc<InProcess>, (vhost, name): Key, old: Value) {
    // The shovel's connections close meanwhile, which requeues their messages.
    tokio::time::sleep(POLL_INTERVAL).await;
    let new = node
        .topology()
        .vhost(&vhost)
        .and_then(|it| it.parameter(COMPONENT, &name).cloned());
    let id = ShovelId::new(&vhost, &name);
    if new.is_none() && node.topology().shovel_position(&id).is_some() {
        let clear = Command::ClearShovelPosition(id);
        leveret_host::spawn_blocking(move || node.metadata().submit_and_wait(&clear).is_ok());
    }
    let parse = |value: Value| {
        let definition = Definition::parse(&vhost, &name, &value).ok()?;
        let uris = definition.src_uris.clone();
        let status = Arc::new(Mutex::new(Status::new(&vhost, &name, "", 0)));
        let shovel = Shovel::new(definition, status, host.clone());
        Some((shovel.buffer_name()?, uris, shovel))
    };
    let Some((queue, old_uris, old)) = parse(old) else {
        return;
    };
    if let Some((_, new_uris, _)) = new.and_then(parse).filter(|it| it.0 == queue) {
        let pairs = || {
            old_uris
                .iter()
                .flat_map(|a| new_uris.iter().map(move |b| (a, b)))
        };
        if pairs()
            .any(|(a, b)| a.vhost.as_deref().unwrap_or("/") == b.vhost.as_deref().unwrap_or("/"))
        {
            // Another address may lead to the same broker, where the queue is still in use.
            if !pairs().any(|(a, b)| a.host == b.host && a.port == b.port) {
                tracing::warn!(
                    %vhost,
                    queue,
                    "a shovel's source has a new address. If that is another cluster, the \
                     shovel's queue stays on the old one and keeps filling. Consume its messages \
                     there, and delete it"
                );
            }
            return;
        }
    }
    if let Err(reason) = old.remove_buffer().await {
        tracing::warn!(
            %vhost,
            queue,
            %reason,
            "the queue of a removed shovel stays at its source, and may keep filling. Consume its \
             messages there, and delete it"
        );
    }
}

fn spawn_shovel(
    node: &Arc<Node>,
    host: &Arc<InProcess>,
    vhost: Name,
    name: Name,
    value: Value,
) -> Running {
    let now_ms = node.now_ms();
    let status = Status::new(&vhost, &name, node.name(), now_ms);
    let status = Arc::new(Mutex::new(status));
    let definition = match value.as_str().filter(|_| vhost == configured::VHOST) {
        Some(term) => configured::parse(&name, term),
        None => Definition::parse(&vhost, &name, &value),
    };
    let task = match definition {
        Ok(mut definition) => {
            if node.config().shovels.is_predeclared {
                default_to_predeclared(&mut definition, &value);
            }
            let host: Arc<InProcess> = Arc::clone(host);
            let shovel = Shovel::new(definition, Arc::clone(&status), host);
            let node = Arc::clone(node);
            let value = value.clone();
            leveret_host::spawn(async move {
                if shovel.run().await == End::Done {
                    let is_own =
                        |report: &ShovelReport| vhost == *report.vhost && name == *report.name;
                    if let Some(report) = reports(&node).into_iter().find(is_own) {
                        finished::keep(&node, report);
                    }
                    clear(node, vhost, name, value).await;
                }
            })
        }
        // The shovel is static, or was stored without validation or by a newer version.
        Err(reason) => {
            tracing::warn!(%vhost, %name, "a shovel is invalid and does not run; `shovel_status` has the reason");
            return stopped(node, &(vhost, name), value, reason);
        }
    };
    Running {
        value,
        status,
        task,
    }
}

/// Marks a shovel's queues as predeclared, except where its parameter `value` says `false`.
fn default_to_predeclared(definition: &mut Definition, value: &Value) {
    let is_predeclared = |field: &str| value.get(field).and_then(Value::as_bool) != Some(false);
    if let Source::Queue(queue) = &mut definition.source {
        queue.predeclared = is_predeclared("src-predeclared");
    }
    if let Target::Queue(queue) = &mut definition.target {
        queue.predeclared = is_predeclared("dest-predeclared");
    }
}

/// Deletes the parameter of a finished shovel, unless it has changed since. The supervisor then
/// removes the shovel.
async fn clear(node: Arc<Node>, vhost: Name, name: Name, value: Value) {
    loop {
        let owned = (vhost.clone(), name.clone(), value.clone());
        let node = Arc::clone(&node);
        let cleared = leveret_host::spawn_blocking(move || {
            let (vhost, name, value) = owned;
            let same = {
                let topology = node.topology();
                let found = topology.vhost(&vhost);
                found.and_then(|found| found.parameter(COMPONENT, &name)) == Some(&value)
            };
            if !same {
                return Ok(());
            }
            let clear = Command::ClearParameter(ClearParameter {
                vhost,
                component: Name::from(COMPONENT),
                name,
            });
            node.metadata().submit_and_wait(&clear).map(|_| ())
        });
        match cleared.await {
            Ok(Err(refusal)) => {
                tracing::warn!(
                    %vhost,
                    %name,
                    %refusal,
                    "cannot delete the parameter of a finished shovel; retrying. Check that the \
                     cluster has a majority"
                );
                tokio::time::sleep(CLEAR_RETRY_DELAY).await;
            }
            _ => return,
        }
    }
}
