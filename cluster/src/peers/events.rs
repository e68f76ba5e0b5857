//! Peer states and change notifications.

use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::NodeId;
use litemap::LiteMap;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::link::PeerId;

/// Maximum queued events per subscriber. One that lags further gets the current states instead.
const EVENTS_MAX: usize = 1024;

/// A peer's reachability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerState {
    /// This node never reached it since it started.
    Unknown,
    /// Connected, with traffic within [`super::Timing::silent`].
    Up,
    /// Unreachable for the failure-detection timeout: the peer is paused or partitioned.
    Silent,
    /// The peer seems to have exited: it sent a goodbye, or its connection broke and its port
    /// refuses new ones. A firewall can cause the latter while the peer runs.
    Gone,
}

/// A state change of the peer process identified by `boot`. `Up` follows `Gone` with the same boot
/// number only if the exit was detected wrongly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerEvent {
    /// The peer is reachable.
    Up {
        /// The node id.
        node: NodeId,
        /// The node's disk id.
        disk_id: u64,
        /// The peer's boot number.
        boot: u64,
    },
    /// The peer is unreachable.
    Silent {
        /// The node id.
        node: NodeId,
        /// The node's disk id.
        disk_id: u64,
        /// The peer's boot number.
        boot: u64,
    },
    /// The peer's process has exited.
    Gone {
        /// The node id.
        node: NodeId,
        /// The node's disk id.
        disk_id: u64,
        /// The peer's boot number.
        boot: u64,
    },
}

impl PeerEvent {
    /// The peer.
    pub fn node(&self) -> NodeId {
        match self {
            Self::Up { node, .. } | Self::Silent { node, .. } | Self::Gone { node, .. } => *node,
        }
    }

    /// The peer's boot number.
    pub fn boot(&self) -> u64 {
        match self {
            Self::Up { boot, .. } | Self::Silent { boot, .. } | Self::Gone { boot, .. } => *boot,
        }
    }

    fn new(state: PeerState, peer: &PeerId) -> Option<PeerEvent> {
        let (node, disk_id, boot) = (peer.node, peer.disk_id, peer.boot);
        match state {
            PeerState::Unknown => None,
            PeerState::Up => Some(Self::Up {
                node,
                disk_id,
                boot,
            }),
            PeerState::Silent => Some(Self::Silent {
                node,
                disk_id,
                boot,
            }),
            PeerState::Gone => Some(Self::Gone {
                node,
                disk_id,
                boot,
            }),
        }
    }
}

/// The status in a peer's last heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The peer's boot number.
    pub boot: u64,
    /// The opaque bytes that the peer passed to `set_status`.
    pub blob: Bytes,
}

#[derive(Default)]
struct Known {
    state: Option<(PeerState, PeerId)>,
    status: Option<Status>,
    /// If only a refused connection has made the peer `Gone`: the time of its last traffic before.
    refused_after_ms: Option<u64>,
    /// The boot number of the last process that has announced a planned stop.
    stopped_boot: Option<u64>,
}

/// The states of all peers, and the events of their changes.
pub(super) struct Board {
    known: Mutex<LiteMap<NodeId, Known>>,
    events: broadcast::Sender<PeerEvent>,
}

impl Board {
    pub(super) fn new() -> Board {
        Board {
            known: Mutex::default(),
            events: broadcast::Sender::new(EVENTS_MAX),
        }
    }

    /// Sets the state of a peer process. A new process first marks its predecessor `Gone`. A
    /// process that is `Gone` never becomes `Silent`.
    pub(super) fn set(&self, state: PeerState, peer: &PeerId) {
        self.change(state, peer, None);
    }

    /// Marks a process `Gone` because it has said goodbye.
    pub(super) fn set_exited(&self, peer: &PeerId, is_planned: bool) {
        if is_planned {
            self.known.lock().entry(peer.node).or_default().stopped_boot = Some(peer.boot);
        }
        self.set(PeerState::Gone, peer);
    }

    pub(super) fn stopped_boot(&self, node: NodeId) -> Option<u64> {
        self.known.lock().get(&node)?.stopped_boot
    }

    /// Marks a process `Gone` without proof, because its port refuses connections.
    pub(super) fn set_refused(&self, peer: &PeerId, last_contact_ms: u64) {
        self.change(PeerState::Gone, peer, Some(last_contact_ms));
    }

    fn change(&self, state: PeerState, peer: &PeerId, refused_after_ms: Option<u64>) {
        let mut known = self.known.lock();
        let entry = known.entry(peer.node).or_default();
        if let Some((before, old)) = &entry.state {
            let same = old.boot == peer.boot;
            match (state, same) {
                (_, true) if *before == state => {
                    // A goodbye is proof, whether it arrives before or after the refusal.
                    entry.refused_after_ms = refused_after_ms.and(entry.refused_after_ms);
                    return;
                }
                (PeerState::Silent, _) if !same || *before != PeerState::Up => return,
                (PeerState::Gone, false) => return,
                (PeerState::Up, false) if *before != PeerState::Gone => {
                    self.emit(PeerState::Gone, old);
                }
                _ => {}
            }
        } else if state != PeerState::Up {
            return;
        }
        entry.state = Some((state, peer.clone()));
        entry.refused_after_ms = refused_after_ms;
        // Under the lock: events come in the order of the changes.
        self.emit(state, peer);
    }

    fn emit(&self, state: PeerState, peer: &PeerId) {
        tracing::debug!(peer = %peer.name, node = peer.node.0, ?state, "peer state changed");
        if let Some(event) = PeerEvent::new(state, peer) {
            // There may be no subscribers.
            let _ = self.events.send(event);
        }
    }

    /// A peer's state and the process that it applies to.
    pub(super) fn state(&self, node: NodeId) -> (PeerState, Option<PeerId>) {
        match self.known.lock().get(&node).and_then(|k| k.state.as_ref()) {
            Some((state, peer)) => (*state, Some(peer.clone())),
            None => (PeerState::Unknown, None),
        }
    }

    /// A peer's state. If it is `Gone` without proof, also its boot number and the time that was
    /// given to [`Board::set_refused`].
    pub(super) fn state_and_refusal(&self, node: NodeId) -> (PeerState, Option<(u64, u64)>) {
        match self.known.lock().get(&node) {
            Some(Known {
                state: Some((state, peer)),
                refused_after_ms,
                ..
            }) => (*state, refused_after_ms.map(|ms| (peer.boot, ms))),
            _ => (PeerState::Unknown, None),
        }
    }

    pub(super) fn set_status(&self, node: NodeId, status: Status) {
        self.known.lock().entry(node).or_default().status = Some(status);
    }

    pub(super) fn status(&self, node: NodeId) -> Option<Status> {
        self.known.lock().get(&node)?.status.clone()
    }

    /// Forgets a node that is no longer a peer.
    pub(super) fn forget(&self, node: NodeId) {
        self.known.lock().remove(&node);
    }

    pub(super) fn subscribe(self: &Arc<Self>) -> PeerEvents {
        // Events are sent under this lock, so none is missed or repeated.
        let known = self.known.lock();
        let receiver = self.events.subscribe();
        let states = known.values().rev().filter_map(|it| it.state.as_ref());
        let first = states
            .filter_map(|(state, peer)| PeerEvent::new(*state, peer))
            .collect();
        PeerEvents {
            board: Arc::clone(self),
            receiver,
            first,
        }
    }
}

/// Yields the current peer states, then their changes. A lagging subscriber gets the states again.
pub struct PeerEvents {
    board: Arc<Board>,
    receiver: broadcast::Receiver<PeerEvent>,
    /// The states to yield first, in reverse order.
    first: Vec<PeerEvent>,
}

impl PeerEvents {
    /// The next event. Only a lagging subscriber sees a state twice. Cancel safe.
    pub async fn next(&mut self) -> PeerEvent {
        loop {
            if let Some(event) = self.first.pop() {
                return event;
            }
            match self.receiver.recv().await {
                Ok(event) => return event,
                Err(broadcast::error::RecvError::Lagged(_)) => *self = self.board.subscribe(),
                // The board holds a sender.
                Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::NodeName;
    use futures_util::FutureExt;

    fn peer(boot: u64) -> PeerId {
        PeerId {
            node: NodeId(2),
            name: NodeName::parse("b@h").expect("a name"),
            disk_id: 7,
            boot,
            cluster: [1; 16],
        }
    }

    fn drain_events(events: &mut PeerEvents) -> Vec<(char, u64)> {
        let mut all = Vec::new();
        while let Some(event) = events.next().now_or_never() {
            let letter = format!("{event:?}").chars().next().unwrap_or_default();
            all.push((letter, event.boot()));
        }
        all
    }

    #[test]
    fn only_changes_are_reported_and_new_boot_ends_old_process() {
        let board = Arc::new(Board::new());
        let mut events = board.subscribe();
        board.set(PeerState::Silent, &peer(1));
        board.set(PeerState::Gone, &peer(1));
        assert_eq!(drain_events(&mut events), []);
        board.set(PeerState::Up, &peer(1));
        board.set(PeerState::Up, &peer(1));
        board.set(PeerState::Silent, &peer(1));
        board.set(PeerState::Up, &peer(2));
        board.set(PeerState::Silent, &peer(1));
        board.set(PeerState::Gone, &peer(1));
        let expected = [('U', 1), ('S', 1), ('G', 1), ('U', 2)];
        assert_eq!(drain_events(&mut events), expected);
        board.set(PeerState::Gone, &peer(2));
        board.set(PeerState::Silent, &peer(2));
        board.set(PeerState::Up, &peer(3));
        assert_eq!(drain_events(&mut events), [('G', 2), ('U', 3)]);
        assert_eq!(drain_events(&mut board.subscribe()), [('U', 3)]);
    }

    #[test]
    fn lagging_subscriber_gets_current_states() {
        let board = Arc::new(Board::new());
        let mut events = board.subscribe();
        for boot in 1..2000 {
            board.set(PeerState::Up, &peer(boot));
        }
        let drained = drain_events(&mut events);
        assert!(drained.len() <= EVENTS_MAX + 1);
        assert_eq!(drained.last(), Some(&('U', 1999)));
    }
}
