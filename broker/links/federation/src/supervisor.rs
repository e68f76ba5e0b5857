//! Starts and stops this node's links to match the metadata.
//!
//! An exchange link runs on the node that [`Node::assignment`] picks, and a queue link on the
//! leader of its queue. During a failover a link may briefly run on two nodes, which loses nothing.
//! A queue link whose queue gets another leader first finishes its messages in flight.
//!
//! Links and bindings are read only under the metadata lease. A node that catches up passes through
//! earlier states, in which a link or a binding may be missing that exists now.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::GroupId;
use leveret_node::Node;
use leveret_node::backup::is_held;
use leveret_node::cluster_node::Assignment;
use leveret_shovel::shovel::Host;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::exchange::clean_up;
use crate::link::Link;
use crate::plan::{Downstream, LinkKey, LinkSpec, Plan, plan};

/// The interval between checks while the cluster has links. It bounds the delay of a new binding.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest interval between checks while the cluster has none.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a removed link's objects stay on the upstream. A link whose policy, parameter or
/// exchange is replaced within this time misses no message.
const CLEAN_UP_DELAY: Duration = Duration::from_secs(5);

/// The links that run on this node, for the status commands.
#[derive(Default)]
pub(crate) struct Links(pub Mutex<Vec<Arc<Link>>>);

/// Runs this node's links for as long as the runtime lives.
pub async fn supervise(node: Arc<Node>, host: Arc<dyn Host>) {
    let mut supervisor = Supervisor {
        node,
        host,
        plan: Plan::new(),
        planned_at: None,
        groups: BTreeSet::new(),
        duties: Duties::default(),
        running: BTreeMap::new(),
        removed: BTreeMap::new(),
        clean_ups: BTreeMap::new(),
        has_kept_name: false,
    };
    loop {
        supervisor.tick();
        let interval = if supervisor.plan.is_empty() {
            IDLE_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        };
        tokio::time::sleep(interval).await;
        let is_idle = supervisor.plan.is_empty() && supervisor.removed.is_empty();
        if let Some(index) = supervisor.planned_at.filter(|_| is_idle) {
            supervisor.node.base().metadata_changed(index).await;
        }
    }
}

/// Decides which links run on this node.
#[derive(Default, PartialEq)]
struct Duties {
    assignment: Assignment,
    /// The groups with federated queues that this node leads.
    led: BTreeSet<GroupId>,
}

impl Duties {
    fn include(&self, spec: &LinkSpec) -> bool {
        match &spec.downstream {
            Downstream::Exchange(_) => self.assignment.is_mine(&spec.key.parts()),
            Downstream::Queue(queue) => self.led.contains(&queue.group),
        }
    }
}

struct Supervisor {
    node: Arc<Node>,
    host: Arc<dyn Host>,
    plan: Plan,
    /// The metadata index from which `plan` was derived.
    planned_at: Option<u64>,
    /// The groups of the federated queues.
    groups: BTreeSet<GroupId>,
    duties: Duties,
    running: BTreeMap<LinkKey, (Arc<Link>, JoinHandle<()>)>,
    /// Removed links, and when their objects are to be deleted.
    removed: BTreeMap<LinkKey, (Arc<Link>, Instant)>,
    /// Tasks that delete the objects of removed links. A link that returns waits for its own.
    clean_ups: BTreeMap<LinkKey, JoinHandle<()>>,
    /// Whether this process has called [`Node::keep_cluster_name`].
    has_kept_name: bool,
}

impl Supervisor {
    fn tick(&mut self) {
        let node = Arc::clone(&self.node);
        let is_current = node.metadata().metadata_is_current(node.now_ms());
        let index = Some(node.base().metadata_index());
        let is_replanned = is_current && std::mem::replace(&mut self.planned_at, index) != index;
        if is_replanned {
            self.plan = plan(&node.topology());
            let group = |spec: &Arc<LinkSpec>| match &spec.downstream {
                Downstream::Queue(queue) => Some(queue.group),
                Downstream::Exchange(_) => None,
            };
            self.groups = self.plan.values().filter_map(group).collect();
            // The cluster's name is part of the name of an exchange link's queue.
            if !self.has_kept_name && self.plan.values().any(|spec| group(spec).is_none()) {
                self.has_kept_name = true;
                node.metadata().keep_cluster_name();
            }
        }
        let groups = self.groups.iter().copied();
        let duties = Duties {
            assignment: node.assignment(),
            led: groups.filter(|id| node.runs_jobs_of_group(*id)).collect(),
        };
        if is_replanned || duties != self.duties {
            self.duties = duties;
            self.reconcile();
        }
        if is_replanned {
            for (link, _) in self.running.values() {
                link.refresh_bindings(&node.topology());
            }
        }
        if is_current {
            self.start_clean_ups();
        }
    }

    /// Deletes the objects of the links that have stayed removed for [`CLEAN_UP_DELAY`].
    fn start_clean_ups(&mut self) {
        self.clean_ups.retain(|_, task| !task.is_finished());
        let now = Instant::now();
        self.removed.retain(|key, (link, due)| {
            if now >= *due && leaves_objects(&link.spec, &self.plan) {
                let topology = self.node.topology();
                let has_exchange = topology.exchange(&key.vhost, &key.name).is_some();
                let removed = Arc::clone(link);
                let task = match &link.spec.downstream {
                    Downstream::Exchange(_) => leveret_host::spawn(clean_up(removed, has_exchange)),
                    Downstream::Queue(local) => {
                        leveret_host::spawn(crate::queue::clean_up(removed, Arc::clone(local)))
                    }
                };
                self.clean_ups.insert(key.clone(), task);
            }
            now < *due
        });
    }

    fn reconcile(&mut self) {
        let node = Arc::clone(&self.node);
        let mine = self.plan.values().filter(|spec| self.duties.include(spec));
        let mut mine: Vec<Arc<LinkSpec>> = mine.cloned().collect();
        let topology = node.topology();
        mine.retain(|spec| !topology.vhost(&spec.key.vhost).is_some_and(is_held));
        drop(topology);

        let mut before = std::mem::take(&mut self.running);
        for spec in mine {
            let running = match before.remove(&spec.key) {
                Some((link, task)) if link.spec == spec => (link, task),
                changed => {
                    changed.inspect(|(_, task)| task.abort());
                    self.start(Arc::clone(&spec))
                }
            };
            self.running.insert(spec.key.clone(), running);
        }
        for (key, (link, task)) in before {
            tracing::info!(
                vhost = key.vhost.as_str(),
                kind = key.kind,
                name = key.name.as_str(),
                upstream = key.upstream,
                "federation link stopped"
            );
            let is_queue = matches!(link.spec.downstream, Downstream::Queue(_));
            if is_queue && self.plan.contains_key(&key) {
                link.is_retired.send_replace(true);
                continue;
            }
            task.abort();
            if leaves_objects(&link.spec, &self.plan) {
                let due = Instant::now() + CLEAN_UP_DELAY;
                self.removed.insert(key, (link, due));
            }
        }
        let links = self.running.values().map(|(link, _)| Arc::clone(link));
        *node.extension::<Links>().0.lock() = links.collect();
    }

    fn start(&mut self, spec: Arc<LinkSpec>) -> (Arc<Link>, JoinHandle<()>) {
        let clean_up = self.clean_ups.remove(&spec.key);
        let link = Arc::new(Link::new(spec, self.node.name(), Arc::clone(&self.host)));
        let (node, own) = (Arc::clone(&self.node), Arc::clone(&link));
        let task = leveret_host::spawn(async move {
            if let Some(task) = clean_up {
                // The task logs its own failure.
                let _ = task.await;
            }
            own.run(&node).await;
        });
        (link, task)
    }
}

/// Whether a link that stops here leaves objects on its upstream that no link of `plan` uses. A
/// link that only moves, or whose upstream is renamed, keeps its queue and the messages in it.
fn leaves_objects(stopped: &LinkSpec, plan: &Plan) -> bool {
    let (key, upstream) = (&stopped.key, &stopped.upstream);
    let first = LinkKey {
        upstream: String::new(),
        upstream_name: String::new(),
        ..key.clone()
    };
    let mut of_exchange = plan
        .range(first..)
        .take_while(|(other, _)| other.parts()[..3] == key.parts()[..3]);
    let is_used = of_exchange.any(|(other, spec)| {
        let shares = |shown: &String| upstream.uris.iter().any(|uri| uri.shown == *shown);
        let is_same_broker = spec.upstream.uris.iter().any(|uri| shares(&uri.shown));
        other == key || other.upstream_name == key.upstream_name && is_same_broker
    });
    let has_objects = match &stopped.downstream {
        Downstream::Exchange(_) => true,
        Downstream::Queue(queue) => queue.auto_delete,
    };
    has_objects && upstream.cleans_up && upstream.problem.is_none() && !is_used
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::plan::tests::plan_of;

    #[test]
    fn only_a_removed_link_deletes_its_queue() {
        let plan = |upstreams: Value| plan_of(upstreams, json!({"federation-upstream-set": "all"}));
        let leaves = |before: Value, after: Value| {
            leaves_objects(plan(before).values().next().unwrap(), &plan(after))
        };
        let (a, b) = (json!({"uri": "amqp:///a"}), json!({"uri": "amqp:///b"}));
        assert!(leaves(json!({"u": a}), json!({})));
        assert!(leaves(json!({"u": a}), json!({"other": b})));
        assert!(!leaves(json!({"u": a}), json!({"u": a})));
        assert!(!leaves(json!({"u": a}), json!({"u": b})));
        assert!(!leaves(json!({"u": a}), json!({"renamed": a})));
        let never = json!({"uri": "amqp://", "resource-cleanup-mode": "never"});
        assert!(!leaves(json!({"u": never}), json!({})));
    }
}
