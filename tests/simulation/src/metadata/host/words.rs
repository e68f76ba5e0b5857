//! What goes over the session connections between nodes.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use leveret_node::metadata::lease::{ClusterView, PollResponse};
use leveret_queue::SessionId;
use leveret_replication::session::Leader;

use super::Host;

/// What goes over session connections: three words, and a payload.
pub(super) mod kind {
    /// A command for the leader of this term.
    pub const PROPOSE: u64 = 0;
    /// The sender has applied the metadata up to this index.
    pub const APPLIED: u64 = 1;
    /// The sender leads in this term.
    pub const LEADS: u64 = 2;
    /// The sender wants to know whether the receiver leads.
    pub const WHO_LEADS: u64 = 3;
    /// How far are the metadata? The question's number.
    pub const HOW_FAR: u64 = 4;
    /// So far: the question's number, the index, and whether the sender leads.
    pub const SO_FAR: u64 = 5;
}

impl Host {
    pub(super) fn push(&self, to: u64, words: [u64; 4], payload: &[u8]) {
        if let Some(lane) = self.outbound.lock().get_mut(&to) {
            let words = words.into_iter().flat_map(u64::to_le_bytes);
            let bytes: Vec<u8> = words.chain(payload.iter().copied()).collect();
            lane.send(bytes.into());
        }
    }

    pub(super) fn broadcast(&self, words: [u64; 4]) {
        for node in self.others() {
            self.push(node, words, &[]);
        }
    }

    pub(super) fn own_leader(&self) -> Option<Leader> {
        let term = self.leads.load(Ordering::Relaxed);
        (term > 0).then_some(Leader {
            node: self.id.node,
            term,
            era: 0,
        })
    }

    pub(super) fn led_by(&self, leader: Leader) {
        let known = self.proposals.last_leader();
        if known.is_none_or(|known| known.term <= leader.term) {
            self.proposals.set_leader(None);
            self.proposals.set_leader(Some(leader));
        }
    }

    pub(super) fn tell_leader(&self, to: u64) {
        if let Some(leader) = self.own_leader() {
            self.push(to, [kind::LEADS, leader.term, 0, 0], &[]);
        }
    }

    /// Takes a connection that another node's process has dialled; what is left of its earlier one is not read.
    pub fn accepted(&self, from: SessionId) -> u64 {
        let on = self.numbers.fetch_add(1, Ordering::Relaxed) + 1;
        if let Some(peer) = self.peers.lock().get_mut(&from.node) {
            peer.on = (from.incarnation, on);
        }
        on
    }

    /// Whether a later connection of the same process has taken the place of this one.
    pub fn is_replaced(&self, from: SessionId, on: u64) -> bool {
        let peers = self.peers.lock();
        let now = peers.get(&from.node).map(|peer| peer.on);
        now.is_some_and(|(boot, last)| boot == from.incarnation && last > on)
    }

    /// Takes a frame of another node's connection.
    pub fn take(&self, from: SessionId, frame: &Bytes) {
        let word = |at: usize| {
            let bytes = frame.get(at * 8..at * 8 + 8);
            let bytes = bytes.and_then(|bytes| bytes.try_into().ok());
            bytes.map_or(u64::MAX, u64::from_le_bytes)
        };
        let (node, words) = (from.node, [word(1), word(2), word(3)]);
        match (word(0), words) {
            (kind::PROPOSE, [term, ..]) => self.propose(term, frame.slice(32..)),
            (kind::APPLIED, [index, ..]) => self.proposals.peer_applied(node, index),
            (kind::LEADS, [term, ..]) => self.led_by(Leader { node, term, era: 0 }),
            (kind::WHO_LEADS, _) => self.tell_leader(node),
            (kind::HOW_FAR, [question, ..]) => {
                let PollResponse { index, leads } = PollResponse::to(node, self);
                let words = [kind::SO_FAR, question, index, u64::from(leads)];
                self.push(node, words, &[]);
            }
            (kind::SO_FAR, [question, index, leads]) => {
                let asked = self.questions.lock().1.remove(&question);
                if let Some((asked, asking)) = asked
                    && asked == node
                {
                    let leads = leads == 1;
                    self.fence
                        .record_response(self, asking, node, PollResponse { index, leads });
                }
            }
            other => self.judge.fail(format_args!("a frame is {other:?}")),
        }
    }

    /// The last frame of a node's connection was taken.
    pub fn heard_out(&self, node: u64) {
        self.answers_lost(node);
        if !self.hears(node) {
            self.lost(node);
        }
    }

    pub(super) fn answers_lost(&self, node: u64) {
        let mut questions = self.questions.lock();
        questions.1.retain(|_, (asked, _)| *asked != node);
    }
}
