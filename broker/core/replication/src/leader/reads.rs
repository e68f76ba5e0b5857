//! Holds back the answers of reads until a majority has confirmed that this node still leads.
//!
//! The leader lease is not enough. Followers whose connections to the leader are refused elect
//! another at once, which confirms publishes while that lease runs. One confirmation is in flight
//! at a time, and the reads that arrive meanwhile share the next. Deliveries, proposals and a
//! `basic.get` that finds a message wait for none of this.

use super::ReplicatedGroup;
use super::state::LeaderState;
use crate::protocol::{ConsumerKey, FromLeader, SessionId, ToLeader};
use crate::session::Leader;

enum Read {
    /// The reply to a request that has run.
    Reply(FromLeader),
    /// A request that runs after the confirmation.
    Request(ToLeader),
}

type ReadRound = Vec<(SessionId, Read)>;

/// The reads of one era that wait. A connection has a bounded number of open requests.
#[derive(Default)]
pub(super) struct Reads {
    /// The reads that arrived before the confirmation in flight began, if there is one.
    current: Option<ReadRound>,
    next: ReadRound,
    /// The requests of a confirmed round are running, and need no further confirmation.
    is_answering: bool,
}

impl Reads {
    /// Drops the reads of a session.
    pub(super) fn forget(&mut self, session: SessionId) {
        for round in self.current.iter_mut().chain([&mut self.next]) {
            round.retain(|(owner, _)| *owner != session);
        }
    }

    /// The round in which a session's consumer waits to be attached.
    fn round_of(&mut self, session: SessionId, key: ConsumerKey) -> Option<&mut ReadRound> {
        let is_attach = |(owner, read): &(SessionId, Read)| match read {
            Read::Request(ToLeader::Attach { attach, .. }) => {
                (*owner, attach.key) == (session, key)
            }
            _ => false,
        };
        let mut rounds = self.current.iter_mut().chain([&mut self.next]);
        rounds.find(|round| round.iter().any(is_attach))
    }
}

impl ReplicatedGroup {
    /// The round for a read that arrives now, or `None` if it needs no confirmation.
    fn join_round<'a>(&self, leading: &'a mut LeaderState) -> Option<&'a mut ReadRound> {
        let (leader, reads) = (self.leader_of(leading.epoch), &mut leading.reads);
        if reads.is_answering {
            None
        } else if reads.current.is_some() {
            Some(&mut reads.next)
        } else if self.host.confirm_leadership(self.id, leader) {
            Some(reads.current.insert(Vec::new()))
        } else {
            None
        }
    }

    /// Sends a reply that would be outdated if another node led the group.
    pub(super) fn answer_read(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        reply: FromLeader,
    ) {
        match self.join_round(leading) {
            Some(round) => round.push((session, Read::Reply(reply))),
            None => self.send(leading, session, reply),
        }
    }

    /// Holds back the attach of a stream's consumer, whose first offset depends on the stream's
    /// end. Its reply cannot wait instead, because deliveries follow it. Returns the request if it
    /// can run now.
    pub(super) fn hold_stream_attach(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        msg: ToLeader,
    ) -> Option<ToLeader> {
        let round = match &msg {
            ToLeader::Attach { attach, .. } => {
                let queue = leading.machine.queue(attach.queue);
                if queue.is_none_or(|queue| !queue.settings().stream) {
                    return Some(msg);
                }
                self.join_round(leading)
            }
            // A release that overtook the attach would leave the consumer behind.
            ToLeader::Release { key } => leading.reads.round_of(session, *key),
            _ => None,
        };
        let Some(round) = round else {
            return Some(msg);
        };
        round.push((session, Read::Request(msg)));
        None
    }

    /// Answers the reads that waited for
    /// [`GroupHost::confirm_leadership`](super::host::GroupHost::confirm_leadership), and begins
    /// the next round.
    pub fn leadership_confirmed(&self, leader: Leader, now_ms: u64) {
        let mut guard = self.state.lock_for("deliver");
        let is_current = |leading: &&mut LeaderState| self.leader_of(leading.epoch) == leader;
        let Some(leading) = guard.leading.as_deref_mut().filter(is_current) else {
            return;
        };
        let mut confirmed = leading.reads.current.take().unwrap_or_default();
        let mut next = std::mem::take(&mut leading.reads.next);
        if !next.is_empty() {
            let round = self.join_round(leading).unwrap_or(&mut confirmed);
            round.append(&mut next);
        }
        leading.reads.is_answering = true;
        for (session, read) in confirmed {
            match read {
                Read::Reply(reply) => self.send(leading, session, reply),
                Read::Request(msg) => self.run_request(leading, session, msg, now_ms),
            }
        }
        leading.reads.is_answering = false;
        self.unlock_and_flush(guard, now_ms);
    }
}
