//! Adds up the [message accounts](leveret_queue::account) of a node's groups, and of all nodes.
//!
//! Each group is read under its lock, so every sum balances while messages flow. The functions that
//! ask other nodes block, and runtime threads must not call them.

use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::account::{Account, Reason, Tally};
use leveret_stats::{AccountReport, Departures};
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;

use super::Peers;
use crate::queues::GroupHandle;
use crate::replicas::rpc::query::{LIST_TIMEOUT, Query};
use crate::{Base, Queues};

/// The message accounts of this node and of its cluster.
pub struct Accounts {
    base: Arc<Base>,
    queues: Arc<Queues>,
    peers: Arc<Peers>,
}

crate::queries! {
    /// The node's total.
    pub(crate) struct TotalAccount;
    fn answer(&self, accounts: &Accounts) -> Option<AccountReport> {
        Some(accounts.node_total())
    }

    /// The node's account of one queue.
    pub(crate) struct QueueAccount(GroupId, QueueId);
    fn answer(&self, accounts: &Accounts) -> Option<AccountReport> {
        Some(accounts.node_queue(self.0, self.1))
    }
}

impl Accounts {
    pub(super) fn new(base: Arc<Base>, queues: Arc<Queues>, peers: Arc<Peers>) -> Accounts {
        Accounts {
            base,
            queues,
            peers,
        }
    }

    fn unroutable(&self) -> Account {
        let (letters, counts) = (
            self.queues.dead_letters().unroutable(),
            self.base.counters().read(),
        );
        let publishes = counts.messages_unroutable_dropped + counts.messages_unroutable_returned;
        let mut tally = Tally::default();
        tally.refuse(Reason::Unroutable, publishes + letters);
        tally.account()
    }

    /// Passes all parts of this node's accounts to `visit`. `None` stands for no existing queue.
    fn visit_all(&self, visit: &mut dyn FnMut(Option<QueueId>, Account)) {
        visit(None, self.unroutable());
        for group in self.queues.group_handles() {
            match group {
                GroupHandle::Local(_, group) => {
                    group.with_machine(|machine| machine.visit_accounts(visit))
                }
                GroupHandle::Replicated(group) => group.replica().visit_accounts(visit),
            }
        }
    }

    /// This node's total, including deleted queues and unroutable messages.
    pub fn node_total(&self) -> AccountReport {
        let mut total = Account::default();
        self.visit_all(&mut |_, account| total.add(&account));
        report(&total)
    }

    /// This node's account of each queue for which it has counted a message.
    pub fn node_queues(&self) -> FxHashMap<QueueId, AccountReport> {
        let mut queues = FxHashMap::<QueueId, AccountReport>::default();
        self.visit_all(&mut |id, account| {
            if let Some(id) = id.filter(|_| account != Account::default()) {
                queues.entry(id).or_default().add(&report(&account));
            }
        });
        queues
    }

    /// This node's accounts that do not balance. `None` stands for the deleted queues of a group.
    pub fn unbalanced(&self) -> Vec<(Option<QueueId>, AccountReport)> {
        let mut found = Vec::new();
        self.visit_all(&mut |id, account| {
            found.extend((!account.is_balanced()).then(|| (id, report(&account))));
        });
        found
    }

    /// The total of the nodes that answer.
    pub fn cluster_total(&self) -> AccountReport {
        self.sum(&TotalAccount)
    }

    /// A queue's account on the nodes that answer.
    pub fn cluster_queue(&self, queue: &QueueInfo) -> AccountReport {
        self.sum(&QueueAccount(queue.group, queue.id))
    }

    fn sum(&self, query: &impl Query<Part = Self, Answer = AccountReport>) -> AccountReport {
        let mut sum = AccountReport::default();
        let answers = self.peers.nodes().ask_all(self, query, LIST_TIMEOUT);
        answers.values().for_each(|account| sum.add(&account));
        sum
    }

    /// This node's account of one queue.
    fn node_queue(&self, group: GroupId, id: QueueId) -> AccountReport {
        let account = self
            .queues
            .group_handle(group)
            .and_then(|group| match group {
                GroupHandle::Local(_, group) => {
                    group.with_machine(|machine| Some(machine.queue(id)?.account()))
                }
                GroupHandle::Replicated(group) if group.cluster.groups.forwarding.has_moved(id) => {
                    let mut sum = Account::default();
                    for hosted in group.cluster.groups.all_groups() {
                        sum.add(&hosted.group.account(id));
                    }
                    Some(sum)
                }
                GroupHandle::Replicated(group) => Some(group.replica().account(id)),
            });
        report(&account.unwrap_or_default())
    }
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
