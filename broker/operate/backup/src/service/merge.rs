//! Merges a restore with the queues that clients have declared before it.
//!
//! Such a *merged* queue keeps its declaration and its messages. Its length says nothing about the
//! progress, so it gets all its messages again when a restore resumes, and drops those of which it
//! has receipts. Queue ids only rise, so one id tells the earlier queues from the later ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_ctl::protocol::Failure;
use leveret_node::streams::StreamAdmin;
use leveret_node::{Node, QueueCensus};
use leveret_topology::{ChangeTask, Command, QueueInfo, QueueType, Topology, VHost};
use serde::{Deserialize, Serialize};

use super::batch::Append;
use super::{refused, temporary};
use crate::definitions::{Definitions, is_built_in, split, vhost_of};
use crate::protocol::{Begin, Existing, Totals};

/// The task that has the id of the last queue of each virtual host at the end of its restore.
const RESTORED_TASK: &str = "restored";

/// The id of a virtual host's last queue at some moment, by the name of that virtual host.
type LastQueues = BTreeMap<String, u64>;

/// The merged queues of a restore.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Merge {
    /// Identifies the restore's receipts.
    task: u64,
    /// The last queues at the moment at which their virtual hosts were held.
    last_queues: LastQueues,
    /// The ids of the merged streams that had messages.
    used_streams: Vec<u64>,
}

impl Merge {
    /// How a queue gets its messages, if it is merged.
    pub(super) fn append_to(&self, queue: &QueueInfo) -> Option<Append> {
        let last = self.last_queues.get(queue.vhost.as_str())?;
        (queue.id.0 <= *last).then(|| Append {
            task: self.task,
            had_messages: self.used_streams.contains(&queue.id.0),
        })
    }

    /// Merges the queues of a virtual host that has just been held.
    pub(super) fn add(&mut self, node: &Node, vhost: &str) -> Result<(), Failure> {
        let queues = node
            .topology()
            .vhost(vhost)
            .map(VHost::queues)
            .unwrap_or_default();
        if queues.is_empty() {
            return Ok(());
        }
        if self.task == 0 {
            // Other receipts have a metadata index as their task, which stays far below this.
            self.task = (leveret_host::random::fast() >> 4) | (1 << 60);
        }
        for stream in queues
            .iter()
            .filter(|queue| queue.kind == QueueType::Stream)
        {
            let stats = StreamAdmin::new(node.queues(), stream).stats();
            self.used_streams
                .extend(stats.map_err(temporary)?.first.map(|_| stream.id.0));
        }
        self.last_queues
            .insert(vhost.to_owned(), last_queue(&queues));
        Ok(())
    }
}

/// The highest id among `queues`, or 0.
pub(super) fn last_queue<'a>(queues: impl IntoIterator<Item = &'a Arc<QueueInfo>>) -> u64 {
    queues
        .into_iter()
        .map(|queue| queue.id.0)
        .max()
        .unwrap_or(0)
}

fn has_queue_up_to(vhost: &VHost, last: u64) -> bool {
    vhost.queues().iter().any(|queue| queue.id.0 <= last)
}

/// Whether a virtual host has a queue, or an exchange that is not built in.
pub(super) fn is_occupied(vhost: &VHost) -> bool {
    vhost.queue_count() > 0
        || !vhost
            .exchanges()
            .iter()
            .all(|exchange| is_built_in(exchange))
}

/// The virtual hosts that still have a queue from the end of a restore.
fn restored(topology: &Topology) -> LastQueues {
    let stored = topology.task(RESTORED_TASK);
    let stored = stored.and_then(|task| LastQueues::deserialize(task.value).ok());
    let mut all = stored.unwrap_or_default();
    all.retain(|name, last| {
        topology
            .vhost(name)
            .is_some_and(|vhost| has_queue_up_to(vhost, *last))
    });
    all
}

/// The command that records the restore of `vhosts`, so that no second one repeats their messages.
pub(super) fn record_restored<'a>(
    topology: &Topology,
    vhosts: impl Iterator<Item = &'a VHost>,
) -> Command {
    let mut all = restored(topology);
    all.extend(vhosts.map(|vhost| (vhost.name().to_string(), last_queue(&vhost.queues()))));
    Command::ChangeTask(ChangeTask {
        name: RESTORED_TASK.to_owned(),
        revision: topology.task(RESTORED_TASK).map_or(0, |task| task.revision),
        value: Some(serde_json::json!(all)),
    })
}

/// Checks that a backup may be merged into these occupied virtual hosts.
pub(super) fn check(node: &Node, begin: &Begin, occupied: &[String]) -> Result<(), Failure> {
    let own_id = node.admin().overview().cluster_id();
    let source = begin
        .source
        .as_ref()
        .filter(|source| source.cluster_id == own_id);
    let topology = node.topology();
    let restored = restored(&topology);
    for vhost in occupied.iter().filter_map(|name| topology.vhost(name)) {
        let name = vhost.name().as_str();
        let reason = if restored.contains_key(name) {
            "a backup has already been restored into it, so messages would be repeated"
        } else if source.is_some_and(|source| has_queue_up_to(vhost, source.last_queue)) {
            "it still has queues that are in this backup, so their messages would be repeated"
        } else if begin.source.is_none() && has_messages(node, name)? {
            "this backup does not name its source, so the messages there may be those of the backup"
        } else {
            continue;
        };
        return Err(refused(format!(
            "vhost {name:?} is not empty, and {reason}. Nothing was changed. Delete that virtual \
             host, restore another one with --vhost, or restore single queues with --queue"
        )));
    }
    Ok(())
}

fn has_messages(node: &Node, vhost: &str) -> Result<bool, Failure> {
    let totals = existing(node, &[vhost.to_owned()])?.totals;
    Ok(totals.iter().any(|(_, queue)| queue.messages > 0))
}

/// The contents of these virtual hosts.
pub(super) fn existing(node: &Node, vhosts: &[String]) -> Result<Existing, Failure> {
    let is_wanted = |name: &str| vhosts.iter().any(|vhost| vhost == name);
    let definitions = Definitions::of(&node.topology());
    let census = QueueCensus::take(node.queue_reports());
    let mut totals = Vec::new();
    for queue in definitions.queues() {
        if queue.is_exclusive() || !is_wanted(&queue.vhost) {
            continue;
        }
        let no_leader = || temporary(format!("{} has no leader", queue.resource()));
        let counts = census.of(queue).ok_or_else(no_leader)?;
        let depth = counts.view.depth;
        let own = Totals {
            messages: counts.all,
            body_bytes: depth.ready_bytes + depth.unacked_bytes,
            ..Totals::default()
        };
        totals.push(((queue.vhost.to_string(), queue.name.to_string()), own));
    }
    let (mut definitions, _) = split(definitions.into_commands().map_err(refused)?);
    definitions.retain(|command| {
        !matches!(command, Command::Bind(_))
            && vhost_of(command).is_some_and(|name| is_wanted(name))
    });
    Ok(Existing {
        definitions,
        totals,
    })
}
