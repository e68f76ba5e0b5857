//! Commands on queue replicas and their leaders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_ctl::format::{Format, Style, render};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_node::placement::{GrowSelection, ReplicaError};
use leveret_topology::{Pattern, QueueInfo, QueueType};
use serde_json::{Value, json};

use super::{Result, arg, rows};

fn refused(reason: impl AsRef<str>) -> Failure {
    Failure::new(exit::UNAVAILABLE, reason)
}

/// The queue named by the first argument.
fn queue_of(node: &Node, request: &Request) -> Result<Arc<QueueInfo>> {
    let topology = node.topology();
    let queue = topology.queue(request.vhost(), arg(request, 0)?);
    queue.cloned().ok_or_else(|| refused("not_found"))
}

/// `sync_queue`, `cancel_sync_queue` and `reclaim_quorum_memory` only check that the queue exists.
/// Replicas always hold the confirmed messages, and the journal reclaims space automatically.
pub fn sync(node: &Node, request: &Request) -> Result {
    queue_of(node, request)?;
    Ok(Output::Done.into())
}

const COLUMNS: [&str; 6] = [
    "Node Name",
    "Raft State",
    "Log Index",
    "Commit Index",
    "Snapshot Index",
    "Term",
];

/// `quorum_status QUEUE`: this node's row, if it has a replica. The caller merges the rows of all
/// nodes, and [`complete`] adds the members that did not answer.
pub fn status(node: &Node, request: &Request) -> Result {
    let group = queue_of(node, request)?.group;
    let raft = node
        .cluster()
        .and_then(|mirror| mirror.mirrored(group))
        .and_then(|mirrored| mirrored.raft.get());
    let Some(raft) = raft else {
        if node.cluster().is_some() {
            return rows(&COLUMNS, Vec::new());
        }
        // The queues of a standalone node belong to no Raft group.
        let row = vec![
            json!(node.name()),
            json!("leader"),
            Value::Null,
            Value::Null,
            Value::Null,
            Value::Null,
        ];
        return rows(&COLUMNS, vec![row]);
    };
    let figures = raft.figures();
    let state = match figures.leader {
        Some(leader) if leader == raft.member() => "leader",
        Some(_) if figures.voters.contains(&raft.member()) => "follower",
        Some(_) => "non_voter",
        None => "candidate",
    };
    let row = vec![
        json!(node.name()),
        json!(state),
        json!(figures.last_log_index),
        json!(figures.committed_index),
        json!(figures.snapshot_index),
        json!(figures.term),
    ];
    rows(&COLUMNS, vec![row])
}

/// Adds a `noproc` row for each member that did not answer `quorum_status`.
pub fn complete(node: &Node, request: &Request, output: Output) -> Output {
    let (Output::Rows { columns, mut rows }, Ok(queue), Some(mirror)) =
        (output, queue_of(node, request), node.cluster())
    else {
        return Output::Done;
    };
    let holders = node.topology().holders_of(queue.group);
    for holder in holders {
        let name = mirror.name_of(holder);
        if !rows.iter().any(|row| row.first() == Some(&json!(name))) {
            let mut row = vec![json!(name), json!("noproc")];
            row.resize(columns.len(), Value::Null);
            rows.push(row);
        }
    }
    rows.sort_by_key(|row| row.first().and_then(Value::as_str).unwrap_or("").to_owned());
    Output::Rows { columns, rows }
}

/// `stream_status`: the output of `quorum_status` in other columns. Offsets are indexes of the
/// group's log.
pub fn stream_status(node: &Node, request: &Request) -> Result {
    let mut of_group = request.clone();
    "quorum_status".clone_into(&mut of_group.verb);
    let output = super::cluster_wide::run(node, &of_group)?.output;
    let Output::Rows { rows: members, .. } = output else {
        return Ok(output.into());
    };
    let of_member = |row: Vec<Value>| {
        let [name, state, last, committed, ..] = &*row else {
            return row;
        };
        let role = match state.as_str() {
            Some("leader") => json!("writer"),
            Some("follower") => json!("replica"),
            _ => state.clone(),
        };
        vec![role, name.clone(), last.clone(), committed.clone()]
    };
    let columns = ["role", "node", "offset", "committed_offset"];
    rows(&columns, members.into_iter().map(of_member).collect())
}

/// How long `rebalance` waits for leadership transfers. Balancing continues in the background.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(10);

/// `rebalance KIND`: balances all groups, because a group holds queues of every type.
pub fn rebalance(node: &Node, request: &Request) -> Result {
    let kind = arg(request, 0)?;
    if !matches!(kind, "all" | "classic" | "quorum" | "stream") {
        return Err(refused(format!(
            "type {kind} is not supported. Try one of all, classic, quorum."
        )));
    }
    let spread = node
        .cluster()
        .map(|mirror| mirror.rebalance_leaders(REBALANCE_TIMEOUT));
    // Without a majority, balancing cannot continue in the background.
    if let Some(reason) = node.cluster().and_then(|mirror| mirror.missing_majority()) {
        return Err(refused(reason));
    }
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
    if let Some(Err(reason)) = spread {
        text.push_str(&format!(
            "Leaders are not balanced yet, and balancing continues in the background: {reason}\n"
        ));
    }
    if node.are_replicas_moving() {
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
    let topology = node.topology();
    let names = topology.nodes().map(|info| (info.id, &*info.name));
    let names: BTreeMap<u64, &str> = names.collect();
    let mut leader_counts: BTreeMap<String, [usize; 2]> = match names.is_empty() {
        true => [(node.name().to_owned(), [0; 2])].into(),
        false => names.values().map(|n| ((*n).to_owned(), [0; 2])).collect(),
    };
    for queue in topology.queues() {
        let name = match node.session(queue.group) {
            Some(_) => node
                .leader_id(queue.group)
                .and_then(|id| names.get(&id).copied()),
            None => Some(node.name()),
        };
        if let Some(counts) = name.and_then(|name| leader_counts.get_mut(name)) {
            counts[usize::from(queue.kind != QueueType::Quorum)] += 1;
        }
    }
    leader_counts
}

/// How long a command waits for replicas to move: a little less than the CLI waits for its reply.
fn move_timeout(request: &Request) -> Duration {
    let seconds = request.option("timeout").and_then(|t| t.parse().ok());
    Duration::from_secs(seconds.filter(|s| *s > 0).unwrap_or(300)) / 10 * 9
}

fn moved(reply: std::result::Result<String, ReplicaError>) -> Result {
    match reply {
        Ok(text) => Ok(Output::Message(text).into()),
        Err(ReplicaError::Refused(reason)) => Err(refused(reason)),
        Err(ReplicaError::Unfinished(reason)) => Err(Failure::new(exit::TEMPORARY, reason)),
    }
}

/// `grow NODE all|even`.
pub fn grow(node: &Node, request: &Request) -> Result {
    let invalid = |text: String| Failure::new(exit::DATA_ERROR, text);
    let pattern = |option: &str| {
        let pattern = request.option(option).map(Pattern::new).transpose();
        pattern.map_err(|error| invalid(format!("--{option}: {error}")))
    };
    let strategy = arg(request, 1)?;
    if !matches!(strategy, "all" | "even") {
        let text = format!("strategy '{strategy}' is not recognised: it is 'all' or 'even'");
        return Err(invalid(text));
    }
    let which = GrowSelection {
        only_even: strategy == "even",
        vhosts: pattern("vhost-pattern")?,
        queues: pattern("queue-pattern")?,
    };
    moved(node.grow_replicas(arg(request, 0)?, &which, move_timeout(request)))
}

/// `add_member QUEUE NODE`.
pub fn add_member(node: &Node, request: &Request) -> Result {
    let queue = queue_of(node, request)?;
    moved(node.add_replica(&queue, arg(request, 1)?, move_timeout(request)))
}

/// `shrink NODE`.
pub fn shrink(node: &Node, request: &Request) -> Result {
    moved(node.shrink_replicas(arg(request, 0)?, move_timeout(request)))
}

/// `delete_member QUEUE NODE`.
pub fn delete_member(node: &Node, request: &Request) -> Result {
    let queue = queue_of(node, request)?;
    moved(node.delete_replica(&queue, arg(request, 1)?, move_timeout(request)))
}
