//! The dead letters and due messages that a cluster node has submitted, until they commit.
//!
//! All queues of a node share one budget for them ([`leveret_queue::UnderWay`]). A session cannot
//! take a submission back, so the letters for a group that *stalls* are taken off that budget, and
//! the group gets no further ones until it commits again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use leveret_bytes::GroupId;
use leveret_cluster::Notify;
use leveret_host::Age;
use leveret_queue::{Obstacle, Share};
use leveret_replication::session::{GroupSession, Refused};
use parking_lot::Mutex;

use super::attempt::{Attempt, OnRefusal, Target};
use super::cause::Miss;
use super::pacer::Charge;
use crate::Queues;

/// A group with letters in flight has stalled if it commits nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The entries in flight.
pub(crate) struct InFlight {
    groups: Mutex<BTreeMap<GroupId, Backlog>>,
    /// The limit on the bytes of entries in flight to one group, with all copies of a message.
    group_bytes_max: usize,
}

#[derive(Default)]
struct Backlog {
    /// Each entry's number in the session, its size and its letter.
    entries: VecDeque<(u64, usize, Weak<Pending>)>,
    bytes: usize,
    /// The session's last committed number, and since when [`InFlight::watch`] has seen it.
    committed: u64,
    since: Option<Instant>,
    is_stalled: bool,
}

impl Backlog {
    fn advance(&mut self, committed: u64) {
        if committed != self.committed {
            (self.committed, self.since, self.is_stalled) = (committed, None, false);
        }
        while let Some((_, bytes, _)) = self.entries.front().filter(|entry| entry.0 <= committed) {
            self.bytes -= bytes;
            self.entries.pop_front();
        }
    }
}

impl InFlight {
    /// `node_bytes` is the node's limit on the bytes of letters in flight.
    pub(super) fn new(node_bytes: usize) -> InFlight {
        InFlight {
            groups: Mutex::default(),
            group_bytes_max: 2 * node_bytes,
        }
    }

    /// Whether `group` is to get another letter. One that cannot wait in its source needs only room.
    pub(super) fn admits(&self, group: GroupId, session: &GroupSession, can_wait: bool) -> bool {
        if can_wait && session.leader().is_none() {
            return false;
        }
        self.groups.lock().get_mut(&group).is_none_or(|backlog| {
            backlog.advance(session.committed());
            backlog.bytes < self.group_bytes_max && !(can_wait && backlog.is_stalled)
        })
    }

    /// Whether any group has stalled.
    pub(super) fn has_stalled(&self) -> bool {
        self.groups
            .lock()
            .values()
            .any(|backlog| backlog.is_stalled)
    }

    /// Submits the entries of an attempt. The source learns the outcome when all have committed.
    pub(crate) fn submit(&self, queues: &Arc<Queues>, mut attempt: Attempt, share: Share) {
        let pending = Arc::new(Pending {
            queues: Arc::downgrade(queues),
            share: Mutex::new((share, attempt.charge.take())),
            state: Mutex::new(None),
        });
        let mut sent = Vec::new();
        for (target, entry) in attempt.take_entries() {
            let Some(session) = queues.session(target.group) else {
                attempt.failed(&target);
                continue;
            };
            let may_wait = target.on_refusal != OnRefusal::End;
            let (bytes, refused) = (entry.len(), may_wait.then(Refused::default));
            let waker: Arc<dyn Notify> = pending.clone();
            let number = session.submit(Some(entry), &[], Some(waker), refused.as_ref());
            let mut groups = self.groups.lock();
            let backlog = groups.entry(target.group).or_default();
            backlog
                .entries
                .push_back((number, bytes, Arc::downgrade(&pending)));
            backlog.bytes += bytes;
            sent.push(Sent {
                target,
                number,
                refused,
                is_stalled: backlog.is_stalled,
            });
        }
        attempt.passes = Default::default();
        *pending.state.lock() = Some((attempt, sent));
        pending.notify();
    }

    /// Finds the groups that have stalled. The cluster's tick calls this.
    pub(crate) fn watch(&self, queues: &Queues) {
        let mut stalled = Vec::new();
        self.groups.lock().retain(|group, backlog| {
            backlog.advance(queues.committed(*group));
            if backlog.since.get_or_insert_with(leveret_host::now).age() >= STALL_TIMEOUT {
                (backlog.is_stalled, backlog.since) = (true, None);
                let letters = backlog.entries.iter().filter_map(|entry| entry.2.upgrade());
                stalled.extend(letters.map(|letter| (*group, letter)));
            }
            !backlog.entries.is_empty()
        });
        let mut sources = BTreeMap::new();
        for (group, letter) in stalled {
            *letter.share.lock() = Default::default();
            if let Some((attempt, _)) = letter.state.lock().as_ref() {
                let miss = Miss {
                    obstacle: Obstacle::Unavailable(group),
                    routing_key: attempt.routing_key.clone(),
                    target: None,
                    is_cycle: false,
                };
                sources.insert(attempt.source.id, (Arc::clone(&attempt.source), miss));
            }
        }
        for (source, miss) in sources.into_values() {
            if let Some(own) = queues.group_handle(source.group) {
                let now_ms = queues.base.now_ms();
                own.change(now_ms, |machine, effects| {
                    machine.mark_in_flight(source.id, now_ms, &**queues.base.bodies(), effects);
                });
            }
            queues.dead_letters.stuck.note(&source, miss, None, false);
        }
    }
}

/// An entry in flight.
struct Sent {
    target: Target,
    /// The number that the session gave the submission.
    number: u64,
    /// Collects the refusal of a target for which the message may wait.
    refused: Option<Refused>,
    /// The group had stalled before this entry.
    is_stalled: bool,
}

/// A letter that waits for its targets to commit.
struct Pending {
    queues: Weak<Queues>,
    /// Accounts for the message's memory and fanout while sessions hold it uncommitted.
    share: Mutex<(Share, Option<Charge>)>,
    /// `None` until all entries are submitted, and again after completion.
    state: Mutex<Option<(Attempt, Vec<Sent>)>>,
}

impl Notify for Pending {
    fn notify(&self) {
        let Some(queues) = self.queues.upgrade() else {
            return;
        };
        let is_committed = |sent: &Sent| queues.committed(sent.target.group) >= sent.number;
        let mut guard = self.state.lock();
        // A stalled group must not hold up the pacer once more for each letter.
        let is_uncharged = |sent: &Sent| sent.is_stalled || is_committed(sent);
        if guard
            .as_ref()
            .is_some_and(|state| state.1.iter().all(is_uncharged))
        {
            self.share.lock().1 = None;
        }
        let state = guard.take_if(|state| state.1.iter().all(is_committed));
        drop(guard);
        let Some((mut attempt, sent)) = state else {
            return;
        };
        for sent in sent {
            let refused = sent.refused.map(|ops| ops.lock().clone());
            attempt.answered(&sent.target, &refused.unwrap_or_default());
        }
        let Some(source) = queues.replicated_group(attempt.source.group) else {
            return;
        };
        let (group, now_ms) = (source.replica(), queues.base.now_ms());
        let (queue, seq, reason) = (attempt.source.id, attempt.seq, attempt.reason);
        if let Some(stuck) = attempt.finish(&queues) {
            group.with_leading_machine(now_ms, |machine, effects| {
                stuck.apply(&queues, machine, now_ms, &**queues.base.bodies(), effects);
            });
        } else if !group.dead_lettered(queue, seq, reason, now_ms) {
            // This node is not the leader any more, so the settlement goes through the session.
            source.session().dead_lettered(queue, seq, reason);
        }
    }
}
