use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location, NodeId, QueueId};

use super::log::{KeyLog, Seen};
use super::{Key, KeyCheck, Scope, SeenKeys};
use crate::checkpoint;
use crate::entry::EntryReader;
use crate::{
    BatchBuilder, Budgets, ConsumerSpec, Effects, EntryBuf, EntryBuilder, Machine, Message,
    NewMessage, NoStore, Overflow, PartOutcome, Replica, Seq, SessionId, Settings, Store,
    StoreError, Stored, Tenant,
};

const NOW_MS: u64 = 1_000_000;
const QUEUE: QueueId = QueueId(7);
const EXCHANGE: Scope = Scope(3);

fn durable() -> Settings {
    Settings {
        durable: true,
        ..Settings::default()
    }
}

fn check(scope: Scope, key: u64, capacity: u32, ttl_ms: Option<u64>) -> KeyCheck {
    KeyCheck {
        scope,
        key: Key([key, !key]),
        capacity,
        ttl_ms,
    }
}

/// A check of a `message-id` with a window of one second.
fn id(key: u64) -> KeyCheck {
    check(Scope::MESSAGE_ID, key, 1000, Some(1000))
}

fn queued(key: u64) -> KeyCheck {
    check(Scope::QUEUED, key, 1000, None)
}

fn add(entry: &mut EntryBuilder, checks: &[KeyCheck], persistent: bool) {
    let message = NewMessage {
        exchange: b"",
        routing_key: b"",
        properties: &[0, 0],
        body: &[b"m"],
        persistent,
        expiration_ms: None,
        priority: 0,
        time_ms: NOW_MS,
    };
    entry.enqueue(&[QUEUE], &message, persistent);
    for check in checks {
        entry.check_key(QUEUE, check, persistent);
    }
}

/// An entry with one persistent message for each check.
fn entry_of(checks: &[KeyCheck]) -> EntryBuilder {
    let mut entry = EntryBuilder::default();
    for check in checks {
        add(&mut entry, &[*check], true);
    }
    entry
}

fn encoded(keys: &SeenKeys) -> Vec<u8> {
    let mut out = Vec::new();
    keys.encode(&mut out);
    out
}

/// A standalone node's group with one queue, and its journal.
struct Standalone {
    machine: Machine,
    effects: Effects,
    journal: Vec<Arc<EntryBuf>>,
    now_ms: u64,
}

impl Standalone {
    fn new(settings: Settings) -> Standalone {
        let mut machine = Machine::new(GroupId(1));
        machine.create(QUEUE, settings, NOW_MS);
        Standalone {
            machine,
            effects: Effects::default(),
            journal: Vec::new(),
            now_ms: NOW_MS,
        }
    }

    fn ready(&self) -> u64 {
        self.machine.queue(QUEUE).unwrap().depth().ready
    }

    fn log_effects(&mut self) {
        let entries = self.effects.take_journal().map(|entry| entry.finish(None));
        self.journal.extend(entries);
    }

    /// Returns how many messages were enqueued, and the refused ops.
    fn submit_to(&mut self, mut entry: EntryBuilder, store: &dyn Store) -> (u64, Vec<u32>) {
        let published = |machine: &Machine| machine.queue(QUEUE).unwrap().view().counters.published;
        let (before, now_ms) = (published(&self.machine), self.now_ms);
        let outcome = (self.machine).admit(&mut entry, now_ms, store, &mut self.effects);
        let is_durable = entry.is_durable();
        let entry = entry.finish(None);
        assert_eq!(EntryReader::new(&entry).unwrap().refused(), outcome.refused);
        let mut location = Location::NONE;
        if is_durable {
            self.journal.push(Arc::clone(&entry));
            location = Location(self.journal.len() as u64 * 64);
        }
        let applied = (self.machine).apply(&entry, location, now_ms, store, &mut self.effects);
        applied.unwrap();
        self.log_effects();
        (published(&self.machine) - before, outcome.refused)
    }

    fn publish(&mut self, checks: &[KeyCheck]) -> (u64, Vec<u32>) {
        self.submit_to(entry_of(checks), &NoStore)
    }

    fn get(&mut self) {
        let got = (self.machine).get(QUEUE, None, self.now_ms, &NoStore, &mut self.effects);
        assert!(got.is_some());
        self.log_effects();
    }

    fn sweep(&mut self, is_deleted: &dyn Fn(u64) -> bool) {
        while (self.machine).sweep_keys(is_deleted, self.now_ms, &mut self.effects) {}
        self.log_effects();
    }

    fn checkpoint(&self) -> Vec<u8> {
        let mut bytes = checkpoint::encode(&self.machine.snapshot());
        checkpoint::append_keys(&self.machine.seen_keys(), &mut bytes);
        bytes
    }

    /// Recovers from a checkpoint and the whole journal, which may overlap it.
    fn restarted(&self, checkpoint: &[u8]) -> Standalone {
        let mut node = Standalone::new(durable());
        let (queues, sections) = checkpoint::decode_whole(checkpoint, &mut |_| None).unwrap();
        for (id, state) in queues {
            node.machine.restore(id, state);
        }
        node.machine.restore_keys(sections.keys);
        for (at, entry) in (1..).zip(&self.journal) {
            node.machine.replay(entry, Location(at * 64)).unwrap();
        }
        (node.machine).finish_replay(false, self.now_ms, &NoStore, &mut node.effects);
        node
    }
}

#[test]
fn message_id_is_enqueued_once_within_its_window_and_is_confirmed() {
    let mut node = Standalone::new(durable());
    assert_eq!(node.publish(&[id(1), id(2), id(1)]), (2, vec![]));
    node.get();
    node.now_ms += 999;
    assert_eq!(node.publish(&[id(1), id(3)]), (1, vec![]));
    node.now_ms += 1;
    assert_eq!(node.publish(&[id(1), id(3)]), (1, vec![]));
    // The sweep removes the first key 1, and leaves the second.
    node.sweep(&|_| false);
    assert_eq!(node.publish(&[id(1)]), (0, vec![]));
    let stats = node.machine.key_stats();
    assert_eq!((stats[0].keys, stats[0].duplicates), (2, 4));
}

#[test]
fn queued_key_refuses_duplicates_until_its_message_leaves() {
    let mut node = Standalone::new(durable());
    let both = [queued(1), queued(2)];
    assert_eq!(node.publish(&both), (2, vec![]));
    assert_eq!(node.publish(&both), (0, vec![0, 1]));
    node.get();
    assert_eq!(node.publish(&both), (1, vec![1]));
    (node.machine).purge(QUEUE, NOW_MS, &NoStore, &mut node.effects);
    assert_eq!(node.publish(&both), (2, vec![]));
}

#[test]
fn dropped_and_dead_lettered_messages_release_their_keys() {
    for dead_letter in [false, true] {
        let mut node = Standalone::new(Settings {
            max_length: Some(1),
            dead_letter,
            ..durable()
        });
        for key in [1, 2, 1, 2] {
            assert_eq!(node.publish(&[queued(key)]), (1, vec![]));
        }
    }
}

/// Otherwise the resend of a refused message would be confirmed and lost.
#[test]
fn refused_message_leaves_no_key_and_a_duplicate_needs_no_space() {
    let mut node = Standalone::new(Settings {
        max_length: Some(2),
        overflow: Overflow::RejectPublish,
        ..durable()
    });
    let checks = [id(1), id(1), id(2), id(3), id(3), id(2)];
    assert_eq!(node.publish(&checks), (2, vec![3, 4]));
    node.get();
    assert_eq!(node.publish(&[id(3)]), (1, vec![]));
}

#[test]
fn resend_is_confirmed_although_its_queued_key_would_refuse_it() {
    let mut node = Standalone::new(durable());
    let mut entry = EntryBuilder::default();
    for message_id in [1, 1, 2] {
        add(&mut entry, &[queued(9), id(message_id)], true);
    }
    assert_eq!(node.submit_to(entry, &NoStore), (1, vec![2]));
    assert_eq!(node.publish(&[id(2)]), (1, vec![]));
}

#[test]
fn full_set_evicts_its_oldest_key_and_a_deleted_exchange_loses_all() {
    let mut node = Standalone::new(durable());
    let cached = |key| check(EXCHANGE, key, 2, None);
    assert_eq!(node.publish(&[1, 2, 3, 2, 1].map(cached)).0, 4);
    let stats = node.machine.key_stats();
    assert_eq!((stats[0].keys, stats[0].evicted), (2, 2));
    node.publish(&[id(1)]);
    node.sweep(&|_| true);
    assert_eq!(node.machine.seen_keys().count(), 1);
    assert_eq!(node.publish(&[cached(1), id(1)]).0, 1);
}

#[test]
fn sets_stop_growing_when_keys_use_all_their_memory() {
    struct OneTenant(Arc<Tenant>);
    impl Budgets for OneTenant {
        fn tenant(&self, _: QueueId) -> Option<Arc<Tenant>> {
            Some(self.0.clone())
        }

        fn deduplication_limit(&self) -> u64 {
            1 << 30
        }
    }
    struct Full(Option<Arc<crate::UnderWay>>);
    impl Store for Full {
        fn read(
            &self,
            _: QueueId,
            _: Seq,
            _: u32,
            _: Location,
            _: usize,
            _: &mut Vec<Stored>,
        ) -> Result<(), StoreError> {
            Err(StoreError::deferred())
        }

        fn page_out(&self, _: QueueId, _: Seq, _: &Message) -> Result<Location, StoreError> {
            Err(StoreError::deferred())
        }

        fn memory_tight(&self) -> bool {
            false
        }

        fn under_way(&self) -> Option<&Arc<crate::UnderWay>> {
            self.0.as_ref()
        }

        fn keys_are_full(&self) -> bool {
            true
        }
    }
    let mut node = Standalone::new(durable());
    let cached = |key| check(EXCHANGE, key, u32::MAX, None);
    node.publish(&Vec::from_iter((0..1100).map(cached)));
    node.submit_to(
        entry_of(&Vec::from_iter((1100..1200).map(cached))),
        &Full(None),
    );
    let keys = node.machine.seen_keys();
    assert_eq!(keys.count(), 1100);
    let replayed = node.restarted(&checkpoint::encode(&[])).machine.seen_keys();
    assert_eq!(encoded(&replayed), encoded(&keys));

    // A tenant's set grows until it has used its share, which is 16 KiB here.
    let budgets = OneTenant(Arc::new(Tenant::new(&Arc::new(32_767.into()))));
    let store = Full(Some(
        crate::UnderWay::default().with_budgets(Arc::new(budgets)),
    ));
    let mut node = Standalone::new(durable());
    for keys in [0..1000, 1000..2000] {
        node.submit_to(entry_of(&Vec::from_iter(keys.map(cached))), &store);
        assert_eq!(node.machine.seen_keys().count(), 1000);
    }
}

#[test]
fn restart_keeps_the_keys_of_journaled_messages_only() {
    let mut node = Standalone::new(durable());
    node.publish(&[id(1), queued(1), queued(2)]);
    let mut transient = EntryBuilder::default();
    add(&mut transient, &[id(2), queued(3)], false);
    add(&mut transient, &[id(3)], true);
    node.submit_to(transient, &NoStore);
    let early = node.checkpoint();
    node.get();
    node.get();
    node.publish(&[id(4)]);
    for checkpoint in [checkpoint::encode(&[]), early, node.checkpoint()] {
        let mut node = node.restarted(&checkpoint);
        assert_eq!(node.ready(), 3);
        let kept = [id(1), id(3), id(4), queued(2)];
        assert_eq!(node.publish(&kept), (0, vec![3]));
        assert_eq!(node.publish(&[id(2), queued(1), queued(3)]), (3, vec![]));
    }
}

#[test]
fn keys_are_found_while_they_are_indexed_in_slices() {
    const KEYS: u64 = 34_000;
    let mut node = Standalone::new(durable());
    let cached = |key| check(EXCHANGE, key, u32::MAX, None);
    let seen = |key| Seen::new(key, cached(key).key, u64::MAX, false);
    let mut keys = SeenKeys::default();
    keys.set(QUEUE, EXCHANGE, (1..=KEYS).map(seen).collect());
    node.machine.restore_keys(keys);
    node.machine.number_from(KEYS + 1);
    (node.machine).finish_replay(true, NOW_MS, &NoStore, &mut node.effects);
    assert_eq!(node.publish(&[1, KEYS, KEYS + 1].map(cached)).0, 1);
    // The entry has left more than one slice to the sweep.
    assert!((node.machine).sweep_keys(&|_| false, NOW_MS, &mut node.effects));
    node.sweep(&|_| false);
    let known = Vec::from_iter((1..=KEYS + 1).step_by(100).map(cached));
    assert_eq!(node.publish(&known).0, 0);
}

#[test]
fn purge_keeps_the_key_of_an_unacknowledged_message() {
    let mut node = Standalone::new(durable());
    let both = [queued(1), queued(2)];
    node.publish(&both);
    let spec = ConsumerSpec {
        passive: true,
        ..ConsumerSpec::new(Arc::new(()), 0)
    };
    let holder = node.machine.consume(QUEUE, spec, NOW_MS);
    (node.machine).get(QUEUE, holder, NOW_MS, &NoStore, &mut node.effects);
    (node.machine).purge(QUEUE, NOW_MS, &NoStore, &mut node.effects);
    assert_eq!(node.publish(&both), (1, vec![0]));
}

#[test]
fn checkpoint_without_keys_has_no_section_and_a_truncated_section_is_an_error() {
    let mut node = Standalone::new(durable());
    let plain = |node: &Standalone| checkpoint::encode(&node.machine.snapshot());
    assert_eq!(node.checkpoint(), plain(&node));
    node.publish(&[id(1), queued(1)]);
    let bytes = node.checkpoint();
    assert_eq!(bytes.len() - plain(&node).len(), 12 + 2 * (20 + 32));
    for end in plain(&node).len() + 1..bytes.len() {
        assert!(checkpoint::decode(&bytes[..end]).is_err(), "{end}");
    }
}

#[test]
fn restore_records_keys_and_drops_nothing() {
    let mut node = Standalone::new(durable().held());
    let mut entry = EntryBuilder::default();
    let source = entry_of(&[id(1)]).finish(None);
    let reader = EntryReader::new(&source).unwrap();
    let message = reader.message(&reader.ops().next().unwrap().unwrap());
    for position in [1, 2] {
        assert!(message.with_new(|new| entry.restore(&[(QUEUE, position)], new, false)));
        entry.check_key(QUEUE, &id(1), true);
    }
    assert_eq!(node.submit_to(entry, &NoStore), (2, vec![]));
    node.machine.update(QUEUE, durable(), NOW_MS);
    assert_eq!(node.publish(&[id(1)]), (0, vec![]));
}

/// A replicated group's leader.
struct Leader {
    machine: Machine,
    effects: Effects,
}

impl Leader {
    fn new(replica: &Replica) -> Leader {
        let queues = [(QUEUE, durable())];
        let mut machine = Machine::lead(GroupId(256), replica, queues, Location::ZERO, NOW_MS);
        let mut effects = Effects::default();
        machine.go(NOW_MS, &NoStore, &mut effects);
        Leader { machine, effects }
    }

    /// The proposal for a batch of the session of `node`, sent in its encoded form.
    fn propose(&mut self, node: NodeId, number: u64, checks: &[KeyCheck]) -> Bytes {
        let sent = entry_of(checks).finish(None).to_vec();
        let mut entry = EntryBuilder::reopen(sent).unwrap();
        (self.machine).admit(&mut entry, NOW_MS, &NoStore, &mut self.effects);
        let mut batch = BatchBuilder::default();
        self.effects.take_journal().for_each(|own| batch.own(own));
        let session = SessionId { node, boot: 1 };
        batch.entry(session, number, &entry.finish(None));
        batch.finish(None)
    }

    /// Applies a proposal, and returns the outcome of its session's part.
    fn commit(&mut self, replica: &mut Replica, proposal: &Bytes) -> PartOutcome {
        let at = Location(64);
        let applied = replica.apply(proposal, at, Location::ZERO).unwrap();
        let done = (self.machine).apply_batch(&applied, at, NOW_MS, &NoStore, &mut self.effects);
        done.unwrap();
        applied.parts.last().unwrap().1
    }
}

fn replica() -> Replica {
    let mut replica = Replica::new();
    replica.create(QUEUE, 0);
    replica
}

#[test]
fn replica_has_the_leaders_keys_and_passes_them_on_in_a_snapshot() {
    let mut replica = replica();
    let mut leader = Leader::new(&replica);
    let cached = |key| check(EXCHANGE, key, 2, None);
    let short = check(Scope::MESSAGE_ID, 9, 1000, Some(1));
    let first = leader.propose(
        NodeId(1),
        1,
        &[queued(1), queued(2), short, id(1), cached(1)],
    );
    // The original is in flight while another node resends it.
    let second = leader.propose(NodeId(2), 1, &[id(1), cached(2), cached(3)]);
    for proposal in [first, second] {
        assert_eq!(leader.commit(&mut replica, &proposal), PartOutcome::Applied);
    }
    let got = (leader.machine).get(QUEUE, None, NOW_MS, &NoStore, &mut leader.effects);
    assert_eq!(got.unwrap().seq, 1);
    (leader.machine).sweep_keys(&|_| false, NOW_MS + 1, &mut leader.effects);
    let third = leader.propose(NodeId(1), 2, &[id(1)]);
    assert_eq!(leader.commit(&mut replica, &third), PartOutcome::Applied);
    let keys = leader.machine.seen_keys();
    assert_eq!(keys.count(), 4);
    assert_eq!(encoded(replica.seen_keys()), encoded(&keys));

    let mut copy = Replica::decode(&replica.encode()).unwrap();
    assert_eq!(copy.digest(), replica.digest());
    let mut next = Leader::new(&copy);
    let resent = next.propose(
        NodeId(3),
        1,
        &[id(1), queued(2), cached(3), queued(1), cached(1)],
    );
    next.commit(&mut copy, &resent);
    let messages = |replica: &Replica| replica.queue(QUEUE).unwrap().messages();
    assert_eq!(messages(&copy), messages(&replica) + 2);
    copy.remove(QUEUE);
    assert_eq!(copy.seen_keys().count(), 0);
}

/// Otherwise the duplicate would be confirmed, and the message would be in no log.
#[test]
fn duplicate_does_not_commit_if_raft_dropped_its_original() {
    let mut replica = replica();
    let mut leader = Leader::new(&replica);
    let _dropped = leader.propose(NodeId(1), 1, &[id(1)]);
    let duplicate = leader.propose(NodeId(2), 1, &[id(1)]);
    let outcome = leader.commit(&mut replica, &duplicate);
    assert_eq!(outcome, PartOutcome::Gap { last: 0 });

    let mut leader = Leader::new(&replica);
    let resent = leader.propose(NodeId(2), 1, &[id(1)]);
    assert_eq!(leader.commit(&mut replica, &resent), PartOutcome::Applied);
    assert_eq!(replica.queue(QUEUE).unwrap().messages(), 1);
}

#[test]
fn key_records_have_fixed_bytes_and_are_checked() {
    let mut node = Standalone::new(durable());
    node.publish(&[check(EXCHANGE, 5, 9, Some(24))]);
    let bytes = node.journal[0].to_vec();
    let words = [(2 << 16) | (9 << 32), 3, 1, NOW_MS + 24, 5, !5_u64];
    let at = bytes.len() - 48;
    assert_eq!(bytes[12..16], [1, 0, 0, 0]);
    assert_eq!(bytes[at..], words.map(u64::to_le_bytes).concat());
    // A session may send only checks.
    assert!(EntryBuilder::reopen(bytes.clone()).is_err());
    // An unknown slot, kind and flag, and a wrong count.
    for (at, byte) in [(at, 1), (at + 2, 5), (at + 3, 2), (12, 2)] {
        let mut wrong = bytes.clone();
        wrong[at] = byte;
        assert!(EntryReader::new(&EntryBuf::owned(wrong, None)).is_err());
    }
}

#[test]
fn log_equals_a_sorted_map_and_its_clone_does_not_change() {
    let mut random = 1_u64;
    let mut below = |end: u64| {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (random >> 33) % end
    };
    let (mut log, mut model, mut seq) = (KeyLog::default(), BTreeMap::new(), 0);
    for _ in 0..60 {
        let (clone, cloned) = (log.clone(), model.clone());
        for _ in 0..below(400) {
            seq += 1 + below(2);
            let seen = Seen::new(seq, Key([seq, 0]), seq, false);
            assert!(log.push(seen) && !log.push(seen));
            model.insert(seq, seen);
        }
        let first = below(seq + 1);
        let (seqs, mut removed) = (first..first + below(700), Vec::new());
        log.remove(seqs.clone(), |seen| removed.push(*seen));
        assert!(removed.iter().eq(model.range(seqs.clone()).map(|(_, s)| s)));
        model.retain(|seq, _| !seqs.contains(seq));
        log.evict(1000, |seen| assert_eq!(model.pop_first().unwrap().1, *seen));
        let probe = below(seq + 2);
        assert_eq!(
            (log.len(), log.get(probe)),
            (model.len(), model.get(&probe))
        );
        assert!(log.iter().eq(model.values()) && clone.iter().eq(cloned.values()));
    }
}
