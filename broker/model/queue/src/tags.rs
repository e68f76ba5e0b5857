//! A map from delivery tags to unacked deliveries, used by channels and by the consumers of a
//! replication session.

use std::collections::{BTreeMap, VecDeque};

use leveret_bytes::QueueId;

use crate::{Settle, UnackedRange};

/// Length of `entries` from which it is checked for sparseness. If under 1/8 of it is unacked,
/// those move to `stragglers`.
const SPARSE_CHECK_MIN: usize = 1024;

/// Issues delivery tags, ascending from 1, and stores a value for each unacked delivery.
///
/// # Invariants
/// - `entries` covers consecutive tags from `base`, and its first element is unacked.
/// - `stragglers` has only tags below `base`.
/// - Memory is proportional to the number of unacked deliveries, however old the oldest is.
#[derive(Debug)]
pub struct Tags<T> {
    /// The last tag issued.
    given: u64,
    /// The tag of the first element of `entries`.
    base: u64,
    entries: VecDeque<Option<T>>,
    /// The number of unacked deliveries in `entries`.
    unacked_len: usize,
    /// Old deliveries that stayed unacked while most of their neighbours were settled.
    stragglers: BTreeMap<u64, T>,
}

impl<T> Default for Tags<T> {
    fn default() -> Self {
        Tags {
            given: 0,
            base: 0,
            entries: VecDeque::new(),
            unacked_len: 0,
            stragglers: BTreeMap::new(),
        }
    }
}

impl<T> Tags<T> {
    /// Issues a tag for a delivery that needs no acknowledgement.
    #[inline]
    pub fn skip(&mut self) -> u64 {
        self.push(None)
    }

    /// Issues a tag for an unacked delivery and stores its value.
    #[inline]
    pub fn add(&mut self, unacked: T) -> u64 {
        self.push(Some(unacked))
    }

    #[inline]
    fn push(&mut self, entry: Option<T>) -> u64 {
        self.given += 1;
        if self.entries.len() >= SPARSE_CHECK_MIN && self.unacked_len < self.entries.len() / 8 {
            self.move_to_stragglers();
        }
        if self.entries.is_empty() {
            if entry.is_none() {
                return self.given;
            }
            self.base = self.given;
        }
        debug_assert_eq!(
            self.base + self.entries.len() as u64,
            self.given,
            "a delivery is stored under another tag than the one that it gets"
        );
        self.unacked_len += usize::from(entry.is_some());
        self.entries.push_back(entry);
        self.given
    }

    #[cold]
    fn move_to_stragglers(&mut self) {
        let tagged = (self.base..).zip(self.entries.drain(..));
        self.stragglers
            .extend(tagged.filter_map(|(tag, unacked)| Some((tag, unacked?))));
        self.base = self.given;
        self.unacked_len = 0;
    }

    /// Whether `tag` is unacked.
    pub fn contains(&self, tag: u64) -> bool {
        self.get(tag).is_some()
    }

    /// Returns the value of an unacked delivery.
    pub fn get(&self, tag: u64) -> Option<&T> {
        match self.index_of(tag) {
            Some(at) => self.entries.get(at)?.as_ref(),
            None => self.stragglers.get(&tag),
        }
    }

    fn index_of(&self, tag: u64) -> Option<usize> {
        usize::try_from(tag.checked_sub(self.base)?).ok()
    }

    /// Removes an unacked delivery and returns its value.
    #[inline]
    pub fn take(&mut self, tag: u64) -> Option<T> {
        let Some(at) = self.index_of(tag) else {
            return self.stragglers.remove(&tag);
        };
        let unacked = self.entries.get_mut(at)?.take()?;
        self.unacked_len -= 1;
        self.trim();
        Some(unacked)
    }

    /// Removes all deliveries up to and including `tag`, or all if it is 0, and passes them to `f`
    /// in order. Returns `false` and removes nothing if a non-zero `tag` is not unacked.
    #[inline]
    pub fn take_up_to(&mut self, tag: u64, mut f: impl FnMut(u64, T)) -> bool {
        if tag != 0 && !self.contains(tag) {
            return false;
        }
        let last = if tag == 0 { self.given } else { tag };
        while let Some(first) = self.stragglers.first_entry()
            && *first.key() <= last
        {
            let (tag, unacked) = first.remove_entry();
            f(tag, unacked);
        }
        let count = last
            .saturating_add(1)
            .saturating_sub(self.base)
            .min(self.entries.len() as u64);
        for entry in self.entries.drain(..count as usize) {
            if let Some(unacked) = entry {
                self.unacked_len -= 1;
                f(self.base, unacked);
            }
            self.base += 1;
        }
        self.trim();
        true
    }

    /// Puts removed deliveries back under their tags, for a transaction rollback.
    pub fn restore(&mut self, taken: impl Iterator<Item = (u64, T)>) {
        for (tag, unacked) in taken {
            debug_assert!(
                tag <= self.given && !self.contains(tag),
                "tag {tag} is restored, but is unacked or above the last tag {}",
                self.given
            );
            let entry = self.index_of(tag).and_then(|at| self.entries.get_mut(at));
            match entry {
                Some(entry) => {
                    self.unacked_len += usize::from(entry.replace(unacked).is_none());
                }
                // The tag is below `base`, or `entries` is empty.
                None => {
                    if self.entries.is_empty() {
                        self.base = self.given + 1;
                    }
                    self.stragglers.insert(tag, unacked);
                }
            }
        }
    }

    fn trim(&mut self) {
        while let Some(None) = self.entries.front() {
            self.entries.pop_front();
            self.base += 1;
        }
        if self.entries.is_empty() && self.entries.capacity() > 1024 {
            self.entries = VecDeque::new();
        }
    }

    /// The number of unacked deliveries.
    pub fn len(&self) -> usize {
        self.unacked_len + self.stragglers.len()
    }

    /// Whether there are no unacked deliveries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The last tag issued, or 0.
    pub fn given(&self) -> u64 {
        self.given
    }

    /// The unacked delivery with the lowest tag.
    pub fn oldest(&self) -> Option<(u64, &T)> {
        self.iter().next()
    }

    /// Iterates over the unacked deliveries in tag order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        let recent = (self.base..).zip(&self.entries);
        let old = self.stragglers.iter().map(|(tag, unacked)| (*tag, unacked));
        old.chain(recent.filter_map(|(tag, unacked)| Some((tag, unacked.as_ref()?))))
    }

    /// Iterates mutably over the values in tag order.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let recent = self.entries.iter_mut().flatten();
        self.stragglers.values_mut().chain(recent)
    }
}

/// A range of one consumer's deliveries that are settled in the same way.
#[derive(Clone, Copy, Debug)]
pub struct SettleRange {
    /// The queue.
    pub queue: QueueId,
    /// How the deliveries are settled.
    pub how: Settle,
    /// The consumer and its delivery numbers.
    pub range: UnackedRange,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(tags: &Tags<u64>) -> Vec<(u64, u64)> {
        tags.iter().map(|(tag, u)| (tag, *u)).collect()
    }

    #[test]
    fn each_tag_is_issued_once_and_removed_once() {
        let mut tags = Tags::default();
        assert_eq!(tags.skip(), 1);
        assert_eq!(tags.add(7), 2);
        assert_eq!(tags.skip(), 3);
        assert_eq!(tags.add(8), 4);
        for unknown in [0, 1, 3, 5, u64::MAX] {
            assert!(tags.take(unknown).is_none(), "{unknown}");
        }
        assert_eq!(tags.take(2), Some(7));
        assert!(tags.take(2).is_none());
        assert_eq!((tags.len(), tags.given()), (1, 4));
        assert_eq!(tags.oldest().map(|(tag, _)| tag), Some(4));
    }

    #[test]
    fn multiple_ack_of_a_settled_tag_removes_nothing() {
        let mut tags = Tags::default();
        for number in 1..=5 {
            tags.add(number);
        }
        tags.take(3);
        let mut taken = Vec::new();
        assert!(!tags.take_up_to(3, |tag, _| taken.push(tag)));
        assert!(!tags.take_up_to(6, |tag, _| taken.push(tag)));
        assert!(taken.is_empty());
        assert!(tags.take_up_to(4, |tag, _| taken.push(tag)));
        assert_eq!(taken, [1, 2, 4]);
        assert!(tags.take_up_to(0, |tag, _| taken.push(tag)));
        assert_eq!(taken, [1, 2, 4, 5]);
        assert!(tags.is_empty());
        assert!(tags.take_up_to(0, |tag, _| taken.push(tag)));
    }

    #[test]
    fn restored_deliveries_keep_their_tags() {
        let mut tags = Tags::default();
        for number in 1..=6 {
            tags.add(number);
        }
        let all = numbers(&tags);
        let mut taken = Vec::new();
        tags.take_up_to(4, |tag, u| taken.push((tag, u)));
        tags.restore(taken.drain(..));
        assert_eq!(numbers(&tags), all);
        tags.take_up_to(0, |tag, u| taken.push((tag, u)));
        assert_eq!(tags.add(7), 7);
        tags.take(7);
        tags.restore(taken.drain(..));
        assert_eq!(tags.add(8), 8);
        let wanted: Vec<_> = all.into_iter().chain([(8, 8)]).collect();
        assert_eq!(numbers(&tags), wanted);
    }

    #[test]
    fn one_old_unacked_delivery_does_not_grow_memory() {
        let mut tags = Tags::default();
        let old = tags.add(1);
        for number in 2..100_000 {
            let tag = tags.add(number);
            tags.take(tag);
            tags.skip();
        }
        assert!(
            tags.entries.len() <= SPARSE_CHECK_MIN,
            "{}",
            tags.entries.len()
        );
        assert_eq!(tags.take(old), Some(1));
        assert!(tags.is_empty());
    }

    #[test]
    fn an_old_delivery_is_found_after_many_without_acknowledgement() {
        let mut tags = Tags::default();
        let old = tags.add(1);
        for _ in 0..SPARSE_CHECK_MIN {
            tags.skip();
        }
        assert!(tags.contains(old));
        assert_eq!(tags.take(old), Some(1));
        assert!(tags.is_empty());
    }

    /// Compares against a `BTreeMap` under pseudo-random operations.
    #[test]
    fn behaves_like_a_map() {
        let mut tags = Tags::default();
        let mut map: BTreeMap<u64, u64> = BTreeMap::new();
        let mut state = 1_u64;
        let mut random = |n: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) % n
        };
        for number in 0..200_000 {
            match random(16) {
                0..=6 => {
                    let tag = tags.add(number);
                    map.insert(tag, number);
                }
                7..=9 => drop(tags.skip()),
                10..=13 => {
                    let tag = tags.given().saturating_sub(random(64));
                    assert_eq!(tags.get(tag), map.get(&tag));
                    assert_eq!(tags.take(tag), map.remove(&tag));
                }
                14 => {
                    let tag = tags.given().saturating_sub(random(8192));
                    if random(64) > 0 || tag == 0 {
                        continue;
                    }
                    let mut taken = Vec::new();
                    let known = tags.take_up_to(tag, |tag, u| taken.push((tag, u)));
                    assert_eq!(known, map.contains_key(&tag));
                    if known {
                        let rest = map.split_off(&(tag + 1));
                        assert_eq!(
                            taken,
                            std::mem::replace(&mut map, rest)
                                .into_iter()
                                .collect::<Vec<_>>()
                        );
                    }
                }
                _ => {
                    let first = map.iter().next().map(|(tag, number)| (*tag, *number));
                    assert_eq!(tags.oldest().map(|(tag, u)| (tag, *u)), first);
                    assert_eq!(tags.len(), map.len());
                }
            }
        }
        assert_eq!(numbers(&tags), map.into_iter().collect::<Vec<_>>());
    }
}
