//! Messages that are kept from consumers while an operator's job copies them.
//!
//! A reservation is not logged. It ends with the job's next step, at its deadline or with the leader,
//! and a message that is not removed then has its position, flag and count as before.

use std::collections::BTreeMap;

use leveret_bytes::Location;

use super::{Ctx, Queue};
use crate::Seq;
use crate::account::Reason;
use crate::history::{Hold, report_hold};
use crate::listing::{Listing, Pick, State};
use crate::ready::Hot;

#[derive(Debug)]
struct Item {
    hot: Hot,
    job: u64,
    until_ms: u64,
    /// The due time of a message that was parked.
    due_ms: Option<u64>,
}

/// The reserved messages of a queue. They count as ready.
#[derive(Debug, Default)]
pub(crate) struct Reserved {
    items: BTreeMap<Seq, Item>,
    bytes: u64,
    /// No reservation ends before this time.
    next_ms: u64,
}

impl Reserved {
    pub fn hot(&self) -> impl Iterator<Item = &Hot> {
        self.items.values().map(|item| &item.hot)
    }

    pub fn remove(&mut self, seq: Seq) -> Option<Hot> {
        let hot = self.items.remove(&seq)?.hot;
        self.bytes -= u64::from(hot.size);
        Some(hot)
    }

    /// Points to where a message is now. Returns `false` if it is not reserved.
    pub(super) fn relocate(&mut self, seq: Seq, to: Location) -> bool {
        self.items
            .get_mut(&seq)
            .map(|item| item.hot.moved(to))
            .is_some()
    }
}

impl Queue {
    /// The number and the body bytes of the reserved messages.
    pub(super) fn reserved_depth(&self) -> (u64, u64) {
        self.reserved
            .as_ref()
            .map_or((0, 0), |it| (it.items.len() as u64, it.bytes))
    }

    /// Whether messages are between two lists, so that a listing would be wrong.
    pub fn is_rearranging(&self) -> bool {
        let is_parking = self
            .parked
            .as_ref()
            .is_some_and(|it| !it.restored.is_empty());
        is_parking || self.returning.is_some() || self.has_marks()
    }

    /// Adds the messages that no consumer has.
    pub fn list(&self, listing: &mut Listing) {
        self.ready.list(listing);
        if let Some(parked) = &self.parked {
            let state = if self.settings.is_delay_queue() {
                State::Ready
            } else {
                State::Retrying
            };
            listing.add_ascending(parked.range(listing.seqs()), state);
        }
        if let Some(reserved) = &self.reserved {
            let items = reserved.items.range(listing.seqs());
            listing.add_ascending(items.map(|(_, item)| &item.hot), State::Ready);
        }
        if let Some(dead) = &self.dead {
            dead.list(listing);
        }
    }

    /// See [`crate::Machine::reserve`].
    pub fn reserve(
        &mut self,
        job: u64,
        picks: &[Pick],
        overheads: &[u32],
        until_ms: u64,
        ctx: &mut Ctx<'_>,
    ) -> Option<Vec<Seq>> {
        self.unreserve(|item| item.job == job, ctx);
        if overheads.len() != picks.len() && !self.load_overheads(picks, ctx) {
            return None;
        }
        let is_taken = |it: &Reserved| picks.iter().any(|pick| it.items.contains_key(&pick.seq));
        if self.reserved.as_deref().is_some_and(is_taken) || self.ready.has_relocated(picks) {
            return None;
        }
        if let Some(dead) = &mut self.dead
            && !dead.reserve(job, picks, until_ms, ctx.now_ms)
        {
            return None;
        }
        let ready = self.ready.take_picks(picks, overheads, &self.returns);
        let parked = picks.iter().filter_map(|pick| {
            let parked = self.parked.as_mut()?;
            let due_ms = parked.due_ms(pick.seq);
            Some((parked.remove(pick.seq)?, due_ms))
        });
        let reserved = self.reserved.get_or_insert_default();
        for (hot, due_ms) in ready.into_iter().map(|hot| (hot, None)).chain(parked) {
            report_hold([self.id], Hold::Reserved(hot.seq));
            reserved.bytes += u64::from(hot.size);
            reserved.items.insert(
                hot.seq,
                Item {
                    hot,
                    job,
                    until_ms,
                    due_ms,
                },
            );
        }
        // A stuck letter keeps its place in its line, where no consumer gets it.
        let is_stuck = |seq| self.dead.as_ref().is_some_and(|dead| dead.is_stuck(seq));
        let seqs = picks.iter().map(|pick| pick.seq);
        Some(
            seqs.filter(|seq| reserved.items.contains_key(seq) || is_stuck(*seq))
                .collect(),
        )
    }

    /// Reads the picks that are in runs, if their overhead counts. A reserved one is in no run, so a
    /// job needs this only after its reservation has ended. Returns `false` if it must be repeated.
    fn load_overheads(&mut self, picks: &[Pick], ctx: &mut Ctx<'_>) -> bool {
        let is_unknown = |seq: &Seq| {
            let reserved = self.reserved.as_ref();
            self.overhead.includes(*seq) && reserved.is_none_or(|all| !all.items.contains_key(seq))
        };
        let seqs = Vec::from_iter(picks.iter().map(|pick| pick.seq).filter(is_unknown));
        seqs.chunk_by(|a, b| b - a == 1).all(|run| {
            let seqs = run[0]..run[0].saturating_add(run.len() as u64);
            self.load_ready(&seqs, &mut { usize::MAX }, ctx)
        })
    }

    /// See [`crate::Machine::remove_picks`].
    pub fn remove_picks(
        &mut self,
        job: u64,
        picks: &[Pick],
        reason: Reason,
        ctx: &mut Ctx<'_>,
    ) -> bool {
        if !self.load_overheads(picks, ctx) {
            return false;
        }
        let mut taken = self.ready.take_picks(picks, &[], &self.returns);
        for &Pick { seq, .. } in picks {
            taken.extend(self.reserved.as_mut().and_then(|it| it.remove(seq)));
            taken.extend(self.parked.as_mut().and_then(|it| it.remove(seq)));
        }
        taken.sort_unstable_by_key(|hot| hot.seq);
        for hot in &taken {
            // A new leader's batch has no reservation, and returns too if it is not committed.
            report_hold([self.id], Hold::Reserved(hot.seq));
            self.leave(hot, reason, ctx);
        }
        self.unreserve(|item| item.job == job, ctx);
        let is_done = self.dead.is_none() || self.remove_stuck(picks, reason, ctx);
        if is_done && let Some(dead) = &mut self.dead {
            dead.unreserve(job);
        }
        is_done
    }

    /// Ends the reservations whose deadline is `now_ms` or earlier, and sets the timer for the others.
    pub(super) fn expire_reservations(&mut self, now_ms: u64, ctx: &mut Ctx<'_>) {
        if self
            .reserved
            .as_ref()
            .is_some_and(|it| it.next_ms <= now_ms)
        {
            self.unreserve(|item| item.until_ms <= now_ms, ctx);
        }
        if let Some(reserved) = &self.reserved {
            self.ring(reserved.next_ms, ctx);
        }
    }

    fn unreserve(&mut self, ends: impl Fn(&Item) -> bool, ctx: &Ctx<'_>) {
        let Some(mut reserved) = self.reserved.take() else {
            return;
        };
        let mut back = Vec::new();
        for (seq, item) in std::mem::take(&mut reserved.items) {
            if !ends(&item) {
                reserved.items.insert(seq, item);
                continue;
            }
            report_hold([self.id], Hold::Unreserved(seq));
            reserved.bytes -= u64::from(item.hot.size);
            match item.due_ms {
                Some(due_ms) => self
                    .parked
                    .get_or_insert_default()
                    .insert(item.hot, due_ms, ctx.store),
                None => back.push(item.hot),
            }
        }
        self.ready.return_picks(back);
        if let Some(next_ms) = reserved.items.values().map(|item| item.until_ms).min() {
            reserved.next_ms = next_ms;
            self.reserved = Some(reserved);
        }
    }
}
