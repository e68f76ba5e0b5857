//! The candidate ports of a peer.
//!
//! A node may restart on another port. Its peers learn of that from their node lists, the metadata
//! or the node itself. All of these are only hints: a port becomes current after a successful
//! handshake on it, so stale hints are harmless.

use parking_lot::Mutex;

/// Maximum ports per peer. Configuring new ports ahead of a change gives each peer two.
const PORTS_MAX: usize = 4;

/// The last working port, followed by the hints, newest first. Never empty.
pub(super) struct Places(Mutex<Vec<u16>>);

impl Places {
    pub(super) fn new(port: u16) -> Places {
        Places(Mutex::new(vec![port]))
    }

    /// The last working port, or the initial one if the peer was never reached.
    pub(super) fn first(&self) -> u16 {
        self.0.lock().first().copied().unwrap_or_default()
    }

    /// All ports, in the order to try them.
    pub(super) fn all(&self) -> Vec<u16> {
        self.0.lock().clone()
    }

    /// Adds a port as a hint.
    pub(super) fn said(&self, port: u16) {
        let mut ports = self.0.lock();
        if port != 0 && !ports.contains(&port) {
            ports.insert(1, port);
            ports.truncate(PORTS_MAX);
        }
    }

    /// Records a successful handshake on `port`. Returns whether the current port changed.
    pub(super) fn reached(&self, port: u16) -> bool {
        let mut ports = self.0.lock();
        if ports.first() == Some(&port) {
            return false;
        }
        ports.retain(|known| *known != port);
        ports.insert(0, port);
        ports.truncate(PORTS_MAX);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reached_port_moves_to_front() {
        let places = Places::new(1);
        for port in [2, 0, 2, 3] {
            places.said(port);
        }
        assert_eq!(places.all(), [1, 3, 2]);
        assert!(places.reached(2));
        assert!(!places.reached(2));
        assert_eq!(places.all(), [2, 1, 3]);
        (10..20).for_each(|port| places.said(port));
        assert_eq!((places.first(), places.all().len()), (2, PORTS_MAX));
    }
}
