//! Decides whether consumers have room for messages that have not reached them yet.
//!
//! A consumer's own prefetch and a local window are known exactly. A full connection and a window on
//! another node are not: the consumer is assumed to be ready for [`STALL_MS`].

use std::collections::BTreeSet;

use super::{Consumer, Consumers, State};
use crate::PLACES_MAX;

/// How long a consumer stays ready while its connection is full or its grants are too small.
pub(crate) const STALL_MS: u64 = 2000;

/// The consumers in [`State::Awaiting`], as (time, index).
#[derive(Debug, Default)]
#[allow(clippy::box_collection, reason = "most queues never need the set")]
pub(super) struct Awaiting(Option<Box<BTreeSet<(u64, u32)>>>);

impl Awaiting {
    pub(super) fn insert(&mut self, until_ms: u64, index: u32) {
        self.0.get_or_insert_default().insert((until_ms, index));
    }

    pub(super) fn remove(&mut self, until_ms: u64, index: u32) {
        if let Some(set) = &mut self.0 {
            set.remove(&(until_ms, index));
        }
    }

    fn indexes(&self) -> impl Iterator<Item = u32> {
        self.0.iter().flat_map(|set| set.iter()).map(|it| it.1)
    }

    /// The time until which one of the consumers is ready.
    #[inline]
    fn until_ms(&self) -> u64 {
        let last = self.0.as_ref().and_then(|set| set.last());
        last.map_or(0, |it| it.0)
    }
}

/// What a queue has learned from a consumer's connection and grants.
#[derive(Debug)]
pub(super) struct Pace {
    /// The consumer is ready until this time while its connection is full.
    stall_until_ms: u64,
    /// The connection was too slow. If it is full again before this time, it is not waited for.
    slow_until_ms: u64,
    /// The consumer is ready until this time, unless a grant is large enough before.
    short_until_ms: u64,
    /// The size of a granted window, once a grant has exhausted it.
    window: Option<u32>,
}

impl Pace {
    pub(super) const UNKNOWN: Pace = Pace {
        stall_until_ms: u64::MAX,
        slow_until_ms: 0,
        short_until_ms: u64::MAX,
        window: None,
    };
}

impl Consumer {
    /// The messages that the prefetch windows and the link credit allow. A granted window has
    /// `granted` free slots.
    #[inline]
    fn room(&self, granted: u64) -> u64 {
        if self.spec.no_ack {
            return u64::MAX;
        }
        let shared = self.spec.limiter.as_ref();
        let shared = shared.map_or(u64::MAX, |limiter| limiter.free().unwrap_or(granted));
        shared.min(self.window_left().into())
    }

    /// Records a grant of `places` prefetch slots, before they are used.
    pub fn note_grant(&mut self, places: u32) {
        let seen = self.unacked_len.saturating_add(places);
        self.pace.window = match places {
            PLACES_MAX => self.pace.window.map(|window| window.max(seen)),
            _ => Some(seen),
        };
    }

    /// Records whether a grant of `places` slots sufficed, after they were used.
    pub fn note_grant_used(&mut self, places: u32, now_ms: u64) {
        let until_ms = &mut self.pace.short_until_ms;
        match places {
            0 => {}
            _ if places == PLACES_MAX || self.promised == 0 => *until_ms = u64::MAX,
            _ => *until_ms = now_ms.saturating_add(STALL_MS).min(*until_ms),
        }
    }

    /// Records that the consumer's connection has space again.
    pub fn note_resumed(&mut self, now_ms: u64) {
        if std::mem::replace(&mut self.pace.stall_until_ms, u64::MAX) < now_ms {
            self.pace.slow_until_ms = now_ms.saturating_add(STALL_MS);
        }
    }

    /// The state in which the consumer waits for the reply to its request for prefetch slots.
    pub fn awaiting_grant(&self) -> State {
        State::Awaiting(self.pace.short_until_ms)
    }

    /// The state in which the consumer waits for its full connection.
    pub fn awaiting_link(&mut self, now_ms: u64) -> State {
        let pace = &mut self.pace;
        pace.stall_until_ms = if now_ms < pace.slow_until_ms {
            0
        } else {
            now_ms.saturating_add(STALL_MS).min(pace.stall_until_ms)
        };
        if self.spec.link.is_draining() && self.room(1) > 0 {
            State::Awaiting(self.pace.stall_until_ms)
        } else {
            State::Waiting
        }
    }
}

impl Consumers {
    #[inline]
    pub fn at(&self, index: u32) -> Option<&Consumer> {
        self.slots.get(index as usize)?.as_deref()
    }

    /// The next consumer, if its own prefetch window or its link credit is used up.
    pub fn next_exhausted(&self) -> Option<u32> {
        let is_exhausted = |it: &Consumer| {
            let credit = it.spec.limiter.as_ref().filter(|it| it.is_credit());
            it.window_full() || credit.is_some_and(|it| it.credit() <= 0)
        };
        self.next()
            .filter(|it| self.at(*it).is_some_and(is_exhausted))
    }

    /// Whether a consumer is ready. One on standby is ready while the channel of the single active
    /// consumer closes.
    #[inline]
    pub fn has_ready(&self, now_ms: u64) -> bool {
        let is_ready = |it: &Consumer| it.room((now_ms < it.pace.short_until_ms).into()) > 0;
        let single = || self.single.and_then(|index| self.at(index));
        self.active().any(is_ready)
            || now_ms < self.awaiting.until_ms()
            || single().is_some_and(|it| it.state == State::Holding)
    }

    /// The messages that consumers can be expected to take. An accepted message cannot be refused
    /// later, so a consumer whose connection is full takes none. Counting stops at `enough`.
    pub fn room(&self, enough: u64) -> u64 {
        let awaiting = self.awaiting.indexes().filter_map(|index| self.at(index));
        let room = |it: &Consumer| {
            let free = |window: u32| window.saturating_sub(it.unacked_len).into();
            it.room(it.pace.window.map_or(u64::MAX, free))
        };
        let consumers = self.active().chain(awaiting.filter(|it| it.promised > 0));
        let mut sum = 0_u64;
        for consumer in consumers {
            sum = sum.saturating_add(room(consumer));
            if sum >= enough {
                break;
            }
        }
        sum
    }

    /// Stops waiting for full connections, because their consumers do not catch up.
    pub fn end_stalls(&mut self) {
        let awaiting: Vec<u32> = self.awaiting.indexes().collect();
        for index in awaiting {
            if let Some(consumer) = self.get(index)
                && consumer.pace.stall_until_ms != u64::MAX
            {
                consumer.pace.stall_until_ms = 0;
                self.deactivate(index, State::Waiting);
            }
        }
    }
}
