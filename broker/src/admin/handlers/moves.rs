//! Commands that move queues between groups.

use std::collections::BTreeSet;

use leveret_bytes::{GroupId, QueueId};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::{check_membership, grows_only_even};
use leveret_node::{Node, PlannedMove, QueueMoves, name_queues};
use leveret_topology::{MoveDestination, Pattern, QueueInfo, ReplicaChoice};
use serde_json::json;

use super::operations::worded;
use super::replicas::{move_failure, move_timeout, queue_of, rebalanced_kind};
use super::{Result, arg, rows};

/// Selects queues by `--vhost-pattern` and `--queue-pattern`.
fn selection(request: &Request) -> Result<impl Fn(&QueueInfo) -> bool> {
    let pattern = |option: &str| {
        Pattern::new(request.option(option).unwrap_or(""))
            .map_err(|error| Failure::new(exit::DATA_ERROR, format!("--{option}: {error}")))
    };
    let (vhosts, names) = (pattern("vhost-pattern")?, pattern("queue-pattern")?);
    Ok(move |queue: &QueueInfo| vhosts.is_match(&queue.vhost) && names.is_match(&queue.name))
}

/// The selected queues for which `is_wanted` holds. The patterns run without the topology's lock.
fn selected(
    node: &Node,
    request: &Request,
    is_wanted: impl Fn(&QueueInfo) -> bool,
) -> Result<Vec<QueueId>> {
    let matches = selection(request)?;
    let queues = Vec::from_iter(node.topology().queues().cloned());
    Ok(queues
        .iter()
        .filter(|queue| matches(queue) && is_wanted(queue))
        .map(|queue| queue.id)
        .collect())
}

fn count(text: &str) -> Result<u8> {
    let invalid = || {
        Failure::new(
            exit::DATA_ERROR,
            format!("the number of replicas must be from 1 to 255, not '{text}'"),
        )
    };
    text.parse()
        .ok()
        .filter(|count| *count > 0)
        .ok_or_else(invalid)
}

/// Moves queues, and lists the number of replicas of each.
fn choose(node: &Node, request: &Request, queues: &[QueueId], choice: ReplicaChoice) -> Result {
    let moves = QueueMoves(node.admin());
    if !queues.is_empty() {
        moves.choose(queues, choice).map_err(move_failure)?;
        moves
            .wait(queues, move_timeout(request))
            .map_err(move_failure)?;
    }
    let row = |id: &QueueId| {
        let queue = node.topology().queue_by_id(*id).cloned()?;
        let size = node.topology().holders_of(queue.group).len();
        Some(vec![
            json!(queue.vhost),
            json!(queue.name),
            json!(size),
            json!("ok"),
        ])
    };
    let listed = queues.iter().filter(|_| !request.flag("errors-only"));
    rows(
        &["vhost", "name", "size", "result"],
        listed.filter_map(row).collect(),
    )
}

/// Runs a change of policies, and names the queues that lose replicas.
pub(super) fn naming_shrunk_queues(node: &Node, change: impl FnOnce() -> Result) -> Result {
    if !node.queues().is_replicated() {
        return change();
    }
    // A small queue may have moved by the time the change returns.
    let before = Vec::from_iter(
        node.topology()
            .queues()
            .map(|queue| (queue.id, queue.group)),
    );
    let mut handled = change()?;
    let topology = node.topology();
    let shrinks = |(id, group): &(QueueId, GroupId)| {
        topology.queue_by_id(*id).is_some_and(|queue| {
            (queue.group != *group || topology.moves().wishes.contains_key(id))
                && topology.replica_count(&topology.destination_of(queue))
                    < topology.replica_count(&MoveDestination::Group(*group))
        })
    };
    let shrunk = BTreeSet::from_iter(before.into_iter().filter(shrinks).map(|(id, _)| id));
    if !shrunk.is_empty() {
        let names = name_queues(&topology, |queue| shrunk.contains(&queue.id));
        handled.output = Output::Message(format!("These queues move to fewer replicas:{names}"));
    }
    Ok(handled)
}

/// `set_replicas QUEUE COUNT|all|policy`.
pub fn set_replicas(node: &Node, request: &Request) -> Result {
    let choice = match arg(request, 1)? {
        "all" => ReplicaChoice::All,
        "policy" => ReplicaChoice::Policy,
        number => ReplicaChoice::Count(count(number)?),
    };
    choose(node, request, &[queue_of(node, request)?.id], choice)
}

/// `grow_to_count COUNT all|even`: no queue loses a replica that it has or asks for.
pub fn grow_to_count(node: &Node, request: &Request) -> Result {
    check_membership(request.option("membership")).map_err(worded)?;
    let wanted = count(arg(request, 0)?)?;
    let only_even =
        grows_only_even(request.args.get(1).map_or("all", |strategy| strategy)).map_err(worded)?;
    let is_selected = |replicas: usize| {
        replicas < usize::from(wanted) && (!only_even || replicas.is_multiple_of(2))
    };
    let has_fewer = |queue: &QueueInfo| {
        let topology = node.topology();
        let is_growing = topology.moves().wishes.contains_key(&queue.id)
            && topology
                .class_at(&topology.destination_of(queue))
                .is_none_or(|class| class.count > wanted);
        !is_growing
            && topology
                .placed_group(queue.group)
                .is_some_and(|group| is_selected(group.replicas_wanted()))
    };
    choose(
        node,
        request,
        &selected(node, request, has_fewer)?,
        ReplicaChoice::Count(wanted),
    )
}

/// `apply_replica_policies`: moves the queues that differ from their request and are not moving.
pub fn apply_policies(node: &Node, request: &Request) -> Result {
    let differs = |queue: &QueueInfo| {
        let topology = node.topology();
        topology.is_misplaced(queue) && !topology.moves().wishes.contains_key(&queue.id)
    };
    choose(
        node,
        request,
        &selected(node, request, differs)?,
        ReplicaChoice::Policy,
    )
}

fn plan(node: &Node, request: &Request) -> Result<Vec<PlannedMove>> {
    let kind = rebalanced_kind(request)?;
    if !request.flag("move-queues") {
        return Ok(Vec::new());
    }
    let matches = selection(request)?;
    let may_move =
        |queue: &QueueInfo| (kind == "all" || kind == queue.kind.as_str()) && matches(queue);
    Ok(QueueMoves(node.admin()).plan(node.queue_reports(), may_move))
}

/// `rebalance KIND --dry-run`: lists the queues that would move.
pub fn list_plan(node: &Node, request: &Request) -> Result {
    if !request.flag("move-queues") {
        let text = "Without --move-queues, only leaders move. Nothing was changed (--dry-run).";
        return rebalanced_kind(request).map(|_| Output::Message(text.to_owned()).into());
    }
    let row = |planned: &PlannedMove| {
        let (queue, target) = (
            &planned.queue,
            planned.target.map_or(json!("new"), |group| json!(group)),
        );
        vec![
            json!(queue.vhost),
            json!(queue.name),
            json!(planned.traffic),
            json!(planned.bytes),
            json!(queue.group),
            target,
        ]
    };
    let columns = [
        "vhost",
        "name",
        "messages_per_second",
        "message_bytes",
        "from_group",
        "to_group",
    ];
    rows(&columns, plan(node, request)?.iter().map(row).collect())
}

/// The part of `rebalance` that moves queues. Returns their number.
pub fn spread(node: &Node, request: &Request) -> Result<usize> {
    let (moves, mut plan) = (QueueMoves(node.admin()), plan(node, request)?);
    moves.begin(&mut plan).map_err(move_failure)?;
    let queues = Vec::from_iter(
        plan.iter()
            .filter_map(|planned| planned.target.and(Some(planned.queue.id))),
    );
    moves
        .wait(&queues, move_timeout(request))
        .map_err(move_failure)?;
    Ok(queues.len())
}
