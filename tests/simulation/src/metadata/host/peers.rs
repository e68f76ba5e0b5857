//! Which nodes are there, as one of them hears them, and what follows when one is not.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use leveret_cluster::peers::PeerState;
use leveret_node::metadata::lease::{ClusterView, is_given_up, is_reachable_only_by_peers};
use leveret_node::metadata::replicated::MetadataHost;
use leveret_topology::{Command, NodeDown, Topology};

use super::Host;
use super::words::kind;
use crate::hosted::SILENT_MS;
use crate::network::Lane;

/// Looks that are further apart than this were not looks: the process stood still.
const STALL_MS: u64 = 500;
/// A command about a node that is down is proposed again after so long.
const AGAIN_MS: u64 = 2000;
/// Between two heartbeats.
const HEARTBEAT_MS: u64 = 100;

pub(super) struct Peer {
    pub(super) state: PeerState,
    pub(super) heard_ms: u64,
    /// The process that was heard last, and the last one that was seen to end.
    pub(super) boot: u64,
    pub(super) ended: u64,
    /// The nodes that it says to hear, and which of its heartbeats said so.
    pub(super) reach: BTreeSet<u64>,
    pub(super) beat: u64,
    /// When it was said to be down.
    pub(super) told_ms: Option<u64>,
    /// When it was heard no more.
    pub(super) lost_ms: u64,
    /// Its present connection to this node.
    pub(super) on: (u64, u64),
}

impl Peer {
    pub(super) fn new(now_ms: u64) -> Peer {
        Peer {
            state: PeerState::Unknown,
            heard_ms: 0,
            boot: 0,
            ended: 0,
            reach: BTreeSet::new(),
            beat: 0,
            told_ms: None,
            lost_ms: now_ms,
            on: (0, 0),
        }
    }
}

impl Host {
    /// Whether a node may have connections to this one.
    pub fn knows(&self, node: u64) -> bool {
        self.peers.lock().contains_key(&node)
    }

    /// The metadata, if its nodes may be others than before; follows who they are.
    pub fn new_nodes(&self) -> Option<Topology> {
        if !self.changed.swap(false, Ordering::Relaxed) {
            return None;
        }
        let topology = Topology::restore(&self.encoded()).ok()?;
        let now_ms = self.judge.now_ms();
        for node in topology.nodes().filter(|node| node.id != self.id.node) {
            let mut peers = self.peers.lock();
            peers.entry(node.id).or_insert_with(|| Peer::new(now_ms));
        }
        for node in topology.forgotten_nodes() {
            if self.peers.lock().remove(&node.id).is_some() {
                drop(self.outbound.lock().remove(&node.id));
                self.lost(node.id);
            }
        }
        Some(topology)
    }

    /// Another node's process lives: its boot, the number of its heartbeat, and whom it hears.
    pub fn heard(&self, from: u64, beat: &Bytes) {
        let words = beat.as_chunks::<8>().0.iter().copied();
        let words: Vec<u64> = words.map(u64::from_le_bytes).collect();
        let [boot, number, reach @ ..] = &words[..] else {
            return;
        };
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&from) else {
            return;
        };
        if *boot < peer.boot || *boot <= peer.ended {
            return;
        }
        peer.heard_ms = self.judge.now_ms();
        let is_new = peer.boot < *boot;
        if is_new || peer.beat < *number {
            peer.beat = *number;
            peer.reach = reach.iter().copied().collect();
        }
        peer.boot = *boot;
        let before = std::mem::replace(&mut peer.state, PeerState::Up);
        drop(peers);
        if is_new && before == PeerState::Up {
            self.lost(from);
        }
        if is_new || before != PeerState::Up {
            self.proposals.peer_applied(from, 0);
        }
    }

    pub(super) fn lost(&self, node: u64) {
        if is_given_up(self, node) {
            self.proposals.remove_peer(node);
        }
        self.answers_lost(node);
        if self.proposals.leader().is_some_and(|l| l.node == node) {
            self.proposals.set_leader(None);
        }
    }

    pub(super) fn look_at_peers(&self, now_ms: u64, gap_ms: u64) {
        let mut silent = Vec::new();
        for (node, peer) in &mut *self.peers.lock() {
            if gap_ms > STALL_MS {
                peer.heard_ms = peer.heard_ms.max(now_ms.saturating_sub(SILENT_MS / 2));
            }
            if peer.state == PeerState::Up && now_ms - peer.heard_ms > SILENT_MS {
                (peer.state, peer.lost_ms) = (PeerState::Silent, now_ms);
                silent.push(*node);
            }
        }
        for node in silent {
            self.judge
                .note(format_args!("{:?} does not hear {node}", self.id));
            self.lost(node);
        }
        if self.beat_ms.load(Ordering::Relaxed) + HEARTBEAT_MS <= now_ms {
            self.beat_ms.store(now_ms, Ordering::Relaxed);
            let words = [self.id.incarnation, now_ms].into_iter();
            let words = words.chain(self.up_nodes());
            let beat: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
            for node in self.others() {
                self.net.push(self.id.node, node, beat.clone().into());
            }
        }
    }

    /// The leader says which nodes are down.
    pub(super) fn tell_down(&self, now_ms: u64) {
        let voters = self.voters();
        let heard = self.up_nodes().intersection(&voters).count();
        if self.own_leader().is_none() || heard * 2 <= voters.len() {
            return;
        }
        for node in self.others() {
            let known = self.topology().node(node).cloned();
            let Some(known) = known.filter(|known| known.up) else {
                continue;
            };
            let unheard = is_reachable_only_by_peers(self, node);
            let mut peers = self.peers.lock();
            let Some(peer) = peers.get_mut(&node) else {
                continue;
            };
            if peer.state == PeerState::Up {
                peer.told_ms = None;
                continue;
            }
            let over = peer.state == PeerState::Gone && peer.boot == known.incarnation;
            let is_down = (over || now_ms >= peer.lost_ms + self.away_ms) && !unheard;
            if is_down && peer.told_ms.is_none_or(|ms| now_ms >= ms + AGAIN_MS) {
                peer.told_ms = Some(now_ms);
                drop(peers);
                let incarnation = known.incarnation;
                self.judge
                    .note(format_args!("{:?} says that {node} is down", self.id));
                self.propose_quietly(&Command::NodeDown(NodeDown { node, incarnation }));
            }
        }
    }

    pub(super) fn dial(&self) {
        for node in self.others() {
            let broken = {
                let mut outbound = self.outbound.lock();
                match outbound.get(&node).map(Lane::is_broken) {
                    Some(false) => continue,
                    Some(true) => outbound.remove(&node).is_some(),
                    None => false,
                }
            };
            if broken {
                self.answers_lost(node);
            }
            let Some(lane) = self.net.dial(self.id, node) else {
                continue;
            };
            self.outbound.lock().insert(node, lane);
            self.tell_leader(node);
            let index = self.applied.load(Ordering::Relaxed);
            self.push(node, [kind::APPLIED, index, 0, 0], &[]);
            self.push(node, [kind::WHO_LEADS, 0, 0, 0], &[]);
        }
    }
}
