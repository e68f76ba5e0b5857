//! The key index's part in a handover: it inherits buckets and turns, and predicts deliveries.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};

use rustc_hash::FxHashMap;

use super::KeyIndex;
use crate::dispatch::Bucket;
use crate::dispatch::eligible::Turn;
use crate::dispatch::keys::{KeyId, Status};
use crate::handover::{KeyBuckets, Tokens};
use crate::{QueueClock, Seq};

/// A forecast counts on the tokens that arrive within this time.
const SOON_MS: u64 = 200;
/// The messages of a key that are expected to follow its unsettled ones, if it may have several.
const FOLLOWING: u64 = 16;

/// The state of an earlier index, for the keys that this one has not met yet.
#[derive(Debug, Default)]
pub(super) struct Inheritance {
    buckets: Option<(KeyBuckets, QueueClock)>,
    /// Bounds the wait for a bucket of a slower rate or a wrong clock.
    pub emptiest: Bucket,
    /// The ranks in fair order, by digest.
    pub ranks: FxHashMap<u64, u64>,
}

impl Inheritance {
    pub fn bucket(&self, digest: u64) -> Bucket {
        match &self.buckets {
            Some((buckets, clock)) => buckets.get(digest).to_steady(clock).min(self.emptiest),
            None => Bucket::default(),
        }
    }

    /// Frees the buckets once all are full.
    pub fn expire(&mut self, now_ms: u64) {
        self.buckets.take_if(|_| self.emptiest.full_ms() <= now_ms);
    }
}

impl KeyIndex {
    /// Gives a new index the buckets that earlier deliveries have used.
    pub fn inherit_tokens(&mut self, tokens: &Tokens, clock: QueueClock, now_ms: u64) {
        if let Some(emptiest) = self.rules.rate.map(|rate| rate.empty(now_ms)) {
            self.first_bucket = tokens.any_key.to_steady(&clock).min(emptiest);
            self.inherited.buckets = Some((tokens.keys.clone(), clock));
            self.inherited.emptiest = emptiest;
        }
    }

    /// The digests of the first `max` keys that take turns.
    pub fn turns(&self, max: usize) -> Vec<u64> {
        let first = self
            .eligible
            .iter()
            .take(if self.rules.is_fair { max } else { 0 });
        // A key keeps its rank when its priority changes.
        let mut ranked =
            Vec::from_iter(first.map(|turn| (turn.rank(), self.keys[turn.key()].digest)));
        ranked.sort_unstable();
        ranked.into_iter().map(|(_, digest)| digest).collect()
    }

    /// The requeued messages that stay ahead of their keys' higher priorities.
    pub fn requeued(&self) -> impl Iterator<Item = Seq> {
        self.requeued.iter().map(|(_, _, seq)| *seq)
    }

    /// Makes a new index continue from [`KeyIndex::turns`].
    pub fn inherit_turns(&mut self, digests: &[u64]) {
        self.inherited.ranks = digests.iter().copied().zip(1..).collect();
        self.turn = digests.len() as u64;
    }

    /// The digest and the bucket of a message's key, if a rate applies to it.
    pub fn bucket_of(&self, seq: Seq) -> Option<(u64, Bucket)> {
        let key = &self.keys[self.key_of(seq)?];
        (self.rules.rate.is_some() && !key.name.is_empty()).then_some((key.digest, key.bucket))
    }

    /// The number of a key's messages that its limits may allow soon.
    fn allowance(&self, id: KeyId) -> u64 {
        let key = &self.keys[id];
        let by_concurrency = match self.rules.concurrency {
            _ if key.name.is_empty() => return u64::MAX,
            None => u64::MAX,
            Some(1) => 1,
            Some(max) => FOLLOWING.max(2 * u64::from(max)),
        };
        let soon_ms = self.now_ms.saturating_add(SOON_MS);
        let by_rate = self.rules.rate.map(|rate| rate.tokens(key.bucket, soon_ms));
        by_concurrency.min(by_rate.unwrap_or(u64::MAX))
    }

    fn next_in_lane(&self, seq: Seq) -> Option<Seq> {
        self.lanes
            .slots
            .get(seq)
            .map(|slot| slot.next)
            .filter(|next| *next != 0)
    }

    /// Visits the next `count` messages of the keys that may deliver now, and as many of the keys
    /// that get a token soon.
    pub fn forecast(&self, count: usize, visit: &mut dyn FnMut(Seq)) {
        self.forecast_among(self.eligible.iter().map(Turn::key), count, visit);
        let soon = self
            .throttled
            .range(..(self.now_ms.saturating_add(SOON_MS), 0));
        self.forecast_among(soon.map(|(_, id)| *id), count, visit);
    }

    fn forecast_among(
        &self,
        keys: impl Iterator<Item = KeyId>,
        count: usize,
        visit: &mut dyn FnMut(Seq),
    ) {
        let mut turn = 0;
        let mut rank = |seq: Seq| {
            turn += 1;
            Reverse(if self.rules.is_fair { turn } else { seq })
        };
        let mut heads = BinaryHeap::from_iter(keys.take(count).filter_map(|id| {
            let (priority, seq) = self.lanes.next(id, &self.keys[id])?;
            Some((priority, rank(seq), seq, self.allowance(id)))
        }));
        for _ in 0..count {
            let Some((priority, _, seq, allowance)) = heads.pop() else {
                return;
            };
            visit(seq);
            if allowance > 1
                && let Some(next) = self.next_in_lane(seq)
            {
                heads.push((priority, rank(next), next, allowance - 1));
            }
        }
    }

    /// Visits the messages below `end` that may be among the next `count` deliveries, also after
    /// settles of the `held` messages. The `needed` message and its successors are among them.
    pub fn forecast_overtaken(
        &self,
        needed: Option<Seq>,
        held: impl Iterator<Item = Seq>,
        (count, end): (usize, Seq),
        visit: &mut dyn FnMut(Seq),
    ) {
        let lane = std::iter::successors(needed, |seq| self.next_in_lane(*seq));
        lane.take(count)
            .take_while(|seq| *seq < end)
            .for_each(&mut *visit);
        let eligible = || self.eligible.iter().map(Turn::key).take(count);
        if !self.rules.is_fair {
            self.forecast_among(eligible(), count, visit);
        }
        // Settles and tokens decide the further order, so each key gets an equal share.
        let throttled = self.throttled.iter().map(|(_, id)| *id).take(count);
        let keys = held
            .take(count)
            .filter_map(|seq| self.key_of(seq))
            .chain(eligible())
            .chain(throttled);
        let heads = keys.filter_map(|id| Some(self.lanes.next(id, &self.keys[id])?.1));
        let mut heads = VecDeque::from_iter(BTreeSet::from_iter(heads.filter(|seq| *seq < end)));
        for _ in 0..count.max(heads.len()) {
            let Some(seq) = heads.pop_front() else {
                return;
            };
            visit(seq);
            heads.extend(self.next_in_lane(seq).filter(|next| *next < end));
        }
    }

    /// The first messages that wait because the key of `seq` is at its concurrency limit.
    pub fn blocked_by(&self, seq: Seq) -> impl Iterator<Item = Seq> {
        let key = self
            .key_of(seq)
            .filter(|id| self.keys[*id].status == Status::Blocked);
        key.into_iter().flat_map(move |id| {
            let first = self.lanes.next(id, &self.keys[id]).map(|(_, first)| first);
            let lane = std::iter::successors(first, move |seq| self.next_in_lane(*seq));
            lane.take(self.allowance(id).min(FOLLOWING) as usize)
        })
    }

    /// Whether a key may have several unsettled messages, but not any number.
    pub fn has_windows(&self) -> bool {
        self.rules.concurrency > Some(1)
    }
}
