//! One queue with its clients, on a standalone node or in a group that commits at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_bytes::{GroupId, Location, QueueId};
use leveret_queue::dedup::{Key, KeyCheck, Scope};
use leveret_queue::dispatch::Rules;
use leveret_queue::{
    BatchBuilder, BoundLog, ConsumerSlot, ConsumerSpec, Effects, EntryBuf, EntryBuilder, Machine,
    NewMessage, QueueState, Replica, Seq, Settings, Settle, UnackedRange, WholeQueue, checkpoint,
};

use super::groups::Member;
use crate::common::{FakeLink, FakeStore, message, spec};

pub const Q: QueueId = QueueId(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Restart,
    NewLeader,
    Move,
    Failure,
}

pub struct Client {
    link: Arc<FakeLink>,
    spec: ConsumerSpec,
    slot: ConsumerSlot,
    /// The sequence and delivery numbers of its unacked messages.
    pub held: Vec<(Seq, u64)>,
}

pub struct Broker {
    pub machine: Machine,
    pub effects: Effects,
    pub store: FakeStore,
    /// `None` on a standalone node.
    pub replica: Option<Replica>,
    pub settings: Settings,
    pub now_ms: u64,
    pub clients: BTreeMap<u64, Client>,
    /// The members of a stream's consumer groups, oldest first.
    pub members: Vec<(Arc<Member>, ConsumerSlot)>,
    /// All that clients and dead-letter targets have observed.
    pub observed: Vec<String>,
    pub delivered: BTreeSet<Seq>,
    /// The first deliveries that had the redelivered flag.
    pub flagged_unseen: usize,
    pub commits: usize,
    /// New entries lack the flag `COUNTS_OVERHEAD`, like those below data version 9.
    pub omits_overhead: bool,
    /// A standalone node's checkpoint, the records after it, and how many of those survive.
    checkpoint: Vec<u8>,
    pub journal: Vec<(Arc<EntryBuf>, Location)>,
    pub synced: usize,
}

impl Broker {
    /// A broker that allows a handover of this kind.
    pub fn new(kind: Kind, settings: Settings, rules: Rules) -> Broker {
        let mut broker = Broker {
            machine: Machine::new(GroupId(0)),
            effects: Effects::default(),
            store: FakeStore::default(),
            replica: None,
            settings,
            // A retry time is then a whole second, which the log does not round.
            now_ms: 100_999,
            clients: BTreeMap::new(),
            members: Vec::new(),
            observed: Vec::new(),
            delivered: BTreeSet::new(),
            flagged_unseen: 0,
            commits: 0,
            omits_overhead: false,
            checkpoint: checkpoint::encode(&[]),
            journal: Vec::new(),
            synced: 0,
        };
        *broker.store.rules.lock().unwrap() = rules;
        match kind {
            Kind::Restart => broker.machine.create(Q, settings, broker.now_ms),
            _ => broker.lead(&Replica::new()),
        }
        broker
    }

    /// Commits the machine's own ops and `published`. Returns whether there were any.
    fn commit(&mut self, published: Option<EntryBuilder>) -> bool {
        let Broker {
            machine,
            store,
            effects,
            now_ms,
            ..
        } = self;
        let Some(replica) = &mut self.replica else {
            let bounds = std::mem::take(&mut BoundLog::of(effects).entries);
            let own = effects.take_journal().chain(bounds);
            self.journal
                .extend(own.map(|entry| (entry.finish(None), Location::ZERO)));
            if let Some(entry) = published.map(|entry| entry.finish(None)) {
                let location = store.append(&entry).0;
                machine
                    .apply(&entry, location, *now_ms, store, effects)
                    .unwrap();
                self.journal.push((entry, location));
                // The test's store cannot forget a message, so a power cut spares the publishes.
                self.synced = self.journal.len();
            }
            return false;
        };
        let mut batch = BatchBuilder::default();
        for (id, levels) in effects.created.drain(..) {
            batch.create(id, levels);
        }
        effects
            .take_journal()
            .chain(published)
            .for_each(|entry| batch.own(entry));
        if batch.is_empty() {
            return false;
        }
        machine.log_counters(*now_ms, store, effects);
        effects.take_journal().for_each(|entry| batch.own(entry));
        let payload = batch.finish(None);
        let location = store.append(&payload).0;
        let applied = replica.apply(&payload, location, Location::ZERO).unwrap();
        machine
            .apply_batch(&applied, location, *now_ms, store, effects)
            .unwrap();
        self.commits += 1;
        true
    }

    fn observe(&mut self, client: Option<u64>, seq: Seq, is_flagged: bool, count: Option<u32>) {
        let is_first = self.delivered.insert(seq);
        assert!(
            is_first || is_flagged,
            "message {seq} comes again without the flag"
        );
        self.flagged_unseen += usize::from(is_first && is_flagged);
        self.observed
            .push(format!("{client:?} gets {seq}: {is_flagged}, {count:?}"));
    }

    fn receive(&mut self) {
        let all = Vec::from_iter(self.clients.values().flat_map(|client| client.link.take()));
        for got in all {
            self.clients
                .get_mut(&got.handle)
                .unwrap()
                .held
                .push((got.seq, got.number));
            self.observe(
                Some(got.handle),
                got.seq,
                got.redelivered,
                got.delivery_count,
            );
        }
    }

    /// Lets `ms` pass, and does all that is due.
    pub fn run(&mut self, ms: u64) {
        self.now_ms += ms;
        loop {
            self.machine
                .run(Q, self.now_ms, &self.store, &mut self.effects);
            for letter in std::mem::take(&mut self.effects.dead) {
                let (seq, reason) = (letter.seq, letter.reason);
                self.observed
                    .push(format!("letter {seq}: {reason:?}, {}", letter.again));
                self.machine.dead_lettered(
                    Q,
                    seq,
                    reason,
                    self.now_ms,
                    &self.store,
                    &mut self.effects,
                );
            }
            if !self.commit(None) {
                break;
            }
        }
        self.receive();
        assert_eq!(
            (self.machine.check(), &self.effects.failure),
            (Ok(()), &None)
        );
    }

    /// Publishes and commits one entry, and nothing that follows from it. `id` deduplicates.
    pub fn publish(&mut self, key: u8, priority: u8, id: Option<u64>) {
        let mut entry = EntryBuilder::default();
        let new = NewMessage {
            routing_key: &[key],
            priority,
            time_ms: self.now_ms,
            ..message(&[b"body"])
        };
        entry.enqueue(&[Q], &new, true);
        if let Some(id) = id {
            let check = KeyCheck {
                scope: Scope::MESSAGE_ID,
                key: Key([id, id]),
                capacity: 100,
                ttl_ms: None,
            };
            entry.check_key(Q, &check, true);
        }
        self.submit(entry);
    }

    /// Admits and commits an entry. Returns whether no message was refused.
    pub fn submit(&mut self, mut entry: EntryBuilder) -> bool {
        let outcome = self
            .machine
            .admit(&mut entry, self.now_ms, &self.store, &mut self.effects);
        if self.omits_overhead {
            entry.take_counts_overhead();
        }
        self.commit(Some(entry));
        self.receive();
        outcome.refused.is_empty()
    }

    pub fn get(&mut self) -> Option<Seq> {
        let got = self
            .machine
            .get(Q, None, self.now_ms, &self.store, &mut self.effects)?;
        self.observe(None, got.seq, got.redelivered, got.delivery_count);
        Some(got.seq)
    }

    pub fn consume(&mut self, handle: u64, prefetch: u32) {
        self.disconnect(handle);
        let link = FakeLink::new(1 << 40);
        let spec = ConsumerSpec {
            prefetch,
            ..spec(&link, handle)
        };
        let slot = self.machine.consume(Q, spec.clone(), self.now_ms).unwrap();
        self.clients.insert(
            handle,
            Client {
                link,
                spec,
                slot,
                held: Vec::new(),
            },
        );
    }

    pub fn disconnect(&mut self, handle: u64) {
        if let Some(client) = self.clients.remove(&handle) {
            self.machine
                .release(Q, client.slot, self.now_ms, &self.store, &mut self.effects);
            self.run(0);
        }
    }

    /// Settles one of a client's messages, if it has any.
    pub fn settle(&mut self, handle: u64, which: usize, how: Settle) {
        if let Some(client) = self
            .clients
            .get_mut(&handle)
            .filter(|client| !client.held.is_empty())
        {
            let (_, first) = client.held.remove(which % client.held.len());
            let range = UnackedRange {
                slot: client.slot,
                first,
                count: 1,
            };
            self.machine.settle(
                Q,
                &[range],
                how,
                self.now_ms,
                &self.store,
                &mut self.effects,
            );
        }
    }

    fn names(&self) -> impl Fn(QueueId, ConsumerSlot) -> Option<u64> + use<> {
        let handles = BTreeMap::from_iter(
            self.clients
                .iter()
                .map(|(handle, client)| (client.slot.key(), *handle)),
        );
        move |_, slot| handles.get(&slot.key()).copied()
    }

    /// Pauses or resumes the deliveries.
    pub fn pause(&mut self, is_paused: bool) {
        self.machine
            .update(Q, self.settings.with_pause(is_paused), self.now_ms);
    }

    pub fn hand_over(&mut self, kind: Kind) {
        if kind == Kind::Restart {
            return self.restart();
        }
        if kind != Kind::Failure {
            let names = self.names();
            for id in self.machine.stop_serving(self.now_ms, &mut self.effects) {
                self.machine
                    .hand_over(id, &names, self.now_ms, &self.store, &mut self.effects);
            }
            self.commit(None);
        }
        let replica = self.replica.take().unwrap();
        self.lead(&if kind == Kind::Move {
            moved(&replica)
        } else {
            replica
        });
    }

    fn lead(&mut self, stored: &Replica) {
        let (replica, now_ms) = (Replica::decode(&stored.encode()).unwrap(), self.now_ms);
        assert_eq!(replica.digest(), stored.digest());
        self.machine = Machine::lead(
            GroupId(0),
            &replica,
            [(Q, self.settings)],
            self.store.end(),
            now_ms,
        );
        (self.replica, self.effects) = (Some(replica), Effects::default());
        self.machine.take_over(&mut self.effects);
        self.commit(None);
        for (member, slot) in self.members.iter_mut().rev() {
            *slot = member.attach(&mut self.machine, now_ms);
        }
        for client in self.clients.values_mut() {
            let slot = match client.link.standing() {
                Some(before) => self
                    .machine
                    .consume_again(Q, client.spec.clone(), before, now_ms),
                None => self.machine.consume(Q, client.spec.clone(), now_ms),
            };
            client.slot = slot.unwrap();
            let held = Vec::from_iter(client.held.iter().map(|(seq, _)| *seq));
            let numbers = self.machine.claim(
                Q,
                client.slot,
                &held,
                now_ms,
                &self.store,
                &mut self.effects,
            );
            client.held = held
                .into_iter()
                .zip(numbers.into_iter().map(Option::unwrap))
                .collect();
        }
        let names = self.names();
        self.machine.resume_rounds(&names);
        self.machine.go(now_ms, &self.store, &mut self.effects);
    }

    /// Makes a standalone node's journal durable.
    pub fn sync(&mut self) {
        self.commit(None);
        self.synced = self.journal.len();
        let bounds = BoundLog::of(&mut self.effects);
        bounds.durable = bounds.latest;
    }

    fn restart(&mut self) {
        self.write_checkpoint();
        self.recover(true);
    }

    pub fn write_checkpoint(&mut self) {
        self.sync();
        let mut bytes = checkpoint::encode(&self.machine.snapshot());
        checkpoint::append_keys(&self.machine.seen_keys(), &mut bytes);
        self.machine.notes().append_section(&mut bytes);
        (self.checkpoint, self.journal, self.synced) = (bytes, Vec::new(), 0);
    }

    /// Starts a standalone node from its checkpoint and its journal.
    pub fn recover(&mut self, is_clean: bool) {
        let (states, mut sections) =
            checkpoint::decode_whole(&self.checkpoint, &mut |_| None).unwrap();
        (self.machine, self.effects) = (Machine::new(GroupId(0)), Effects::default());
        self.clients.clear();
        self.machine.create(Q, self.settings, self.now_ms);
        self.machine.restore_notes(&mut sections);
        self.machine.restore_keys(sections.keys);
        for (id, state) in states {
            self.machine.restore(id, state);
        }
        for (entry, location) in &self.journal {
            self.machine.replay(entry, *location).unwrap();
        }
        self.synced = self.journal.len();
        self.machine
            .finish_replay(is_clean, self.now_ms, &self.store, &mut self.effects);
    }
}

/// Another group's replica that has got the queue's messages, and then its pieces twice.
fn moved(source: &Replica) -> Replica {
    let mut target = Replica::new();
    if let Some(whole) = WholeQueue::of_replica(source, Q) {
        let QueueState { levels, bytes, .. } = whole.stored().clone();
        target.adopt(
            Q,
            whole.max_priority(),
            QueueState {
                levels,
                bytes,
                ..QueueState::fresh()
            },
        );
        for piece in [whole.pieces(), whole.pieces()].concat() {
            let (mut entry, mut batch) = (EntryBuilder::default(), BatchBuilder::default());
            entry.install_piece(Q, &piece).unwrap();
            batch.own(entry);
            target
                .apply(&batch.finish(None), Location::ZERO, Location::ZERO)
                .unwrap();
        }
    }
    assert_eq!(target.digest(), source.digest());
    target
}
