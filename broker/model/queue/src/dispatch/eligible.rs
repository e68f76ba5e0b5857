//! The keys whose next message may be delivered, in the order of their turns.

use std::collections::BTreeSet;

use super::keys::KeyId;

/// A key's priority, rank and id in one number, so that comparing two needs no branch. A higher
/// priority sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn(u128);

impl Turn {
    pub fn new(priority: u8, rank: u64, key: KeyId) -> Turn {
        Turn(u128::from(!priority) << 96 | u128::from(rank) << 32 | u128::from(key))
    }

    pub fn priority(self) -> u8 {
        !((self.0 >> 96) as u8)
    }

    pub fn rank(self) -> u64 {
        (self.0 >> 32) as u64
    }

    pub fn key(self) -> KeyId {
        self.0 as KeyId
    }
}

/// A sorted set of turns. Each delivery reads the first one several times, and then removes it.
#[derive(Debug, Default)]
pub(super) struct Eligible {
    first: Option<Turn>,
    later: BTreeSet<Turn>,
}

impl Eligible {
    #[inline]
    pub fn first(&self) -> Option<Turn> {
        self.first
    }

    pub fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.later.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = Turn> {
        self.first.iter().chain(&self.later).copied()
    }

    /// Adds the turn of a key that has none.
    pub fn insert(&mut self, turn: Turn) {
        let first = self.first.get_or_insert(turn);
        if turn != *first {
            self.later.insert(turn.max(*first));
            *first = turn.min(*first);
        }
    }

    pub fn remove(&mut self, turn: Turn) {
        if self.first == Some(turn) {
            self.first = self.later.pop_first();
        } else {
            self.later.remove(&turn);
        }
    }
}
