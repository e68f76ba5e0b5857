//! Commands on queue replicas and their leaders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_ctl::fixed_columns::{QUORUM_MEMBERS as COLUMNS, STREAM_MEMBERS};
use leveret_ctl::format::{Format, Style, render};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::{check_membership, grows_only_even};
use leveret_node::admin::ReplicaRole;
use leveret_node::placement::{GrowSelection, ReplicaError};
use leveret_node::{Node, QueueMoves};
use leveret_topology::{Pattern, QueueInfo, QueueType};
use serde_json::{Value, json};

use super::operations::worded;
use super::{Result, arg, failure, reply_timeout, rows};

fn refused(reason: impl AsRef<str>) -> Failure {
    Failure::new(exit::UNAVAILABLE, reason)
}

/// The queue named by the first argument.
pub(super) fn queue_of(node: &Node, request: &Request) -> Result<Arc<QueueInfo>> {
    let topology = node.topology();
    let queue = topology.queue(request.vhost(), arg(request, 0)?);
    queue.cloned().ok_or_else(|| refused("not_found"))
}

/// `sync_queue`: queues move and replicas synchronise by themselves, and the command waits for that.
pub fn sync(node: &Node, request: &Request) -> Result {
    let queue = queue_of(node, request)?;
    let timeout = reply_timeout(request).unwrap_or_else(|| move_timeout(request));
    let until = leveret_host::now() + timeout;
    QueueMoves(node.admin())
        .wait(&[queue.id], timeout)
        .map_err(move_failure)?;
    let (queue, topology) = (queue_of(node, request)?, node.topology());
    if topology.lacks_replicas(&queue) {
        return Err(refused(format!(
            "{} has fewer replicas than it asks for. Run apply_replica_policies to move it",
            queue.resource()
        )));
    }
    drop(topology);
    let left = until.saturating_duration_since(leveret_host::now());
    if node.admin().synchronise(queue.group, left) {
        return Ok(Output::Done.into());
    }
    let text = format!(
        "{} lacks a majority, or has replicas that are missing or behind. Synchronisation \
         continues in the background",
        queue.resource()
    );
    Err(Failure::new(exit::TEMPORARY, text))
}

/// `cancel_sync_queue` and `reclaim_quorum_memory` only check that the queue exists. Replicas
/// always synchronise, and the journal reclaims space automatically.
pub fn expect_queue(node: &Node, request: &Request) -> Result {
    queue_of(node, request)?;
    Ok(Output::Done.into())
}

/// `quorum_status QUEUE`: this node's row, if it has a replica. The caller merges the rows of all
/// nodes, and [`complete`] adds the members that did not answer.
pub fn status(node: &Node, request: &Request) -> Result {
    let group = queue_of(node, request)?.group;
    let Some((role, figures)) = node.admin().overview().own_replica(group) else {
        return rows(&COLUMNS, Vec::new());
    };
    let state = match role {
        ReplicaRole::Leader => "leader",
        ReplicaRole::Follower => "follower",
        ReplicaRole::Learner => "non_voter",
        ReplicaRole::Candidate => "candidate",
    };
    let mut row = vec![json!(node.name()), json!(state)];
    if let Some(figures) = figures {
        row.extend(
            [
                figures.last_log_index,
                figures.committed_index,
                figures.snapshot_index,
                figures.term.0,
            ]
            .map(Value::from),
        );
    }
    row.resize(COLUMNS.len(), Value::Null);
    rows(&COLUMNS, vec![row])
}

/// Adds a `noproc` row for each member that did not answer `quorum_status`, and two columns of
/// RabbitMQ 4. The nodes do not exchange those, because earlier releases drop longer rows.
pub fn complete(node: &Node, request: &Request, output: Output) -> Output {
    let (
        Output::Rows {
            mut columns,
            mut rows,
        },
        Ok(queue),
    ) = (output, queue_of(node, request))
    else {
        return Output::Done;
    };
    let holders = node.topology().holders_of(queue.group);
    for holder in holders {
        let name = node.admin().peers().name_of(holder);
        if !rows.iter().any(|row| row.first() == Some(&json!(name))) {
            let mut row = vec![json!(name), json!("noproc")];
            row.resize(columns.len(), Value::Null);
            rows.push(row);
        }
    }
    rows.sort_by_key(|row| row.first().and_then(Value::as_str).unwrap_or("").to_owned());
    columns.extend(["Last Log Index", "Membership"].map(str::to_owned));
    for row in &mut rows {
        let membership = match row.get(1).and_then(Value::as_str) {
            Some("noproc") => Value::Null,
            Some("non_voter") => json!("promotable"),
            _ => json!("voter"),
        };
        row.extend([row.get(2).cloned().unwrap_or_default(), membership]);
    }
    Output::Rows { columns, rows }
}

/// `stream_status`: the members of `quorum_status`, with the offset of the stream's last message.
/// As in RabbitMQ, that is -1 for an empty stream. An offset that is unknown is left empty.
pub fn stream_status(node: &Node, request: &Request) -> Result {
    if request.flag("tracking") {
        return super::streams::tracking_status(node, request);
    }
    let committed = crate::status::streams::last_offset(node, queue_of(node, request)?);
    let mut of_group = request.clone();
    "quorum_status".clone_into(&mut of_group.verb);
    let output = super::cluster_wide::run(node, &of_group)?.output;
    let Output::Rows { rows: members, .. } = output else {
        return Ok(output.into());
    };
    // The indexes were read after the offset, so a log that reaches the highest commit index has
    // the message at that offset.
    let commit_indexes = members.iter().filter_map(|row| row.get(3)?.as_u64());
    let commit_index = commit_indexes.max();
    let width = 4 + usize::from(node.config().compatibility().shows_committed_offset);
    let of_member = |row: Vec<Value>| {
        let [name, state, last_index, ..] = &*row else {
            return row;
        };
        let role = match state.as_str() {
            Some("leader") => json!("writer"),
            Some("follower") => json!("replica"),
            _ => state.clone(),
        };
        let committed = committed.filter(|_| state != "noproc");
        let offset = committed.filter(|_| state == "leader" || last_index.as_u64() >= commit_index);
        let cells = [
            role,
            name.clone(),
            json!(offset),
            json!(committed),
            json!(committed),
        ];
        cells[..width].to_vec()
    };
    rows(
        &STREAM_MEMBERS[..width],
        members.into_iter().map(of_member).collect(),
    )
}

pub(super) fn rebalanced_kind(request: &Request) -> Result<&str> {
    let kind = arg(request, 0)?;
    if !matches!(kind, "all" | "classic" | "quorum" | "stream") {
        return Err(refused(format!(
            "type {kind} is not supported. Try one of all, classic, quorum."
        )));
    }
    Ok(kind)
}

/// `rebalance KIND`: balances the leaders of all groups, because a group holds queues of every type.
pub fn rebalance(node: &Node, request: &Request) -> Result {
    let moved = super::moves::spread(node, request)?;
    let unfinished = node.admin().rebalance().map_err(failure)?;
    let leader_counts = leader_counts(node);
    let rows = leader_counts
        .iter()
        .map(|(name, [quorum, others])| vec![json!(name), json!(quorum), json!(others)]);
    let table = Output::Rows {
        columns: REBALANCE_COLUMNS.map(str::to_owned).to_vec(),
        rows: rows.collect(),
    };
    let objects = leader_counts
        .iter()
        .map(|(name, [quorum, others])| json!({REBALANCE_COLUMNS[0]: name, REBALANCE_COLUMNS[1]: quorum, REBALANCE_COLUMNS[2]: others}));
    let value = objects.collect();
    let style = Style {
        format: Format::PrettyTable,
        headers: true,
        line_when_empty: false,
        node: node.name(),
    };
    let mut text = render(&table, style);
    if request.flag("move-queues") {
        text.push_str(&format!("Queues that moved to another group: {moved}\n"));
    }
    if let Some(reason) = unfinished {
        text.push_str(&format!(
            "Leaders are not balanced yet, and balancing continues in the background: {reason}\n"
        ));
    }
    if node.replica_commands().are_replicas_moving() {
        text.push_str("Replicas are still moving; their leaders are balanced afterwards\n");
    }
    Ok(Output::Report { text, value }.into())
}

/// The columns of `rebalance`, as in RabbitMQ.
const REBALANCE_COLUMNS: [&str; 3] = [
    "Node name",
    "Number of quorum queues",
    "Number of replicated classic queues",
];

/// The number of quorum queues and of other queues that each node leads.
fn leader_counts(node: &Node) -> BTreeMap<String, [usize; 2]> {
    let nodes = node.admin().overview().nodes().into_iter();
    let mut leader_counts = BTreeMap::from_iter(nodes.map(|status| (status.name, [0; 2])));
    let queues = Vec::from_iter(node.topology().queues().cloned());
    for queue in queues {
        let leader = node.queue_reports().leader_of(&queue);
        if let Some(counts) = leader.and_then(|name| leader_counts.get_mut(&name)) {
            counts[usize::from(queue.kind != QueueType::Quorum)] += 1;
        }
    }
    leader_counts
}

/// How long a command waits for replicas to move: a little less than the CLI waits for its reply.
pub(super) fn move_timeout(request: &Request) -> Duration {
    let seconds = request.option("timeout").and_then(|t| t.parse().ok());
    Duration::from_secs(seconds.filter(|s| *s > 0).unwrap_or(300)) / 10 * 9
}

fn moved(reply: std::result::Result<String, ReplicaError>) -> Result {
    Ok(Output::Message(reply.map_err(move_failure)?).into())
}

pub(super) fn move_failure(error: ReplicaError) -> Failure {
    match error {
        ReplicaError::Refused(reason) => refused(reason),
        ReplicaError::Unfinished(reason) => Failure::new(exit::TEMPORARY, reason),
    }
}

/// `grow NODE all|even`.
pub fn grow(node: &Node, request: &Request) -> Result {
    check_membership(request.option("membership")).map_err(worded)?;
    let invalid = |text: String| Failure::new(exit::DATA_ERROR, text);
    let pattern = |option: &str| {
        let pattern = request.option(option).map(Pattern::new).transpose();
        pattern.map_err(|error| invalid(format!("--{option}: {error}")))
    };
    let which = GrowSelection {
        only_even: grows_only_even(arg(request, 1)?).map_err(worded)?,
        vhosts: pattern("vhost-pattern")?,
        queues: pattern("queue-pattern")?,
    };
    moved(
        node.replica_commands()
            .grow_replicas(arg(request, 0)?, &which, move_timeout(request)),
    )
}

/// `add_member QUEUE NODE`.
pub fn add_member(node: &Node, request: &Request) -> Result {
    check_membership(request.option("membership")).map_err(worded)?;
    let queue = queue_of(node, request)?;
    moved(
        node.replica_commands()
            .add_replica(&queue, arg(request, 1)?, move_timeout(request)),
    )
}

/// `shrink NODE`.
pub fn shrink(node: &Node, request: &Request) -> Result {
    moved(
        node.replica_commands()
            .shrink_replicas(arg(request, 0)?, move_timeout(request)),
    )
}

/// `delete_member QUEUE NODE`.
pub fn delete_member(node: &Node, request: &Request) -> Result {
    let queue = queue_of(node, request)?;
    moved(
        node.replica_commands()
            .delete_replica(&queue, arg(request, 1)?, move_timeout(request)),
    )
}
