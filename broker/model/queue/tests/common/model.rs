//! The reference model: a queue as a simple sorted list. It validates the deliveries that the
//! machine's links received.

use std::collections::{BTreeMap, BTreeSet};

use leveret_queue::{DeadReason, Overflow, Seq, Settings};

pub type Key = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Ready,
    Held(Key, u64),
    /// In flight to the dead-letter exchange.
    Limbo,
    /// A refused dead letter that awaits a retry.
    Refused,
}

/// The delivery count that marks a dead letter. It is stored in journals and must never change.
pub fn mark(reason: DeadReason) -> u32 {
    0x8000_0000 | reason as u32
}

#[derive(Clone, Debug)]
pub struct Msg {
    pub id: u64,
    pub size: u32,
    pub level: u8,
    pub journaled: bool,
    pub time_ms: u64,
    pub expiration: Option<u64>,
    /// The queue's TTL when the message arrived.
    pub ttl: Option<u64>,
    pub returns: u32,
    pub redelivered: bool,
    pub place: Place,
    /// It is a dead letter that has met an obstacle.
    pub is_stuck: bool,
    /// It is a dead letter in a line, so the log has no count or mark for it.
    pub is_filed: bool,
}

#[derive(Clone, Debug)]
pub struct Taker {
    pub conn: usize,
    pub no_ack: bool,
    pub exclusive: bool,
    pub passive: bool,
    pub attached: bool,
    pub priority: i32,
    pub prefetch: u32,
    pub limited: bool,
    pub held: BTreeMap<u64, Seq>,
    pub next_number: u64,
}

/// A delivery that a link received, with its consumer's key.
#[derive(Clone, Debug)]
pub struct Seen {
    pub key: Key,
    pub number: u64,
    pub seq: Seq,
    pub id: u64,
    pub redelivered: bool,
    pub delivery_count: Option<u32>,
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    pub settings: Settings,
    pub msgs: BTreeMap<Seq, Msg>,
    pub takers: BTreeMap<Key, Taker>,
    /// The delivery watermark, and the delivered messages that have overtaken others.
    delivered_end: Seq,
    overtakers: BTreeSet<Seq>,
    /// The highest sequence number assigned, and the highest that survives a restart.
    pub last_seq: Seq,
    pub journaled_seq: Seq,
    /// Expected effects of the step.
    pub dead: Vec<(Seq, DeadReason)>,
    /// Messages over the delivery limit that the machine gave up in this step. It does so when it
    /// is about to deliver one, and the model does not know whether a consumer had room.
    pub given_up: Vec<Seq>,
    /// The last restart may have left messages over the delivery limit.
    checks_restored: bool,
    had_consumer: bool,
    pub unused: bool,
    passed_on: Vec<Seq>,
    /// The single active consumer.
    pub single: Option<Key>,
}

impl Model {
    pub fn new(settings: Settings) -> Self {
        Model {
            settings,
            ..Model::default()
        }
    }

    /// A message's delivery count after a restart. With a limit, a delivery counts at once.
    pub fn stored_returns(&self, m: &Msg) -> u32 {
        if m.is_filed {
            return 0;
        }
        let is_held = matches!(m.place, Place::Held(..));
        m.returns + u32::from(is_held && self.settings.delivery_limit.is_some())
    }

    /// Whether a waiting message used up its deliveries before the last restart.
    pub fn is_over_limit(&self, seq: Seq) -> bool {
        let (limit, message) = (self.settings.delivery_limit, self.msgs.get(&seq));
        let is_over = |(limit, m): (u32, &Msg)| m.place == Place::Ready && m.returns > limit;
        self.checks_restored && limit.zip(message).is_some_and(is_over)
    }

    /// Discards those of `given_up` that are next to be delivered.
    fn give_up(&mut self, now: u64, fresh: Seq) {
        while self.given_up.iter().any(|seq| self.is_over_limit(*seq)) {
            self.expire(now, true, fresh);
            match self
                .order()
                .first()
                .filter(|seq| self.given_up.contains(seq))
            {
                Some(seq) => self.discard(*seq, DeadReason::DeliveryLimit),
                None => return,
            }
        }
    }

    pub fn attached(&self) -> usize {
        self.takers.values().filter(|t| t.attached).count()
    }

    pub fn place_count(&self, f: impl Fn(Place) -> bool) -> (u64, u64) {
        let found = self.msgs.values().filter(|m| f(m.place));
        found.fold((0, 0), |(n, b), m| (n + 1, b + u64::from(m.size)))
    }

    pub fn ready(&self) -> (u64, u64) {
        self.place_count(|p| p == Place::Ready)
    }

    /// The messages and bytes that count towards the length limit, including stuck
    /// at-least-once dead letters.
    pub fn length(&self) -> (u64, u64) {
        let at_least_once = self.settings.says_at_least_once;
        let all = self.msgs.values();
        let counted = all.filter(|m| m.place == Place::Ready || at_least_once && m.is_stuck);
        counted.fold((0, 0), |(n, b), m| (n + 1, b + u64::from(m.size)))
    }

    /// The ready sequence numbers in delivery order.
    pub fn order(&self) -> Vec<Seq> {
        let mut ready: Vec<_> = self
            .msgs
            .iter()
            .filter(|(_, m)| m.place == Place::Ready)
            .map(|(seq, m)| (std::cmp::Reverse(m.level), *seq))
            .collect();
        ready.sort_unstable();
        ready.into_iter().map(|(_, seq)| seq).collect()
    }

    pub fn attach(&mut self, key: Key, taker: Taker) -> bool {
        if !taker.passive {
            let exclusive = self.takers.values().any(|t| t.attached && t.exclusive);
            let is_sole_consumer = self.attached() == 0 && !self.settings.single_active_consumer;
            if exclusive || (taker.exclusive && !is_sole_consumer) {
                return false;
            }
            self.had_consumer = true;
            self.single.get_or_insert(key);
        }
        self.takers.insert(key, taker);
        true
    }

    pub fn detach(&mut self, key: Key) {
        if let Some(taker) = self.takers.get_mut(&key) {
            let was = std::mem::replace(&mut taker.attached, false);
            if taker.held.is_empty() {
                self.takers.remove(&key);
            }
            if self.single == Some(key) {
                // Choose by highest priority, then earliest arrival.
                let attached = self.takers.iter().filter(|(_, t)| t.attached);
                let next = attached.max_by_key(|(key, t)| (t.priority, std::cmp::Reverse(**key)));
                self.single = next.map(|(key, _)| *key);
            }
            self.unused |=
                was && self.attached() == 0 && self.settings.auto_delete && self.had_consumer;
        }
    }

    /// Takes held messages away from a consumer, in the order of their numbers.
    pub fn take_held(&mut self, key: Key, first: u64, count: u32) -> Vec<Seq> {
        let Some(taker) = self.takers.get_mut(&key) else {
            return Vec::new();
        };
        let numbers: Vec<u64> = taker
            .held
            .range(first..first + u64::from(count))
            .map(|(n, _)| *n)
            .collect();
        let seqs = numbers
            .iter()
            .filter_map(|n| taker.held.remove(n))
            .collect();
        if !taker.attached && !taker.passive && taker.held.is_empty() {
            self.takers.remove(&key);
        }
        seqs
    }

    pub fn discard(&mut self, seq: Seq, reason: DeadReason) {
        if self.settings.dead_letter {
            self.dead.push((seq, reason));
            let returns = self.stored_returns(&self.msgs[&seq]);
            let message = self.msgs.get_mut(&seq).expect("there");
            (message.place, message.returns) = (Place::Limbo, returns);
        } else {
            self.msgs.remove(&seq);
        }
    }

    /// Marks a refused message, which is dead-lettered after the rest of its entry is applied.
    pub fn pass_on(&mut self, seq: Seq) {
        let message = self.msgs.get_mut(&seq).expect("there");
        (message.place, message.returns) = (Place::Limbo, mark(DeadReason::MaxLen));
        self.passed_on.push(seq);
    }

    /// A dead letter did not arrive.
    pub fn refuse(&mut self, seq: Seq) {
        if !self.settings.dead_letter {
            self.msgs.remove(&seq);
            return;
        }
        let message = self.msgs.get_mut(&seq).expect("there");
        message.place = Place::Refused;
        message.is_stuck = true;
        message.is_filed = true;
    }

    /// Requeues messages.
    pub fn come_back(&mut self, mut seqs: Vec<Seq>) {
        seqs.sort_unstable();
        let limit = self.settings.delivery_limit;
        for seq in seqs {
            let counts = self.settings.count_deliveries || limit.is_some();
            let message = self.msgs.get_mut(&seq).expect("held messages are there");
            message.redelivered = true;
            message.place = Place::Ready;
            message.returns += u32::from(counts);
            if counts && limit.is_some_and(|limit| message.returns > limit) {
                self.discard(seq, DeadReason::DeliveryLimit);
            }
        }
    }

    fn deadline(&self, m: &Msg) -> Option<u64> {
        [m.ttl, m.expiration]
            .into_iter()
            .flatten()
            .min()
            .map(|ttl| m.time_ms + ttl)
    }

    /// Expired messages go from the front of their level only. `fresh`: numbers from here on arrived in this step.
    pub fn expire(&mut self, now: u64, strictly: bool, fresh: Seq) {
        loop {
            let mut fronts: Vec<(u8, Seq)> = Vec::new();
            for seq in self.order() {
                let level = self.msgs[&seq].level;
                if fronts.last().is_none_or(|(l, _)| *l != level) {
                    fronts.push((level, seq));
                }
            }
            let due = fronts.into_iter().find(|(_, seq)| {
                let deadline = self.deadline(&self.msgs[seq]);
                deadline.is_some_and(|at| {
                    if strictly {
                        at < now && *seq < fresh
                    } else {
                        at <= now
                    }
                })
            });
            match due {
                Some((_, seq)) => self.discard(seq, DeadReason::Expired),
                None => return,
            }
        }
    }

    /// Models the end of a machine step, given its deliveries.
    pub fn run(&mut self, now: u64, fresh: Seq, seen: &[Seen]) -> Result<(), String> {
        let reasons = [
            DeadReason::Rejected,
            DeadReason::DeliveryLimit,
            DeadReason::MaxLen,
        ];
        let waiting = self.msgs.iter().filter(|(_, m)| m.place == Place::Ready);
        let known = waiting.filter_map(|(seq, m)| {
            let reason = reasons.iter().find(|reason| mark(**reason) == m.returns);
            Some((*seq, *reason?))
        });
        for (seq, reason) in known.collect::<Vec<_>>() {
            let message = self.msgs.get_mut(&seq).expect("there");
            message.place = Place::Limbo;
            message.is_filed = true;
            self.dead.push((seq, reason));
        }
        let mut left: BTreeMap<Seq, &Seen> = seen.iter().map(|s| (s.seq, s)).collect();
        let mut given: Vec<Seq> = Vec::new();
        while !left.is_empty() {
            self.give_up(now, fresh);
            self.expire(now, true, fresh);
            let first = self.order().first().copied();
            let Some(s) = first.and_then(|first| left.remove(&first)) else {
                let order = self.order();
                return Err(format!("delivered {left:?}, but {order:?} waits"));
            };
            self.hand_over(s)?;
            given.push(s.seq);
        }
        self.give_up(now, fresh);
        self.given_up.clear();
        // Deliveries on one connection are in queue order, even across consumers.
        let rank = |seq: &Seq| given.iter().position(|s| s == seq);
        let mut ranks: BTreeMap<usize, Option<usize>> = BTreeMap::new();
        for s in seen {
            let conn = self.takers.get(&s.key).map_or(0, |taker| taker.conn);
            let last = ranks.insert(conn, rank(&s.seq));
            if last.is_some_and(|last| last >= rank(&s.seq)) {
                return Err(format!("connection {conn} got {} out of order", s.seq));
            }
        }
        self.expire(now, false, Seq::MAX);
        if self.settings.overflow == Overflow::DropHead {
            let max = self.settings.max_length.unwrap_or(u64::MAX);
            let max_bytes = self.settings.max_length_bytes.unwrap_or(u64::MAX);
            while self.ready().0 > max || self.ready().1 > max_bytes {
                let first = self.order()[0];
                self.discard(first, DeadReason::MaxLen);
            }
        }
        let passed_on = self.passed_on.drain(..);
        self.dead
            .extend(passed_on.map(|seq| (seq, DeadReason::MaxLen)));
        Ok(())
    }

    pub fn note_delivery(&mut self, seq: Seq) {
        if self.msgs.range(..seq).any(|(_, m)| m.place == Place::Ready) {
            self.overtakers.insert(seq);
        } else {
            self.delivered_end = self.delivered_end.max(seq + 1);
        }
    }

    fn hand_over(&mut self, s: &Seen) -> Result<(), String> {
        if self.is_over_limit(s.seq) {
            return Err(format!("{s:?} is over the delivery limit"));
        }
        self.note_delivery(s.seq);
        let m = self.msgs.get_mut(&s.seq).expect("in order");
        let counts = self.settings.count_deliveries && m.returns > 0;
        let expected = (m.id, m.redelivered, counts.then_some(m.returns));
        if (s.id, s.redelivered, s.delivery_count) != expected {
            return Err(format!("{s:?} should be {expected:?}"));
        }
        let taker = self.takers.get_mut(&s.key).ok_or("an unknown consumer")?;
        if !taker.attached {
            return Err(format!("consumer {} is cancelled", s.key));
        }
        if taker.no_ack {
            self.msgs.remove(&s.seq);
            return Ok(());
        }
        if s.number != taker.next_number {
            return Err(format!("{s:?}: expected number {}", taker.next_number));
        }
        taker.next_number += 1;
        taker.held.insert(s.number, s.seq);
        m.place = Place::Held(s.key, s.number);
        if taker.prefetch > 0 && taker.held.len() > taker.prefetch as usize {
            return Err(format!("consumer {} holds more than its prefetch", s.key));
        }
        Ok(())
    }

    /// Models a restart: journaled messages become ready again.
    pub fn restart(&mut self, clean: bool) {
        self.takers.clear();
        self.msgs.retain(|_, m| m.journaled);
        self.checks_restored = !clean || self.settings.sure_dead_letters;
        let is_limited = self.settings.delivery_limit.is_some();
        for (seq, m) in &mut self.msgs {
            m.returns += u32::from(is_limited && matches!(m.place, Place::Held(..)));
            m.place = if m.is_stuck {
                Place::Refused
            } else {
                Place::Ready
            };
            m.redelivered = !clean || *seq < self.delivered_end || self.overtakers.contains(seq);
        }
        self.last_seq = if self.settings.durable {
            self.journaled_seq
        } else {
            0
        };
        self.overtakers.retain(|seq| self.msgs.contains_key(seq));
        if !clean {
            self.delivered_end = self.last_seq + 1;
        }
        self.had_consumer = false;
        self.single = None;
    }
}
