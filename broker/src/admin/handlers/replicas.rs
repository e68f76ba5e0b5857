//! Commands on queue replicas. Every node has a replica of every queue, so most of them change
//! nothing and say so.

use std::collections::BTreeMap;
use std::time::Duration;

use leveret_cluster::raft::types::node_of;
use leveret_ctl::format::{Format, Style, render};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_topology::QueueType;
use serde_json::{Value, json};

use super::{Result, arg, rows};

fn refused(reason: impl AsRef<str>) -> Failure {
    Failure::new(exit::UNAVAILABLE, reason)
}

/// The group of the queue named by the first argument.
fn group_of(node: &Node, request: &Request) -> Result<u32> {
    let topology = node.topology();
    let queue = topology.queue(request.vhost(), arg(request, 0)?);
    let queue = queue.ok_or_else(|| refused("not_found"))?;
    Ok(queue.group)
}

/// `sync_queue`, `cancel_sync_queue` and `reclaim_quorum_memory` only check that the queue exists.
/// Replicas always hold the confirmed messages, and the journal reclaims space automatically.
pub fn sync(node: &Node, request: &Request) -> Result {
    group_of(node, request)?;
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

/// `quorum_status QUEUE`: this node's row. The caller merges the rows of all nodes, and
/// [`complete`] adds the members that did not answer.
pub fn status(node: &Node, request: &Request) -> Result {
    let group = group_of(node, request)?;
    let raft = node
        .cluster()
        .and_then(|mirror| mirror.mirrored(group))
        .and_then(|mirrored| mirrored.raft.get());
    let Some(raft) = raft else {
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
    let raft = group_of(node, request).ok().and_then(|group| {
        let mirrored = node.cluster()?.mirrored(group)?;
        mirrored.raft.get()
    });
    let (Output::Rows { columns, mut rows }, Some(raft), Some(mirror)) =
        (output, raft, node.cluster())
    else {
        return Output::Done;
    };
    for member in raft.membership().nodes().map(|(member, ())| *member) {
        let name = mirror.name_of(node_of(member));
        if !rows.iter().any(|row| row.first() == Some(&json!(name))) {
            let mut row = vec![json!(name), json!("noproc")];
            row.resize(columns.len(), Value::Null);
            rows.push(row);
        }
    }
    rows.sort_by_key(|row| row.first().and_then(Value::as_str).unwrap_or("").to_owned());
    Output::Rows { columns, rows }
}

/// Converts `quorum_status` output to that of `stream_status`. Offsets are indexes of the group's
/// log.
pub fn as_stream(output: Output) -> Output {
    let Output::Rows { rows, .. } = output else {
        return output;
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
    Output::Rows {
        columns: columns.map(str::to_owned).to_vec(),
        rows: rows.into_iter().map(of_member).collect(),
    }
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

/// Whether the named node is a voter, and so has a replica of every queue.
fn is_member(node: &Node, name: &str) -> bool {
    match node.cluster() {
        Some(mirror) => mirror
            .node_named(name)
            .is_some_and(|info| mirror.voters().contains(&info.id)),
        None => node.name() == name,
    }
}

fn has_all(node: &Node, name: &str) -> Result {
    match is_member(node, name) {
        true => {
            let text = format!("Nothing to do: node {name} has every queue, as all nodes do");
            Ok(Output::Message(text).into())
        }
        false => Err(refused(format!(
            "nothing was done: {name} is not a member of this cluster. A node gets a replica of \
             every queue when it joins"
        ))),
    }
}

/// `grow NODE all|even`.
pub fn grow(node: &Node, request: &Request) -> Result {
    match arg(request, 1)? {
        "all" | "even" => has_all(node, arg(request, 0)?),
        other => Err(Failure::new(
            exit::DATA_ERROR,
            format!("strategy '{other}' is not recognised: it is 'all' or 'even'"),
        )),
    }
}

/// `add_member QUEUE NODE`.
pub fn add_member(node: &Node, request: &Request) -> Result {
    group_of(node, request)?;
    has_all(node, arg(request, 1)?)
}

fn not_removed(name: &str) -> Result {
    Err(refused(format!(
        "nothing was done: every node of the cluster has every queue. 'forget_cluster_node {name}' removes a node with all its queues' mirrors"
    )))
}

/// `shrink NODE`.
pub fn shrink(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    match is_member(node, name) {
        true => not_removed(name),
        // A forgotten node is in no group, which is what `shrink` asks for.
        false => Ok(Output::Message(format!("Node {name} has no queues of this cluster")).into()),
    }
}

/// `delete_member QUEUE NODE`.
pub fn delete_member(node: &Node, request: &Request) -> Result {
    group_of(node, request)?;
    not_removed(arg(request, 1)?)
}
