//! Process-wide counters of where heap memory is, for `memory_breakdown`.
//!
//! The budget does not use them. It compares the measured memory of the whole process with its
//! limit, so it also covers memory without a [`Charge`]; see [`crate::Store::memory_tight`].

use std::sync::atomic::{AtomicUsize, Ordering};

/// A use of memory that has its own line in the breakdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Area {
    /// Resident parts of the index of messages that are on disk.
    Index,
    /// Bodies that were read from disk ahead of their consumers.
    ReadAhead,
    /// Input, output and pending deliveries of client connections.
    Connections,
    /// Deliveries that were received from queue leaders on other nodes.
    RemoteDeliveries,
    /// Messages that were published in open transactions.
    Transactions,
    /// The keys that queues have seen, and the leaders' indexes of them.
    Deduplication,
    /// The leaders' indexes of message keys.
    MessageKeys,
}

static BYTES: [AtomicUsize; 7] = [const { AtomicUsize::new(0) }; 7];

impl Area {
    /// The sum of this area's charges, in bytes.
    pub fn bytes(self) -> usize {
        BYTES[self as usize].load(Ordering::Relaxed)
    }
}

/// Counts the memory of one container in an [`Area`] until the charge is dropped.
#[derive(Debug)]
pub struct Charge {
    area: Area,
    bytes: usize,
}

impl Charge {
    /// Creates a charge of `bytes`.
    pub fn new(area: Area, bytes: usize) -> Charge {
        let mut charge = Charge { area, bytes: 0 };
        charge.set(bytes);
        charge
    }

    /// Changes the charge to `bytes`. An unchanged size costs one comparison.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            // Wrapping addition of the difference also subtracts.
            let change = bytes.wrapping_sub(self.bytes);
            BYTES[self.area as usize].fetch_add(change, Ordering::Relaxed);
            self.bytes = bytes;
        }
    }
}

impl Clone for Charge {
    fn clone(&self) -> Charge {
        Charge::new(self.area, self.bytes)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn charges_add_up_and_end_when_dropped() {
        // No other test of this crate has connections.
        let area = Area::Connections;
        let mut first = Charge::new(area, 100);
        let second = first.clone();
        first.set(30);
        assert_eq!(area.bytes(), 130);
        drop((first, second));
        assert_eq!(area.bytes(), 0);
    }
}
