//! Adds up the [message accounts](leveret_queue::account) of a node's groups, and of all nodes.
//!
//! Each group is read under its lock, so every sum balances while messages flow. The functions that
//! ask other nodes block, and runtime threads must not call them.

use leveret_cluster::GroupId;
use leveret_cluster::version::V6;
use leveret_queue::QueueId;
use leveret_queue::account::{Account, Reason, Tally};
use leveret_stats::{AccountReport, Departures};
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::Node;
use crate::queues::GroupHandle;
use crate::rpc::RequestKind;

/// Whether a `connection_name` is that of a shovel, a federation link or a migration. The name is
/// the one sign that the movers of other brokers give too.
pub fn is_mover(connection_name: &str) -> bool {
    const PREFIXES: [&str; 3] = ["Shovel ", "Federation link ", "leveret migrate"];
    PREFIXES.iter().any(|it| connection_name.starts_with(it))
}

fn unroutable(node: &Node) -> Account {
    let (letters, counts) = (
        node.queues().dead_letters().unroutable(),
        node.counters().read(),
    );
    let publishes = counts.messages_unroutable_dropped + counts.messages_unroutable_returned;
    let mut tally = Tally::default();
    tally.refuse(Reason::Unroutable, publishes + letters);
    tally.account()
}

/// Passes all parts of this node's accounts to `visit`. `None` stands for no existing queue.
fn visit_all(node: &Node, visit: &mut dyn FnMut(Option<QueueId>, Account)) {
    visit(None, unroutable(node));
    for group in node.group_handles() {
        match group {
            GroupHandle::Local(_, group) => group.with_machine(|it| it.visit_accounts(visit)),
            GroupHandle::Replicated(group) => group.replica().visit_accounts(visit),
        }
    }
}

/// This node's total, including deleted queues and unroutable messages.
pub fn node_total(node: &Node) -> AccountReport {
    let mut total = Account::default();
    visit_all(node, &mut |_, account| total.add(&account));
    report(&total)
}

/// This node's account of each queue for which it has counted a message.
pub fn node_queues(node: &Node) -> FxHashMap<QueueId, AccountReport> {
    let mut queues = FxHashMap::<QueueId, AccountReport>::default();
    visit_all(node, &mut |id, account| {
        if let Some(id) = id.filter(|_| account != Account::default()) {
            queues.entry(id).or_default().add(&report(&account));
        }
    });
    queues
}

/// This node's accounts that do not balance. `None` stands for the deleted queues of a group.
pub fn unbalanced(node: &Node) -> Vec<(Option<QueueId>, AccountReport)> {
    let mut found = Vec::new();
    visit_all(node, &mut |id, account| {
        found.extend((!account.is_balanced()).then(|| (id, report(&account))));
    });
    found
}

/// The total of the nodes that answer. `None` until a cluster's upgrade is finalized.
pub fn cluster_total(node: &Node) -> Option<AccountReport> {
    gather(node, Request::TotalAccount)
}

/// A queue's account on the nodes that answer. `None` until a cluster's upgrade is finalized.
pub fn cluster_queue(node: &Node, queue: &QueueInfo) -> Option<AccountReport> {
    gather(node, Request::QueueAccount(queue.group, queue.id.0))
}

/// A request between nodes, in JSON.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Request {
    TotalAccount,
    QueueAccount(GroupId, QueueId),
}

fn gather(node: &Node, request: Request) -> Option<AccountReport> {
    let mut sum = answer(node, request);
    if let Some(cluster) = node.cluster() {
        // Older builds count nothing, and do not know the request.
        if node.cluster_version() < V6 {
            return None;
        }
        let request = serde_json::to_vec(&request).ok()?;
        for (_, json) in cluster.request_all(RequestKind::Report, &request) {
            sum.add(&serde_json::from_slice(&json).unwrap_or_default());
        }
    }
    Some(sum)
}

fn answer(node: &Node, request: Request) -> AccountReport {
    let Request::QueueAccount(group, id) = request else {
        return node_total(node);
    };
    let account = node.group_handle(group).and_then(|group| match group {
        GroupHandle::Local(_, group) => group.with_machine(|it| Some(it.queue(id)?.account())),
        GroupHandle::Replicated(group) => Some(group.replica().account(id)),
    });
    report(&account.unwrap_or_default())
}

/// Answers a peer's request for an account. Returns `None` for any other request.
pub fn answer_request(node: &Node, request: &[u8]) -> Option<Vec<u8>> {
    serde_json::to_vec(&answer(node, serde_json::from_slice(request).ok()?)).ok()
}

fn report(account: &Account) -> AccountReport {
    AccountReport {
        received: account.received,
        inherited: account.inherited,
        waiting: account.waiting,
        handed_over: account.handed_over,
        left: Departures {
            acknowledged: account.left(Reason::Acknowledged),
            expired: account.left(Reason::Expired),
            maxlen: account.left(Reason::MaxLen),
            delivery_limit: account.left(Reason::DeliveryLimit),
            rejected: account.left(Reason::Rejected),
            duplicate: account.left(Reason::Duplicate),
            unroutable: account.left(Reason::Unroutable),
            purged: account.left(Reason::Purged),
            deleted: account.left(Reason::Deleted),
            moved: account.left(Reason::Moved),
            damaged: account.left(Reason::Damaged),
        },
    }
}
