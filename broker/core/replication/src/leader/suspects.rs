//! Waits for the delivery lease of a *suspect*: a node that the leader cannot reach, and that may
//! still write deliveries to its clients.
//!
//! The leader gives a suspect's messages to no other consumer until the node has reattached or its
//! lease has expired. Publishes, and the queues in which it can hold nothing, do not wait.
//!
//! | the suspect's session is | what waits |
//! |---|---|
//! | known to this leader | New consumers, gets and purges of the queues whose messages it holds. |
//! | unknown, because the leader is new | Also their deliveries, wherever it may hold messages. |

use leveret_bytes::{NodeId, QueueId};
use rustc_hash::FxHashSet;

use super::state::{LeaderState, uses_queue};
use super::{REATTACH_TIMEOUT_MS, ReplicatedGroup};
use crate::protocol::{FromLeader, SessionId, ToLeader};

/// The interval at which a waiting leader checks the suspects' leases.
const POLL_INTERVAL_MS: u64 = 20;

/// One leader's wait for suspects.
#[derive(Default)]
pub(super) struct Suspects {
    /// The sessions that had not reattached when the leader resumed delivery.
    absent: Vec<SessionId>,
    /// The queues whose messages a suspect may hold.
    queues: FxHashSet<QueueId>,
    /// The requests for these queues. A connection has a bounded number of open requests.
    parked: Vec<(SessionId, ToLeader)>,
    poll_ms: u64,
    deadline_ms: u64,
}

impl Suspects {
    /// When [`ReplicatedGroup::review_suspects`] is due.
    pub(super) fn due_ms(&self) -> u64 {
        if self.queues.is_empty() {
            u64::MAX
        } else {
            self.poll_ms
        }
    }

    /// Whether a suspect may hold messages of this queue, so that new consumers may be parked.
    pub(super) fn is_contested(&self, queue: QueueId) -> bool {
        self.queues.contains(&queue)
    }

    /// Parks a request that must wait for a suspect. Returns the request if it can run now.
    pub(super) fn park(&mut self, session: SessionId, msg: ToLeader) -> Option<ToLeader> {
        let is_contested = uses_queue(&msg).is_some_and(|queue| self.is_contested(queue));
        if !is_contested || matches!(msg, ToLeader::Counts { .. } | ToLeader::StreamQuery { .. }) {
            return Some(msg);
        }
        self.parked.push((session, msg));
        None
    }

    /// Drops the parked requests of a session.
    pub(super) fn forget(&mut self, session: SessionId) {
        self.parked.retain(|(owner, _)| *owner != session);
    }

    fn add(&mut self, queues: Vec<QueueId>, now_ms: u64) {
        if !queues.is_empty() {
            leveret_host::reached("a queue waits for the lease of an unreachable node");
            self.queues.extend(queues);
            self.poll_ms = now_ms + POLL_INTERVAL_MS;
            self.deadline_ms = now_ms + REATTACH_TIMEOUT_MS;
        }
    }
}

impl ReplicatedGroup {
    /// Stops the deliveries to a suspect. Its consumers keep their messages until it reattaches, or
    /// until [`ReplicatedGroup::node_down`].
    pub fn suspend_node(&self, node: NodeId, now_ms: u64) {
        let mut guard = self.state.lock_for("requeue");
        if let Some(leading) = guard.leading.as_deref_mut() {
            let (mut sessions, mut queues) = (Vec::new(), Vec::new());
            for (session, peer) in &mut leading.peers {
                if session.node != node || peer.consumers.is_empty() {
                    continue;
                }
                peer.is_suspended = true;
                sessions.push(*session);
                for consumer in peer.consumers.values() {
                    consumer.link.close();
                    if leading
                        .machine
                        .blocks_successor(consumer.queue, consumer.slot)
                    {
                        queues.push(consumer.queue);
                    }
                }
            }
            leading.suspects.add(queues, now_ms);
            for session in sessions {
                // Only a reattach restores the credit.
                self.send(leading, session, FromLeader::NotLeading);
            }
        }
        self.unlock_and_flush(guard, now_ms);
    }

    /// Exempts the queues that must wait for suspects from the start of a new leader's deliveries.
    pub(super) fn await_suspects(&self, leading: &mut LeaderState, now_ms: u64) {
        // A node that is still awaited has used up its time to reattach.
        let absent = Vec::from_iter(leading.up_sessions.iter().copied().filter(|session| {
            !leading.awaited.contains(&session.node) && self.may_hold_messages(leading, *session)
        }));
        if absent.is_empty() {
            return;
        }
        let queues = leading.machine.await_late_reattach();
        if !queues.is_empty() {
            leading.suspects.absent = absent;
            leading.suspects.add(queues, now_ms);
        }
    }

    /// Whether a session that has not reattached may still write deliveries of an earlier leader.
    fn may_hold_messages(&self, leading: &LeaderState, session: SessionId) -> bool {
        !leading
            .peers
            .get(&session)
            .is_some_and(|peer| peer.is_reattached)
            && !leading.is_stale(session)
            && self.host.may_hold_lease(session.node)
    }

    /// Ends the wait once each suspect has reattached or has lost its lease.
    pub(super) fn review_suspects(&self, leading: &mut LeaderState, now_ms: u64) {
        if leading.suspects.queues.is_empty() {
            return;
        }
        let waits = leading.peers.values().any(|peer| peer.is_suspended)
            || (leading.suspects.absent.iter())
                .any(|session| self.may_hold_messages(leading, *session));
        if waits && now_ms < leading.suspects.deadline_ms {
            leading.suspects.poll_ms = now_ms + POLL_INTERVAL_MS;
            return;
        }
        let Suspects { absent, parked, .. } = std::mem::take(&mut leading.suspects);
        if !absent.is_empty() {
            (leading.machine).end_late_reattach(now_ms, &*self.store, &mut leading.effects);
        }
        for (session, msg) in parked {
            self.run_request(leading, session, msg, now_ms);
        }
        leading.find_unused_queues();
    }
}
