//! Message keys, rates and backoff in one machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use leveret_bytes::QueueId;
use leveret_queue::dispatch::{Rate, Rules};
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, EntryBuilder, NewMessage, QueueRef, Retry, Seq, Settings, Settle,
    Shed, Tenant, UnackedRange,
};

use crate::common::rng::Rng;
use crate::common::{FakeLink, Node, by_routing_key, durable, message, spec};

const Q: QueueId = QueueId(5);

struct Keyed {
    node: Node,
    link: Arc<FakeLink>,
    held: BTreeMap<Seq, UnackedRange>,
    slots: Vec<ConsumerSlot>,
}

impl Keyed {
    fn new(settings: Settings, rules: Rules) -> Keyed {
        let mut it = Keyed {
            node: Node::default(),
            link: FakeLink::new(1 << 60),
            held: BTreeMap::new(),
            slots: Vec::new(),
        };
        it.node.create(Q, settings);
        it.set(rules);
        it
    }

    fn queue(&self) -> QueueRef<'_> {
        self.node.machine.queue(Q).unwrap()
    }

    fn set(&mut self, rules: Rules) {
        *self.node.store.rules.lock().unwrap() = rules;
        self.node
            .machine
            .update(Q, self.node.queues[&Q], self.node.now);
    }

    /// Publishes one message for each letter, which is its key. A dot stands for no key.
    fn put(&mut self, keys: &str) {
        self.put_as(keys, message(&[]));
    }

    fn put_as(&mut self, keys: &str, like: NewMessage<'_>) {
        let mut entry = EntryBuilder::default();
        for key in keys.as_bytes().chunks(1) {
            let routing_key = key.strip_prefix(b".").unwrap_or(key);
            let new = NewMessage {
                routing_key,
                time_ms: self.node.now,
                ..like
            };
            entry.enqueue(&[Q], &new, like.persistent);
        }
        assert_eq!(self.node.submit(entry).1.failure, None);
    }

    fn consume(&mut self, prefetch: u32) {
        let spec = ConsumerSpec {
            prefetch,
            ..spec(&self.link, self.slots.len() as u64)
        };
        self.slots
            .extend(self.node.machine.consume(Q, spec, self.node.now));
        self.node.call(|m, now, s, e| m.run(Q, now, s, e));
    }

    /// Lets `ms` pass, and returns the deliveries since the last call.
    fn after(&mut self, ms: u64) -> Vec<Seq> {
        let end = self.node.now + ms;
        while let Some(at) = self.node.machine.next_timer_ms().filter(|at| *at <= end) {
            self.node.now = self.node.now.max(at);
            assert_eq!(
                self.node
                    .call(|m, now, s, e| m.tick(now, 9, s, e))
                    .1
                    .failure,
                None
            );
        }
        self.node.now = end;
        assert_eq!(self.node.machine.check(), Ok(()));
        let deliveries = self.link.take();
        for it in &deliveries {
            let slot = self.slots[it.handle as usize];
            self.held.insert(
                it.seq,
                UnackedRange {
                    slot,
                    first: it.number,
                    count: 1,
                },
            );
        }
        deliveries.iter().map(|it| it.seq).collect()
    }

    fn settle(&mut self, seq: Seq, how: Settle) {
        let range = self.held.remove(&seq).unwrap();
        assert_eq!(
            self.node
                .call(|m, now, s, e| m.settle(Q, &[range], how, now, s, e))
                .1
                .failure,
            None
        );
    }

    fn restart(&mut self) {
        self.node.take_checkpoint();
        self.node.crash(true, false);
        (self.held, self.slots) = Default::default();
    }
}

fn ordered() -> Rules {
    by_routing_key(|it| it.concurrency = Some(1))
}

#[test]
fn fair_keys_take_turns_and_messages_without_a_key_share_one() {
    let mut it = Keyed::new(durable(), by_routing_key(|it| it.is_fair = true));
    it.put("aaa..bb");
    it.consume(0);
    assert_eq!(it.after(0), [1, 4, 6, 2, 5, 7, 3]);
}

#[test]
fn message_behind_a_blocked_backlog_goes_without_a_read() {
    let mut it = Keyed::new(durable(), ordered());
    it.consume(0);
    (0..100).for_each(|_| it.put(&"a".repeat(1000)));
    it.put("b");
    assert_eq!(it.after(0), [1, 100_001]);
    assert_eq!(it.node.store.walked.load(SeqCst), 0);
    let report = it.queue().key_report(1, it.node.now + 7).unwrap();
    let key = &report.blocked[0];
    assert_eq!(
        (&key.key[..], key.ready, key.held_for_ms),
        (&b"a"[..], 99_999, Some(7))
    );
    assert_eq!(key.holders, [(it.slots[0], 0)]);

    it.set(by_routing_key(|it| it.concurrency = Some(2)));
    it.put("b");
    assert_eq!(it.after(0), [2, 100_002], "a new limit keeps the index");

    it.set(ordered());
    it.restart();
    it.consume(0);
    assert_eq!(
        it.after(0),
        [1],
        "the front is served while the rest is indexed"
    );
    assert!(it.queue().key_summary().unwrap().unindexed > 0);
    assert_eq!(it.after(100), [100_001]);
}

#[test]
fn fair_drain_reads_each_record_about_once() {
    const RECORDS: u64 = 20;
    let mut keyed = Keyed::new(durable(), by_routing_key(|rules| rules.is_fair = true));
    let mut rng = Rng(1);
    for _ in 0..RECORDS {
        let keys = (0..400).map(|_| char::from(rng.below(128) as u8));
        keyed.put_as(&String::from_iter(keys), message(&[&[0; 100]]));
    }
    keyed.restart();
    keyed.consume(1);
    let mut delivered = keyed.after(100);
    assert_eq!(keyed.queue().key_summary().unwrap().unindexed, 0);
    keyed.node.store.walked.store(0, SeqCst);
    keyed.consume(0);
    delivered.extend(keyed.after(100));
    delivered.sort_unstable();
    assert!(delivered.into_iter().eq(1..=400 * RECORDS));
    let walked = keyed.node.store.walked.load(SeqCst);
    assert!(walked < 2 * RECORDS, "{walked} records were read");
}

/// With this many keys, the turns fill several blocks and are prefetched.
#[test]
fn thousand_keys_drain_in_the_order_of_their_rule() {
    for is_fair in [false, true] {
        let mut keyed = Keyed::new(durable(), by_routing_key(|rules| rules.is_fair = is_fair));
        let (mut rng, mut entry) = (Rng(1), EntryBuilder::default());
        let (mut keys, mut expected) = (BTreeMap::new(), Vec::new());
        for seq in 1..=4000 {
            let key = rng.below(1000).to_string();
            entry.enqueue(
                &[Q],
                &NewMessage {
                    routing_key: key.as_bytes(),
                    ..message(&[])
                },
                true,
            );
            let (round, first) = keys.entry(key).or_insert((0, seq));
            *round += 1;
            expected.push((is_fair.then_some((*round, *first)), seq));
        }
        assert_eq!(keyed.node.submit(entry).1.failure, None);
        keyed.restart();
        keyed
            .node
            .call(|machine, now, store, effects| machine.run(Q, now, store, effects));
        keyed.after(100);
        assert_eq!(keyed.queue().key_summary().unwrap().unindexed, 0);
        keyed.consume(0);
        expected.sort_unstable();
        assert_eq!(
            keyed.after(100),
            Vec::from_iter(expected.iter().map(|(_, seq)| *seq))
        );
        keyed.held.get_mut(&1).unwrap().count = 4000;
        keyed.settle(1, Settle::Ack);
        assert_eq!(keyed.queue().key_summary().unwrap().keys, 0);
    }
}

#[test]
fn full_index_stops_growing_and_still_serves_every_message() {
    let mut it = Keyed::new(durable(), by_routing_key(|it| it.concurrency = Some(2000)));
    it.node.store.has_full_indexes.store(true, SeqCst);
    (0..10).for_each(|_| it.put(&"a".repeat(1000)));
    it.after(100);
    let summary = it.queue().key_summary().unwrap();
    assert!(
        summary.is_index_full && summary.unindexed > 5000,
        "{summary:?}"
    );
    it.consume(0);
    for first in (1..10_000).step_by(2000) {
        assert_eq!(it.after(100), Vec::from_iter(first..first + 2000));
        (first..first + 2000).for_each(|seq| it.settle(seq, Settle::Ack));
    }
    assert_eq!(it.queue().key_summary().unwrap().keys, 0);
}

#[test]
fn rate_allows_a_burst_of_one_second_and_none_after_a_restart() {
    let rules = Rules {
        rate: Some(Rate::per_second(2.5)),
        ..Rules::default()
    };
    let mut it = Keyed::new(durable(), rules);
    it.put("......");
    it.after(60_000);
    it.consume(0);
    assert_eq!([399, 1, 800].map(|ms| it.after(ms).len()), [2, 1, 2]);
    it.restart();
    it.consume(0);
    assert_eq!([399, 1].map(|ms| it.after(ms).len()), [0, 1]);
}

#[test]
fn key_keeps_its_bucket_until_that_is_full() {
    let mut it = Keyed::new(
        durable(),
        by_routing_key(|it| it.rate = Some(Rate::per_second(0.5))),
    );
    it.consume(0);
    it.put("a");
    assert_eq!(it.after(0), [1]);
    it.settle(1, Settle::Ack);
    it.put("ab..");
    assert_eq!((it.after(1999), it.after(1)), (vec![3, 4, 5], vec![2]));
    (2..6).for_each(|seq| it.settle(seq, Settle::Ack));
    it.after(2000);
    assert_eq!(it.queue().key_summary().unwrap().keys, 0);
}

#[test]
fn full_index_forgets_idle_keys_and_keeps_their_rate() {
    let mut it = Keyed::new(
        durable(),
        by_routing_key(|it| it.rate = Some(Rate::per_second(0.5))),
    );
    it.node.store.has_full_indexes.store(true, SeqCst);
    it.consume(0);
    it.put("a");
    it.after(0);
    it.settle(1, Settle::Ack);
    assert_eq!(it.queue().key_summary().unwrap().keys, 0);
    it.put("a");
    assert_eq!((it.after(1999), it.after(1)), (vec![], vec![2]));
}

#[test]
fn spent_keys_do_not_fill_the_budget() {
    let rules = by_routing_key(|keys| keys.rate = Some(Rate::per_second(0.001)));
    let mut keyed = Keyed::new(durable(), rules);
    let store = Arc::get_mut(&mut keyed.node.store).unwrap();
    let budgets = crate::common::FakeBudgets {
        key_indexes_limit: 100,
        tenants: [(Q, Arc::new(Tenant::new(&Arc::default())))].into(),
    };
    store.under_way = leveret_queue::UnderWay::default().with_budgets(Arc::new(budgets));
    keyed.consume(0);
    keyed.put("a");
    assert_eq!(keyed.after(0), [1]);
    keyed.settle(1, Settle::Ack);
    assert_eq!(keyed.queue().key_summary().unwrap().keys, 0);
}

#[test]
fn blocked_key_leaves_a_bounded_demand_for_a_federation_link() {
    let mut it = Keyed::new(durable(), ordered());
    it.consume(0);
    it.put("aa");
    assert!(it.queue().has_demand());
    it.put(&"a".repeat(10_000));
    assert!(!it.queue().has_demand());
}

#[test]
fn retry_holds_its_key_and_backs_off_with_jitter() {
    let mut rules = ordered();
    rules.is_backoff_exponential = true;
    let mut it = Keyed::new(durable(), rules);
    let retry = Retry {
        delays_failed: true,
        delays_returned: true,
        min_ms: 100,
        max_ms: 900,
    };
    it.node.store.retry.set(retry).unwrap();
    it.put("abcdefghabcdefgh");
    it.consume(0);
    it.after(0);
    for least_ms in [100, 200, 400, 600, 600] {
        (1..=8).for_each(|seq| it.settle(seq, Settle::Requeue));
        let counts = [least_ms, least_ms / 4, least_ms / 4 + 1].map(|ms| it.after(ms).len());
        assert!(matches!(counts, [0, 1..8, 1..8]), "{counts:?}");
        assert!(it.held.keys().copied().eq(1..=8));
    }
}

#[test]
fn blocked_messages_expire_and_overflow_beside_a_ready_consumer() {
    let mut it = Keyed::new(
        Settings {
            max_length: Some(3),
            ..durable()
        },
        ordered(),
    );
    it.consume(0);
    it.put("abaa");
    it.put_as(
        "b",
        NewMessage {
            expiration_ms: Some(10),
            ..message(&[])
        },
    );
    it.put("b");
    assert_eq!(it.after(11), [1, 2]);
    it.settle(2, Settle::Ack);
    it.settle(1, Settle::Ack);
    assert_eq!(it.after(0), [6, 4]);
}

#[test]
fn all_requeued_messages_of_a_key_stay_ahead_of_higher_priorities() {
    let settings = Settings {
        max_priority: 2,
        ..durable()
    };
    let mut it = Keyed::new(settings, by_routing_key(|it| it.concurrency = Some(3)));
    it.consume(0);
    for (keys, priority) in [("aa", 0), ("a", 1), ("aa", 2)] {
        it.put_as(
            keys,
            NewMessage {
                priority,
                ..message(&[])
            },
        );
    }
    assert_eq!(it.after(0), [1, 2, 3]);
    // One nack for all three.
    it.held.get_mut(&1).unwrap().count = 3;
    it.settle(1, Settle::Requeue);
    assert_eq!(it.after(0), [3, 1, 2]);
}

/// The live messages with their keys and priorities, and those that were requeued under a limit.
#[derive(Default)]
struct Model {
    live: BTreeMap<Seq, (u8, u8, bool)>,
    held: BTreeSet<Seq>,
    requeued: BTreeSet<Seq>,
    limit: Option<usize>,
}

impl Model {
    /// Delivers the message that `fifo` prescribes.
    fn deliver(&mut self) -> Option<Seq> {
        let may_go = |key: u8, priority: u8| {
            let held = self.held.iter().filter(|it| self.live[it].0 == key).count();
            let requeued = self.requeued.iter().map(|it| self.live[it]);
            let first = requeued.filter(|it| it.0 == key).map(|it| it.1).max();
            let is_first = first.is_none_or(|it| it == priority);
            key == b'.' || self.limit.is_none_or(|max| held < max && is_first)
        };
        let ready = self
            .live
            .iter()
            .filter(|(seq, it)| !self.held.contains(seq) && may_go(it.0, it.1));
        let (&seq, _) = ready.min_by_key(|(seq, it)| (!it.1, **seq))?;
        self.held.insert(seq);
        self.requeued.remove(&seq);
        Some(seq)
    }
}

#[test]
fn random_steps_deliver_as_the_model_does() {
    const PREFETCH: usize = 5;
    for seed in 0..24 {
        let (mut rng, mut model) = (Rng(seed), Model::default());
        let max_priority = seed as u8 % 3;
        let mut it = Keyed::new(
            Settings {
                max_priority,
                ..durable()
            },
            Rules::default(),
        );
        let store = Arc::clone(&it.node.store);
        it.consume(PREFETCH as u32);
        for step in 0..400 {
            let held = model
                .held
                .iter()
                .nth(rng.below(model.held.len().max(1)))
                .copied();
            match (rng.below(40), held) {
                (0..4, _) => {
                    let keys: String = (0..=rng.below(30))
                        .map(|_| b"aaaaabbcde."[rng.below(11)] as char)
                        .collect();
                    let (priority, persistent) = (rng.below(3) as u8, rng.once_in(2));
                    let new = keys
                        .bytes()
                        .map(|key| (key, priority.min(max_priority), persistent));
                    model.live.extend((it.queue().next_seq()..).zip(new));
                    it.put_as(
                        &keys,
                        NewMessage {
                            priority,
                            persistent,
                            ..message(&[])
                        },
                    );
                }
                (4, _) => {
                    let limit = [None, Some(1), Some(1), Some(3)][rng.below(4)];
                    model.requeued.retain(|_| limit.and(model.limit).is_some());
                    model.limit = limit;
                    let rules =
                        limit.map(|max| by_routing_key(|it| it.concurrency = Some(max as u32)));
                    it.set(rules.unwrap_or_default());
                }
                (5, _) => _ = it.node.machine.shed(&mut vec![Q], Shed::Messages, &*store),
                (6, _) => {
                    for flag in [&store.cold, &store.tight, &store.fail_page] {
                        flag.store(rng.once_in(2), SeqCst);
                    }
                }
                (7, _) => it.node.relocate(store.current_segment().wrapping_sub(1), 7),
                (8, _) if rng.once_in(3) => {
                    it.restart();
                    it.consume(PREFETCH as u32);
                    model.live.retain(|_, it| it.2);
                    (model.held, model.requeued) = Default::default();
                }
                (9, _) if rng.once_in(8) => {
                    it.node.call(|m, now, s, e| m.purge(Q, now, s, e));
                    model.live.retain(|seq, _| model.held.contains(seq));
                    model.requeued.clear();
                }
                (10..16, Some(seq)) => {
                    it.settle(seq, Settle::Requeue);
                    model.held.remove(&seq);
                    model.requeued.insert(seq);
                }
                (_, Some(seq)) => {
                    it.settle(seq, Settle::Ack);
                    model.held.remove(&seq);
                    model.live.remove(&seq);
                }
                _ => {}
            }
            let expected =
                Vec::from_iter((model.held.len()..PREFETCH).map_while(|_| model.deliver()));
            assert_eq!(it.after(2000), expected, "seed {seed}, step {step}");
        }
    }
}
