//! Makes the plans of the CLI and the HTTP API. It adds what only the clients' connections show.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_node::{Node, Requester};
use leveret_stats::plan::{Change, Plan, Rehearsal};
use leveret_stats::{ChannelReport, Channels};
use leveret_topology::QueueInfo;

use crate::status::query;

/// The plan of the changes that `request` makes to the rehearsal. Blocks.
pub(crate) fn plan<E>(
    node: &Node,
    requester: Requester<'_>,
    request: impl FnOnce(&Arc<dyn Rehearsal>) -> Result<(), E>,
) -> Result<Plan, E> {
    node.admin().plan(requester, |rehearsal| {
        request(rehearsal)?;
        disconnect_deleted_users(node, &**rehearsal);
        Ok(())
    })
}

/// A deleted user's connections are closed, which ends their exclusive and auto-delete queues.
fn disconnect_deleted_users(node: &Node, rehearsal: &dyn Rehearsal) {
    let mut users = Vec::new();
    rehearsal.note(&mut |plan| {
        let deleted = plan.effects.iter();
        let deleted =
            deleted.filter(|effect| (effect.change, effect.kind) == (Change::Deletes, "user"));
        users.extend(deleted.map(|effect| effect.name.clone()));
    });
    if users.is_empty() {
        return;
    }
    let is_deleted = |name: &str| users.iter().any(|user| user == name);
    let mut queues = abandoned_queues(node, |channel| is_deleted(&channel.user));
    let is_owned = |queue: &&Arc<QueueInfo>| {
        queue.is_exclusive() && queue.declared_by.as_deref().is_some_and(is_deleted)
    };
    queues.extend(node.topology().queues().filter(is_owned).cloned());
    queues.iter().for_each(|queue| rehearsal.abandon(queue));
}

/// The auto-delete queues that end if the channels close for which `closes` holds.
pub(super) fn abandoned_queues(
    node: &Node,
    closes: impl Fn(&ChannelReport) -> bool,
) -> Vec<Arc<QueueInfo>> {
    let mut is_abandoned = BTreeMap::new();
    for channel in node.ask_all(&query::Channels(Channels::All, None)).concat() {
        for consumer in &channel.consumers {
            *is_abandoned.entry(consumer.queue_id).or_insert(true) &= closes(&channel);
        }
    }
    is_abandoned.retain(|_, is_abandoned| *is_abandoned);
    let topology = node.topology();
    let queues = is_abandoned
        .keys()
        .filter_map(|id| topology.queue_by_id(*id));
    queues
        .filter(|queue| queue.auto_delete && !topology.is_pinned(queue))
        .cloned()
        .collect()
}
