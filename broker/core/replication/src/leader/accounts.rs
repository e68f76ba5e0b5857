//! The message accounts of a group on this node, over all the times that the node has led it.
//!
//! Only a leader counts. A node keeps its counts when it steps down, so the sum over the nodes
//! survives a change of leader.
//!
//! The queue machine removes a message before that is committed, and the next leader may remove it
//! again. The accounts therefore show such a message as waiting. The machine knows the reason only
//! of its last run of departures, so uncommitted ones before that run can count twice.

use leveret_bytes::QueueId;
use leveret_cluster::raft::types::LastingTerm;
use leveret_queue::account::{Account, Reason, Tally};
use leveret_queue::{Machine, QueueRef, Replica, Totals};
use rustc_hash::FxHashMap;

use super::ReplicatedGroup;

/// The part of a queue's work that its leader has not seen committed.
struct Uncommitted {
    queue: QueueId,
    arrivals: u64,
    departures: u64,
    reason: Reason,
    /// The queue's last [`position`].
    position: (u64, u64),
}

/// A queue's next sequence number and its number of messages, in the replica.
fn position(replica: &Replica, id: QueueId) -> (u64, u64) {
    replica
        .queue(id)
        .map_or((1, 0), |queue| (queue.next_seq, queue.messages()))
}

/// Splits the counts of a leader's queue into the committed account and the rest.
fn split(queue: &QueueRef<'_>, replica: &Replica) -> (Account, Uncommitted) {
    let (account, (reason, streak)) = (queue.account(), queue.last_departures());
    let position @ (_, stored) = position(replica, queue.id());
    let departures = stored.saturating_sub(account.waiting).min(streak);
    let rest = Uncommitted {
        queue: queue.id(),
        arrivals: queue.admitted(),
        departures,
        reason,
        position,
    };
    (account.without_departures(reason, departures), rest)
}

/// The counts that are not in the current queue machine.
#[derive(Default)]
pub(super) struct PastAccounts {
    queues: FxHashMap<QueueId, Tally>,
    pub(super) deleted: Tally,
    totals: Totals,
    /// The term in which this node last led, and the work that entries of that term may commit.
    term: LastingTerm,
    uncommitted: Vec<Uncommitted>,
}

impl PastAccounts {
    /// Keeps the counts of a machine that is about to be dropped.
    pub(super) fn absorb(&mut self, machine: &Machine, term: LastingTerm, replica: &Replica) {
        (self.term, self.uncommitted) = (term, Vec::new());
        self.totals.add(machine.totals());
        self.deleted.absorb(machine.deleted_account());
        for queue in machine.queues() {
            let (account, rest) = split(&queue, replica);
            if rest.arrivals + rest.departures > 0 {
                self.uncommitted.push(rest);
            }
            if account != Account::default() {
                self.queues.entry(queue.id()).or_default().absorb(account);
            }
        }
    }

    /// Counts the effect of an entry that this node proposed, and has applied as a follower.
    pub(super) fn applied_as_follower(&mut self, term: LastingTerm, replica: &Replica) {
        if term != self.term {
            self.uncommitted = Vec::new();
        }
        for rest in &mut self.uncommitted {
            let now @ (next_seq, stored) = position(replica, rest.queue);
            let (seq_before, stored_before) = std::mem::replace(&mut rest.position, now);
            let arrivals = next_seq.saturating_sub(seq_before).min(rest.arrivals);
            let departures = (stored_before + arrivals)
                .saturating_sub(stored)
                .min(rest.departures);
            rest.arrivals -= arrivals;
            rest.departures -= departures;
            let tally = self.queues.entry(rest.queue).or_default();
            tally.pass_on(arrivals);
            tally.write_off(rest.reason, departures);
        }
    }

    /// Moves the counts of a deleted queue to the total.
    pub(super) fn remove(&mut self, id: QueueId) {
        self.uncommitted.retain(|rest| rest.queue != id);
        if let Some(tally) = self.queues.remove(&id) {
            self.deleted.absorb(tally.account());
        }
    }
}

impl ReplicatedGroup {
    /// The work of the group's queues, over all the times that this node has led it.
    pub fn totals(&self) -> Totals {
        let state = self.state.lock();
        let mut totals = state.accounts.totals.clone();
        if let Some(leading) = &state.leading {
            totals.add(leading.machine.totals());
        }
        totals
    }

    /// This node's account of one queue.
    pub fn account(&self, id: QueueId) -> Account {
        let state = self.state.lock();
        let past = state.accounts.queues.get(&id);
        let mut account = past.map(Tally::account).unwrap_or_default();
        if let Some(queue) = state
            .leading
            .as_ref()
            .and_then(|leading| leading.machine.queue(id))
        {
            account.add(&split(&queue, &state.replica).0);
        }
        account
    }

    /// Like [`Machine::visit_accounts`], under the group's lock. A queue can occur twice, and its
    /// account is then the sum.
    pub fn visit_accounts(&self, visit: &mut dyn FnMut(Option<QueueId>, Account)) {
        let state = self.state.lock();
        visit(None, state.accounts.deleted.account());
        for (id, tally) in &state.accounts.queues {
            visit(Some(*id), tally.account());
        }
        if let Some(leading) = &state.leading {
            visit(None, leading.machine.deleted_account());
            for queue in leading.machine.queues() {
                visit(Some(queue.id()), split(&queue, &state.replica).0);
            }
        }
    }

    /// Counts the replica's messages as damaged, because the group is about to be recreated without
    /// them.
    pub fn count_lost(&self) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        for (id, queue) in state
            .replica
            .queues()
            .filter(|(_, queue)| queue.messages() > 0)
        {
            let tally = state.accounts.queues.entry(id).or_default();
            tally.write_off(Reason::Damaged, queue.messages());
        }
    }
}
