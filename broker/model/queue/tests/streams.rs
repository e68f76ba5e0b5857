//! Streams on a standalone node: consumer offsets, caching and retention.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_bytes::{Location, QueueId};
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, NewMessage, Seq, Settings, Settle, Start, UnackedRange,
};

use crate::common::rng::{Rng, seeds};
use crate::common::{FakeLink, Node, body_of, durable, id_of, message, spec};

const S: QueueId = QueueId(3);

fn stream() -> Settings {
    Settings {
        stream: true,
        ..durable()
    }
}

fn node_with(settings: Settings) -> Node {
    let mut node = Node::default();
    node.create(S, settings);
    node
}

fn reader(node: &mut Node, link: &Arc<FakeLink>, start: Start, prefetch: u32) -> ConsumerSlot {
    let spec = ConsumerSpec {
        start: Some(start),
        prefetch,
        ..spec(link, 1)
    };
    let slot = node.machine.consume(S, spec, node.now);
    run(node);
    slot.expect("nothing in the way")
}

fn run(node: &mut Node) {
    let ((), effects) = node.call(|m, now, s, e| m.run(S, now, s, e));
    assert_eq!(effects.failure, None);
    assert_eq!(node.machine.check(), Ok(()));
}

/// Takes the delivered ids and the last delivery number.
fn take(link: &FakeLink) -> (Vec<u64>, u64) {
    let all = link.take();
    assert!(all.iter().all(|d| !d.redelivered));
    let last = all.last().map_or(0, |d| d.number);
    (all.iter().map(|d| id_of(&d.message)).collect(), last)
}

fn got(link: &FakeLink) -> Vec<u64> {
    take(link).0
}

fn settle(node: &mut Node, slot: ConsumerSlot, (first, count): (u64, u32), how: Settle) {
    let range = UnackedRange { slot, first, count };
    let ((), effects) = node.call(|m, now, s, e| m.settle(S, &[range], how, now, s, e));
    assert_eq!(effects.failure, None);
    assert_eq!(node.machine.check(), Ok(()));
}

fn ready(node: &Node) -> u64 {
    let depth = node.machine.queue(S).expect("there").depth();
    assert_eq!(depth.unacked, 0);
    depth.ready
}

/// Reads to the end with a small window; every message is acknowledged.
fn read_all(node: &mut Node, readers: &[(Arc<FakeLink>, ConsumerSlot)]) -> Vec<Vec<u64>> {
    let mut all = vec![Vec::new(); readers.len()];
    loop {
        let mut has_more = false;
        for ((link, slot), all) in readers.iter().zip(&mut all) {
            let (ids, last) = take(link);
            if !ids.is_empty() {
                has_more = true;
                let count = ids.len() as u32;
                settle(
                    node,
                    *slot,
                    (last + 1 - u64::from(count), count),
                    Settle::Ack,
                );
                all.extend(ids);
            }
        }
        if !has_more {
            return all;
        }
    }
}

#[test]
fn every_consumer_gets_every_message_and_none_is_removed() {
    let mut node = node_with(stream());
    let links = [(); 3].map(|()| FakeLink::new(1 << 20));
    let slots = [0, 1, 2].map(|at: usize| reader(&mut node, &links[at], Start::Next, 100));
    node.publish_ids(S, 1..5, true);
    for link in &links {
        assert_eq!(got(link), [1, 2, 3, 4]);
    }
    settle(&mut node, slots[0], (1, 4), Settle::Ack);
    // The broker disconnects a client that does this, but the stream tolerates it.
    settle(&mut node, slots[1], (1, 2), Settle::Requeue);
    settle(&mut node, slots[1], (3, 2), Settle::Drop);
    node.call(|m, now, s, e| m.release(S, slots[2], now, s, e));
    assert_eq!(ready(&node), 4);
    node.publish_ids(S, 5..6, true);
    assert_eq!(
        [got(&links[0]), got(&links[1]), got(&links[2])],
        [vec![5], vec![5], vec![]]
    );
    let (taken, _) = node.call(|m, now, s, e| m.get(S, None, now, s, e));
    assert!(taken.is_none());
}

#[test]
fn reader_starts_at_the_requested_offset() {
    let mut node = node_with(stream());
    for id in 1..2001 {
        node.now = 1000 * id;
        node.publish_ids(S, id..id + 1, true);
    }
    let cases: [(Start, Option<u64>); 11] = [
        (Start::First, Some(1)),
        (Start::Last, Some(2000)),
        (Start::Next, None),
        (Start::From(0), Some(1)),
        (Start::From(700), Some(700)),
        (Start::From(1 << 40), None),
        (Start::After(700), Some(701)),
        (Start::Since(0), Some(1)),
        (Start::Since(1_234_000), Some(1234)),
        (Start::Since(1_234_001), Some(1235)),
        (Start::Since(2_000_001), None),
    ];
    for (start, first) in cases {
        let link = FakeLink::new(1 << 20);
        let slot = reader(&mut node, &link, start, 2);
        assert_eq!(got(&link).first().copied(), first, "{start:?}");
        let (next, _) = node.call(|m, now, s, e| m.goes_on_with(S, slot, now, s, e));
        let expected: Seq = first.map_or(2001, |first| (first + 2).min(2001));
        assert_eq!(next, Some(expected), "{start:?}");
        node.call(|m, now, s, e| m.release(S, slot, now, s, e));
    }
    let link = FakeLink::new(1 << 20);
    for start in [Start::Next, Start::From(1 << 40), Start::Since(u64::MAX)] {
        reader(&mut node, &link, start, 2);
    }
    node.publish_ids(S, 2001..2002, true);
    assert_eq!(got(&link), [2001; 3]);
}

#[test]
fn reader_at_an_offset_from_the_clock_continues_in_a_recreated_group() {
    // A standalone node continues at this number after a crash in 2096.
    let mut last: Seq = 4_000_000_000_000 << 10;
    for generation in 1..3 {
        let mut node = node_with(stream());
        node.machine.number_from((generation << 40) + 1);
        let link = FakeLink::new(1 << 20);
        reader(&mut node, &link, Start::After(last), 2);
        node.publish_ids(S, 1..2, true);
        last = link.take().first().expect("a delivery").seq;
    }
}

#[test]
fn reader_of_a_restored_stream_continues_when_offsets_fall_back() {
    let number = |generation: u64, nth: u64| (1 << 52) + (generation << 40) + nth;
    for (last, expected) in [
        (number(3, 1), &[1, 2, 3, 4][..]),
        (number(1, 900), &[2, 3, 4]),
        (number(1, 2), &[3, 4]),
        (number(1, 3), &[4]),
    ] {
        let mut node = node_with(stream());
        // Two leaders of generation 1 take messages before the reader reattaches.
        for ids in [1..2, 2..4] {
            node.machine.number_from((1 << 40) + 1);
            node.publish_ids(S, ids, true);
        }
        let link = FakeLink::new(1 << 20);
        reader(&mut node, &link, Start::After(last), 10);
        node.publish_ids(S, 4..5, true);
        assert_eq!(got(&link), expected, "after {last}");
    }
}

/// Consumers that read old messages together share one scan and use bounded memory.
#[test]
fn old_messages_are_read_once_for_all() {
    const MESSAGES: u64 = 5000;
    let mut node = node_with(stream());
    node.publish_ids(S, 1..MESSAGES + 1, true);
    assert_eq!(node.gauge.bytes(), 0, "nobody reads");
    let readers = [(); 3].map(|()| FakeLink::new(1 << 30));
    let readers = readers.map(|link| {
        let slot = reader(&mut node, &link, Start::First, 10);
        (link, slot)
    });
    let all = read_all(&mut node, &readers);
    assert!(
        all.iter()
            .all(|ids| ids.iter().copied().eq(1..MESSAGES + 1))
    );
    let walked = node.store.walked.load(Ordering::Relaxed);
    assert!(walked < 2 * MESSAGES, "{walked}");
    assert_eq!(ready(&node), MESSAGES);
}

/// A slow reader's cached slices must not force single-message reads on the others.
#[test]
fn a_slow_reader_costs_a_fast_one_nothing() {
    const MESSAGES: u64 = 10_000;
    let mut node = node_with(stream());
    node.publish_ids(S, 1..MESSAGES + 1, true);
    let (slow, fast) = (FakeLink::new(1 << 20), FakeLink::new(1 << 30));
    reader(&mut node, &slow, Start::First, 1);
    let slot = reader(&mut node, &fast, Start::First, 1);
    let all = read_all(&mut node, &[(fast, slot)]);
    assert!(all[0].iter().copied().eq(1..MESSAGES + 1));
    let walked = node.store.walked.load(Ordering::Relaxed);
    assert!(walked < MESSAGES * 5 / 4, "{walked}");
}

/// Read-ahead for one reader would be evicted before its next message.
#[test]
fn scattered_readers_read_only_their_windows() {
    const READERS: u64 = 40;
    const APART: u64 = 300;
    let mut node = node_with(stream());
    node.publish_ids(S, 1..READERS * APART + 1, true);
    let readers = (0..READERS).map(|at| {
        let link = FakeLink::new(1 << 20);
        let slot = reader(&mut node, &link, Start::From(at * APART + 1), 1);
        (link, slot)
    });
    let readers: Vec<_> = readers.collect();
    let before = node.store.walked.load(Ordering::Relaxed);
    for round in 1..11 {
        for (at, (link, slot)) in (0..).zip(&readers) {
            let (ids, last) = take(link);
            assert_eq!(ids, [at * APART + round]);
            settle(&mut node, *slot, (last, 1), Settle::Ack);
        }
    }
    let walked = node.store.walked.load(Ordering::Relaxed) - before;
    assert!(walked < 10 * READERS * 10, "{walked}");
}

/// All agents of a service do this when they restart.
#[test]
fn starting_at_the_last_message_avoids_a_full_scan() {
    const MESSAGES: u64 = 50;
    let mut node = node_with(stream());
    node.publish_ids(S, 1..MESSAGES + 1, true);
    for _ in 0..MESSAGES {
        let link = FakeLink::new(1 << 20);
        let slot = reader(&mut node, &link, Start::Last, 1);
        assert_eq!(got(&link), [MESSAGES]);
        node.call(|m, now, s, e| m.release(S, slot, now, s, e));
    }
    let walked = node.store.walked.load(Ordering::Relaxed);
    assert!(walked < 3 * MESSAGES, "{walked}");
}

/// After a node restart, many clients ask for the last few minutes.
#[test]
fn starting_at_a_timestamp_avoids_a_full_scan() {
    const MESSAGES: u64 = 60;
    const READERS: u64 = 50;
    let mut node = node_with(stream());
    for id in 1..MESSAGES + 1 {
        node.now = 1000 * id;
        node.publish_ids(S, id..id + 1, true);
    }
    for at in 1..READERS + 1 {
        let link = FakeLink::new(1 << 20);
        let start = Start::Since(1000 * (MESSAGES - 1) + at);
        let slot = reader(&mut node, &link, start, 1);
        assert_eq!(got(&link), [MESSAGES]);
        node.call(|m, now, s, e| m.release(S, slot, now, s, e));
    }
    let walked = node.store.walked.load(Ordering::Relaxed);
    assert!(walked < 2 * MESSAGES + 6 * READERS, "{walked}");
}

#[test]
fn a_reader_that_is_stuck_keeps_little_in_memory() {
    let mut node = node_with(stream());
    let (slow, fast) = (FakeLink::new(1 << 20), FakeLink::new(1 << 30));
    let slot = reader(&mut node, &slow, Start::Next, 1);
    reader(&mut node, &fast, Start::Next, 100_000);
    node.publish_ids(S, 1..10_001, true);
    assert!(got(&fast).into_iter().eq(1..10_001));
    assert!(
        (1..1 << 20).contains(&node.gauge.bytes()),
        "{}",
        node.gauge.bytes()
    );
    node.store.tight.store(true, Ordering::SeqCst);
    node.publish_ids(S, 10_001..10_002, true);
    drop(fast.take());
    assert!(node.gauge.bytes() < 1 << 14, "{}", node.gauge.bytes());
    assert!(node.machine.unpin(&mut vec![S]) > 0);
    drop(slow.take());
    assert_eq!(node.gauge.bytes(), 0);
    settle(&mut node, slot, (1, 1), Settle::Ack);
    assert_eq!(got(&slow), [2]);
}

/// The stored size of `count` messages from `publish_ids`, whose bodies have 16 bytes.
fn stored_size_of(count: u64) -> u64 {
    let empty = leveret_queue::EntryBuilder::single(&crate::common::message(&[])).unwrap();
    count * (empty.stored_size() + 16)
}

#[test]
fn retention_removes_messages_even_if_unread() {
    let settings = Settings {
        max_length_bytes: Some(stored_size_of(10)),
        message_ttl_ms: Some(10_000),
        ..stream()
    };
    let mut node = node_with(settings);
    let (slow, fast) = (FakeLink::new(1 << 20), FakeLink::new(1 << 20));
    let slot = reader(&mut node, &slow, Start::Next, 1);
    reader(&mut node, &fast, Start::Next, 1000);
    node.publish_ids(S, 1..101, true);
    assert_eq!((ready(&node), got(&slow)), (10, vec![1]));
    assert!(got(&fast).into_iter().eq(1..101));
    // With the cache cleared, the oldest remaining message is 91.
    node.machine.unpin(&mut vec![S]);
    settle(&mut node, slot, (1, 1), Settle::Ack);
    assert_eq!(got(&slow), [91]);
    node.now += 5000;
    node.publish_ids(S, 101..103, true);
    node.now += 5000;
    let (_, effects) = node.call(|m, now, s, e| m.tick(now, 10, s, e));
    assert_eq!((effects.failure, ready(&node)), (None, 2));
    node.now += 5000;
    node.call(|m, now, s, e| m.tick(now, 10, s, e));
    assert_eq!(ready(&node), 0);
    node.machine.unpin(&mut vec![S]);
    settle(&mut node, slot, (2, 1), Settle::Ack);
    assert!(got(&slow).is_empty());
    node.publish_ids(S, 103..104, true);
    assert_eq!(got(&slow), [103]);
}

#[test]
fn per_message_expiration_is_ignored() {
    let mut node = node_with(stream());
    let body = body_of(1, 16);
    let new = NewMessage {
        body: &[&body],
        expiration_ms: Some(1),
        time_ms: node.now,
        ..message(&[])
    };
    node.publish(&[S], &new);
    node.now += 1000;
    run(&mut node);
    assert_eq!((ready(&node), node.machine.next_timer_ms()), (1, None));
}

/// Transient messages survive too. The number of a message that may have been delivered and lost is
/// not reused.
#[test]
fn stream_survives_a_restart() {
    let mut node = node_with(stream());
    node.publish_ids(S, 1..4, false);
    node.take_checkpoint();
    node.publish_ids(S, 4..7, false);
    node.crash(true, true);
    node.publish_ids(S, 7..8, true);
    node.crash(true, false);
    let link = FakeLink::new(1 << 20);
    // The reader had received one more message, which never reached the disk.
    reader(&mut node, &link, Start::From(9), 100);
    node.publish_ids(S, 8..9, true);
    assert_eq!(got(&link), [8]);
    reader(&mut node, &link, Start::First, 100);
    let all = link.take();
    let numbers: Vec<(u64, Seq)> = all.iter().map(|d| (id_of(&d.message), d.seq)).collect();
    assert_eq!(numbers[..7], [1, 2, 3, 4, 5, 6, 7].map(|id| (id, id)));
    assert!(matches!(numbers[7..], [(8, seq)] if seq > 9), "{numbers:?}");
}

/// The node crashes repeatedly after delivering messages that are not on disk yet.
#[test]
fn sequence_numbers_are_not_reused_after_repeated_crashes() {
    let mut node = node_with(stream());
    let mut last = 0;
    for _ in 0..3 {
        node.now += 10;
        node.crash(false, false);
        let link = FakeLink::new(1 << 20);
        reader(&mut node, &link, Start::Next, 100);
        node.publish_ids(S, 1..2, true);
        let seq = link.take().first().map_or(0, |delivery| delivery.seq);
        assert!(seq > last, "{seq} after {last}");
        last = seq;
        node.log.pop();
    }
}

#[test]
fn departed_reader_keeps_nothing_in_memory() {
    let mut node = node_with(stream());
    let link = FakeLink::new(1 << 20);
    let slot = reader(&mut node, &link, Start::Next, 1);
    node.publish_ids(S, 1..101, true);
    drop(link.take());
    assert!(node.gauge.bytes() > 0);
    node.call(|m, now, s, e| m.cancel(S, slot, now, s, e));
    assert_eq!(node.gauge.bytes(), 0);
    node.publish_ids(S, 101..102, true);
    assert!(got(&link).is_empty());
    // The next reader reuses the consumer slot.
    settle(&mut node, slot, (1, 1), Settle::Ack);
    reader(&mut node, &link, Start::Last, 1);
    assert_eq!(got(&link), [101]);
}

#[test]
fn reader_is_unaffected_by_relocation() {
    let mut node = node_with(stream());
    node.publish_ids(S, 1..1001, true);
    let link = FakeLink::new(1 << 20);
    let slot = reader(&mut node, &link, Start::First, 5);
    assert_eq!(got(&link), [1, 2, 3, 4, 5]);
    for segment in 0..node.store.current_segment() {
        node.relocate(segment, 50);
    }
    node.take_checkpoint();
    settle(&mut node, slot, (1, 5), Settle::Ack);
    let all = read_all(&mut node, &[(link, slot)]);
    assert!(all[0].iter().copied().eq(6..1001));
}

struct Reader {
    link: Arc<FakeLink>,
    slot: ConsumerSlot,
    /// The next expected message.
    next: u64,
    /// Numbers of its deliveries that it has not acknowledged.
    held: Vec<u64>,
}

impl Reader {
    /// Takes and checks the new deliveries.
    fn take(&mut self) -> Result<(), String> {
        for delivery in self.link.take() {
            let id = id_of(&delivery.message);
            if (id, delivery.seq) != (self.next, self.next) {
                return Err(format!("message {id} instead of {}", self.next));
            }
            self.next += 1;
            self.held.push(delivery.number);
        }
        Ok(())
    }

    fn acknowledge(&mut self, node: &mut Node, count: usize) {
        let count = count.min(self.held.len());
        for number in self.held.drain(..count) {
            settle(node, self.slot, (number, 1), Settle::Ack);
        }
    }

    /// Restores the connection's credit and resumes its consumers.
    fn drain(&self, node: &mut Node) {
        for waiter in self.link.drain() {
            node.call(|m, now, s, e| m.resume(waiter, now, s, e));
        }
    }
}

/// Each reader gets every message once and in order, despite reader churn, stalls, relocation and
/// memory pressure.
fn read_at_random(seed: u64) -> Result<(), String> {
    let mut random = Rng(seed);
    let mut node = node_with(stream());
    let mut readers: Vec<Reader> = Vec::new();
    let mut published = 0;
    for _ in 0..100 {
        let any = random.below(readers.len().max(1));
        match random.below(12) {
            0..=3 => {
                let count = random.below(40) as u64;
                node.publish_ids(S, published + 1..published + 1 + count, true);
                published += count;
            }
            4 => {
                let from = random.below(published as usize + 3) as u64;
                let link = FakeLink::new(5000 + random.below(50_000));
                let prefetch = 1 + random.below(50) as u32;
                readers.push(Reader {
                    slot: reader(&mut node, &link, Start::From(from), prefetch),
                    link,
                    next: from.clamp(1, published + 1),
                    held: Vec::new(),
                });
            }
            5..=7 => {
                if let Some(reader) = readers.get_mut(any) {
                    reader.acknowledge(&mut node, random.below(60));
                }
            }
            8 | 9 => {
                if let Some(reader) = readers.get(any) {
                    reader.drain(&mut node);
                }
            }
            10 => {
                let tight = random.once_in(2);
                node.store.tight.store(tight, Ordering::SeqCst);
                node.machine.unpin(&mut vec![S]);
            }
            _ if random.once_in(3) && any < readers.len() => {
                let gone = readers.swap_remove(any).slot;
                node.call(|m, now, s, e| m.release(S, gone, now, s, e));
            }
            _ => {
                let sealed = node.store.current_segment() as usize;
                if sealed > 0 {
                    node.relocate(random.below(sealed) as u32, 20);
                    node.take_checkpoint();
                }
            }
        }
        node.machine.check()?;
        readers.iter_mut().try_for_each(Reader::take)?;
    }
    for _ in 0..=published {
        for reader in &mut readers {
            reader.drain(&mut node);
            reader.take()?;
            reader.acknowledge(&mut node, usize::MAX);
            reader.take()?;
        }
        if readers.iter().all(|reader| reader.next > published) {
            return Ok(());
        }
    }
    Err(format!("not all of {published} messages came"))
}

#[test]
fn readers_miss_nothing_under_random_events() {
    seeds(40, read_at_random);
}

#[test]
fn retention_spares_messages_whose_consumers_wait_for_the_fsync() {
    for (max_length_bytes, message_ttl_ms, kept) in
        [(Some(stored_size_of(10)), None, 10), (None, Some(0), 0)]
    {
        let mut node = node_with(Settings {
            max_length_bytes,
            message_ttl_ms,
            ..stream()
        });
        let link = FakeLink::new(1 << 20);
        reader(&mut node, &link, Start::Next, 1000);
        node.durable_end = Some(Location::ZERO);
        node.publish_ids(S, 1..101, true);
        assert_eq!((ready(&node), got(&link)), (100, vec![]));
        // The messages leave the cache, and become durable.
        node.machine.unpin(&mut vec![S]);
        run(&mut node);
        assert!(got(&link).into_iter().eq(1..101));
        assert_eq!(ready(&node), kept);
    }
}
