//! The round-robins of a queue's active consumers, one for each priority.
//!
//! A round-robin is a circular doubly linked list through the consumers, so that any of them
//! leaves it in constant time.

use std::collections::BTreeMap;

use super::{Consumer, ConsumerSlot, Consumers, State};

/// The indexes of an active consumer's neighbours in its round-robin.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Neighbours {
    previous: u32,
    next: u32,
}

/// The index of the first consumer of each round-robin, by priority.
#[derive(Debug, Default)]
pub(super) struct RoundRobins {
    /// Kept apart, so that a queue with one priority allocates nothing.
    highest: Option<(i32, u32)>,
    #[allow(clippy::box_collection, reason = "keeps an idle queue small")]
    lower: Option<Box<BTreeMap<i32, u32>>>,
}

impl RoundRobins {
    /// The first consumer of the highest priority.
    #[inline]
    pub(super) fn first(&self) -> Option<u32> {
        self.highest.map(|(_, first)| first)
    }

    fn first_mut(&mut self, priority: i32) -> Option<&mut u32> {
        match &mut self.highest {
            Some((highest, first)) if *highest == priority => Some(first),
            _ => self.lower.as_mut()?.get_mut(&priority),
        }
    }

    fn insert(&mut self, priority: i32, first: u32) {
        let new = Some((priority, first));
        if let Some((priority, first)) = new.min(self.highest) {
            self.lower.get_or_insert_default().insert(priority, first);
        }
        self.highest = new.max(self.highest);
    }

    fn remove(&mut self, priority: i32) {
        if self
            .lower
            .as_mut()
            .and_then(|lower| lower.remove(&priority))
            .is_none()
        {
            self.highest = self.lower.as_mut().and_then(|lower| lower.pop_last());
        }
    }
}

impl Consumers {
    #[inline]
    fn neighbours(&self, index: u32) -> Neighbours {
        self.at(index).map(|it| it.neighbours).unwrap_or_default()
    }

    fn connect(&mut self, previous: u32, next: u32) {
        if let Some(consumer) = self.get(previous) {
            consumer.neighbours.next = next;
        }
        if let Some(consumer) = self.get(next) {
            consumer.neighbours.previous = previous;
        }
    }

    /// Appends a consumer to the round-robin of its priority.
    pub(super) fn join_round(&mut self, index: u32, priority: i32) {
        let Some(&mut first) = self.round_robins.first_mut(priority) else {
            self.round_robins.insert(priority, index);
            return self.connect(index, index);
        };
        self.connect(self.neighbours(first).previous, index);
        self.connect(index, first);
    }

    pub(super) fn leave_round(&mut self, index: u32, priority: i32) {
        let Neighbours { previous, next } = self.neighbours(index);
        if next == index {
            return self.round_robins.remove(priority);
        }
        self.connect(previous, next);
        if let Some(first) = self
            .round_robins
            .first_mut(priority)
            .filter(|it| **it == index)
        {
            *first = next;
        }
    }

    /// Makes the first consumer of the highest priority the last.
    #[inline]
    pub(super) fn rotate_round(&mut self) {
        if let Some((priority, first)) = self.round_robins.highest {
            self.round_robins.highest = Some((priority, self.neighbours(first).next));
        }
    }

    /// The slots of the active consumers, in the order in which they get messages.
    pub fn turns(&self) -> impl Iterator<Item = ConsumerSlot> {
        self.active().map(|consumer| ConsumerSlot {
            index: self.neighbours(consumer.neighbours.next).previous,
            generation: consumer.generation,
        })
    }

    /// Sorts each round-robin. A consumer without a position goes last, once its window has room.
    pub fn sort_turns(&mut self, position: impl Fn(ConsumerSlot) -> Option<usize>) {
        let mut slots = Vec::from_iter(self.turns().map(|slot| (position(slot), slot.index)));
        slots.sort_by_key(|(position, _)| position.unwrap_or(usize::MAX));
        for (position, index) in slots {
            self.deactivate(index, State::Prefetch);
            if position.is_some() || !self.at(index).is_some_and(Consumer::window_full) {
                self.activate(index);
            }
        }
    }

    /// The active consumers, in the order in which they get messages.
    #[inline]
    pub(super) fn active(&self) -> impl Iterator<Item = &Consumer> {
        let lower = self.round_robins.lower.as_ref().map(|lower| lower.values());
        let mut lower = lower.unwrap_or_default().rev().copied();
        let (mut first, mut next) = (self.round_robins.first(), self.round_robins.first());
        std::iter::from_fn(move || {
            let consumer = self.at(next?)?;
            next = Some(consumer.neighbours.next);
            if next == first {
                first = lower.next();
                next = first;
            }
            Some(consumer)
        })
    }
}
