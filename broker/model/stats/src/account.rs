//! The message account of a queue, a node or a cluster.

use serde::{Deserialize, Serialize};

use crate::Departures;

/// A message account, in which `received + inherited = waiting + handed_over + left`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccountReport {
    /// Messages that arrived, including those that entered no queue.
    pub received: u64,
    /// Messages that were there when a process started or a node became the leader.
    pub inherited: u64,
    /// Messages that are ready, unacked or delayed, or wait to be dead-lettered.
    pub waiting: u64,
    /// Messages that were there when a node stopped leading.
    pub handed_over: u64,
    /// Messages that left or did not enter.
    pub left: Departures,
}

impl AccountReport {
    /// Adds another account to this one.
    pub fn add(&mut self, other: &AccountReport) {
        self.received += other.received;
        self.inherited += other.inherited;
        self.waiting += other.waiting;
        self.handed_over += other.handed_over;
        self.left.add(&other.left);
    }

    /// Each reason's name and count.
    pub fn reasons(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        Departures::NAMES.iter().copied().zip(self.left.values())
    }
}
