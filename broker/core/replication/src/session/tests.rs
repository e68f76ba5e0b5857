//! Tests of a session against a scripted leader.

use std::sync::{OnceLock, Weak};

use leveret_queue::entry::EntryReader;
use leveret_queue::{
    EntryBuf, Message, NewMessage, Predecessor, Settle, Start, UnackedRange, Waiter,
};

use super::credit::CREDIT_MIN_BYTES;
use super::lease::LeasePeriod;
use super::*;
use crate::protocol::{FromLeader, InitialCredit, Item};

const LEADER: Leader = Leader {
    node: NodeId(1),
    term: LastingTerm(3),
    era: 1,
};
const QUEUE: QueueId = QueueId(7);

/// A connection that always has credit, and discards its deliveries.
#[derive(Default)]
struct Unlimited {
    /// How often its deliveries were marked as redelivered.
    marks: AtomicU64,
}

impl leveret_queue::Link for Unlimited {
    fn room(&self) -> usize {
        usize::MAX
    }

    fn deliver(&self, deliveries: &mut Vec<leveret_queue::Delivery>) {
        deliveries.clear();
    }

    fn wait_room(&self, _: Waiter) -> bool {
        false
    }

    fn cancelled(&self, _: u64) {}

    fn mark_redelivered(&self) {
        self.marks.fetch_add(1, Ordering::Relaxed);
    }
}

/// Stores the first answer to a request.
#[derive(Debug, Default)]
struct Slot(OnceLock<QueueReply>);

impl Slot {
    fn new() -> Arc<Slot> {
        Arc::default()
    }

    fn get(&self) -> Option<QueueReply> {
        self.0.get().cloned()
    }

    fn is_answered(&self) -> bool {
        self.0.get().is_some()
    }
}

impl Reply for Slot {
    fn complete(&self, reply: QueueReply) {
        self.0.get_or_init(|| reply);
    }

    fn complete_query(&self, _: leveret_queue::StreamAnswer) {}
}

/// A transport that records sent messages and woken consumers.
#[derive(Default)]
struct Sent {
    messages: Mutex<Vec<ToLeader>>,
    woken: Mutex<Vec<Waiter>>,
    later: AtomicU64,
    period: Mutex<Option<LeasePeriod>>,
    now_ms: AtomicU64,
}

impl Transport for Sent {
    fn await_end_of_turn(&self, _: GroupId) -> bool {
        true
    }

    fn lease_period(&self, _: NodeId) -> Option<LeasePeriod> {
        *self.period.lock()
    }

    fn now_ms(&self) -> u64 {
        self.now_ms.load(Ordering::Relaxed)
    }

    fn send(&self, _: Leader, _: GroupId, _: SessionId, msg: ToLeader) {
        self.messages.lock().push(msg);
    }

    fn send_later(&self, to: Leader, group: GroupId, from: SessionId, msg: ToLeader) {
        self.later.fetch_add(1, Ordering::Relaxed);
        self.send(to, group, from, msg);
    }

    fn wake(&self, waiters: Vec<Waiter>) {
        self.woken.lock().extend(waiters);
    }

    fn forwarding(&self) -> Arc<Forwarding> {
        Arc::default()
    }

    fn relieve(&self, _: GroupId) -> bool {
        false
    }
}

impl Sent {
    /// The id of the last request sent.
    fn asked(&self) -> u64 {
        let sent = self.messages.lock();
        let number = |msg: &ToLeader| match msg {
            ToLeader::Get { request, .. }
            | ToLeader::Attach { request, .. }
            | ToLeader::LeaseProbe { request } => Some(*request),
            _ => None,
        };
        sent.iter().rev().find_map(number).expect("a question")
    }
}

/// A session without a leader, and its transport.
fn without_leader() -> (GroupSession, Arc<Sent>) {
    let sent = Arc::new(Sent::default());
    let me = SessionId {
        node: NodeId(2),
        boot: 1,
    };
    (GroupSession::new(me, GroupId(256), sent.clone()), sent)
}

fn with_leader() -> (GroupSession, Arc<Sent>) {
    let (session, sent) = without_leader();
    session.set_leader(Some(LEADER));
    (session, sent)
}

/// Simulates a reconnect to the same leader.
fn reconnect(session: &GroupSession) {
    session.set_leader(None);
    session.set_leader(Some(LEADER));
}

/// A new leader can announce itself just as the previous one is reported lost.
#[test]
fn losing_a_node_clears_the_leader_only_if_it_led() {
    let (session, _) = with_leader();
    assert!(!session.clear_leader_on(NodeId(LEADER.node.0 + 1)));
    assert_eq!(session.leader(), Some(LEADER));
    assert!(session.clear_leader_on(LEADER.node));
    assert_eq!(session.leader(), None);
}

/// A consumer whose connection cannot take any deliveries.
fn spec(limiter: Option<Arc<Limiter>>) -> ConsumerSpec {
    ConsumerSpec {
        limiter,
        ..ConsumerSpec::new(Arc::new(()), 1)
    }
}

/// A successful reply to the last attach request.
fn attached(sent: &Sent, stream_start: Option<Seq>) -> FromLeader {
    FromLeader::Attached {
        request: sent.asked(),
        is_accepted: true,
        stream_start,
    }
}

fn consumes(session: &GroupSession, sent: &Sent, limiter: Option<Arc<Limiter>>) -> ConsumerSlot {
    consumes_as(session, sent, spec(limiter))
}

fn consumes_as(session: &GroupSession, sent: &Sent, spec: ConsumerSpec) -> ConsumerSlot {
    let reply = Slot::new();
    session.attach(QUEUE, spec, false, &reply);
    session.receive(LEADER, attached(sent, None));
    match reply.get() {
        Some(QueueReply::Attached(Some(slot))) => slot,
        other => panic!("{other:?}"),
    }
}

fn with_body<'a>(body: &'a [&'a [u8]]) -> NewMessage<'a> {
    NewMessage {
        exchange: b"",
        routing_key: b"",
        properties: &[0, 0],
        body,
        persistent: true,
        expiration_ms: None,
        priority: 0,
        time_ms: 0,
    }
}

fn message(bytes: u32) -> Message {
    let new = vec![0; bytes as usize];
    EntryBuilder::single(&with_body(&[&new])).expect("a message")
}

/// Delivers a message of `bytes` bytes with the given delivery and sequence numbers.
fn delivers(session: &GroupSession, slot: ConsumerSlot, (number, seq): (u64, Seq), bytes: u32) {
    let item = Item {
        number,
        seq,
        redelivered: false,
        delivery_count: None,
        message: message(bytes),
    };
    let items = vec![(slot.key(), item)];
    session.receive(LEADER, FromLeader::Deliver { items });
}

fn ack(slot: ConsumerSlot, first: u64) -> SettleRange {
    let count = 1;
    SettleRange {
        queue: QUEUE,
        how: Settle::Ack,
        range: UnackedRange { slot, first, count },
    }
}

fn entry() -> EntryBuilder {
    let mut entry = EntryBuilder::default();
    entry.enqueue(&[QUEUE], &with_body(&[b"body"]), true);
    entry
}

#[test]
fn acks_pass_only_the_large_message_of_another_connection() {
    struct Connection;
    impl Notify for Connection {
        fn notify(&self) {}
    }
    for (bytes, acker, passes) in [(3 << 20, 1, true), (3 << 20, 0, false), (9, 1, false)] {
        let (session, sent) = with_leader();
        let connections = [Arc::new(Connection), Arc::new(Connection)];
        let slot = consumes(&session, &sent, None);
        delivers(&session, slot, (1, 1), 1);
        let mut entry = EntryBuilder::default();
        entry.enqueue(&[QUEUE], &with_body(&[&vec![0; bytes]]), true);
        session.submit(Some(entry), &[], Some(connections[0].clone()), None);
        session.submit_for_client(
            None,
            &[ack(slot, 1)],
            Some(connections[acker].clone()),
            None,
            false,
        );
        let is_copy = |msg: &ToLeader| matches!(msg, ToLeader::EarlyAcks { .. });
        assert_eq!(sent.messages.lock().iter().any(is_copy), passes);
    }
}

/// A node can return from a long partition with messages that were republished elsewhere.
#[test]
fn publishes_of_disconnected_clients_are_resent_as_possible_duplicates() {
    let (session, sent) = with_leader();
    session.submit(Some(entry()), &[], None, None);
    let is_marked = || {
        let sent = sent.messages.lock();
        let Some(ToLeader::Batch {
            content: BatchContent::Publishes(entry),
            ..
        }) = sent.last()
        else {
            panic!("no batch");
        };
        let entry = EntryBuf::shared(entry.clone());
        let reader = EntryReader::new(&entry).expect("an entry");
        let op = reader.ops().next().expect("a message");
        let message = reader.message(&op.expect("a well-formed one"));
        assert_eq!(message.content().3, b"body");
        message.may_be_again()
    };
    reconnect(&session);
    assert!(!is_marked());
    session.clients_disconnected();
    reconnect(&session);
    assert!(is_marked());
}

/// Otherwise an RPC cast would run a second time when the node returns.
#[test]
fn awaited_publishes_of_disconnected_clients_are_dropped() {
    let (session, sent) = with_leader();
    let refused = Refused::default();
    session.submit_for_client(Some(entry()), &[], None, Some(&refused), true);
    let has_message = || {
        let sent = sent.messages.lock();
        match sent.last() {
            Some(ToLeader::Batch {
                number, content, ..
            }) => (*number, content.publishes().is_some()),
            other => panic!("{other:?}"),
        }
    };
    // The connection is still open and could confirm the publish.
    session.clients_disconnected();
    reconnect(&session);
    assert_eq!(has_message(), (1, true));
    drop(refused);
    session.clients_disconnected();
    reconnect(&session);
    assert_eq!(has_message(), (1, false));
}

/// Otherwise the stream would take the publisher's next message with this id for a duplicate.
#[test]
fn abandoned_batch_is_resent_unless_its_publisher_is_named() {
    for (is_named, is_abandoned) in [(true, true), (true, false), (false, true)] {
        let (session, sent) = with_leader();
        let mut entry = EntryBuilder::default();
        if is_named {
            entry.begin_named_chunk(QUEUE, b"writer", &Default::default(), Predecessor::Id(None));
        }
        entry.enqueue(&[QUEUE], &with_body(&[b"body"]), true);
        let refused = Refused::default();
        session.submit_for_client(Some(entry), &[], None, Some(&refused), false);
        let _waiting = (!is_abandoned).then_some(refused);
        reconnect(&session);
        let sent = sent.messages.lock();
        let Some(ToLeader::Batch { content, .. }) = sent.last() else {
            panic!("no batch");
        };
        assert_eq!(content.publishes().is_none(), is_named && is_abandoned);
    }
}

/// Following a stale leader would stall deliveries and confirms until the next election.
#[test]
fn stale_leader_is_ignored() {
    let (session, _) = with_leader();
    let next = Leader {
        node: NodeId(3),
        term: LastingTerm(LEADER.term.0 + 1),
        era: 1,
    };
    session.set_leader(Some(next));
    session.set_leader(Some(LEADER));
    assert_eq!(session.leader(), Some(next));
    session.set_leader(None);
    session.set_leader(Some(LEADER));
    assert_eq!(session.leader(), None);
    session.set_leader(Some(next));
    assert_eq!(session.leader(), Some(next));
}

/// Without a leader, clients time out, reconnect and ask again.
#[test]
fn abandoned_requests_are_swept_and_not_sent() {
    const MANY: usize = 5000;
    let (session, sent) = without_leader();
    let waits = Slot::new();
    session.fetch(QUEUE, None, &waits);
    for _ in 0..MANY {
        let reply = Slot::new();
        session.attach(QUEUE, spec(None), false, &reply);
    }
    assert!(session.inner.lock().requests.len() < MANY / 2);
    session.set_leader(Some(LEADER));
    let is_question = |msg: &&ToLeader| !matches!(msg, ToLeader::Reattach { .. });
    assert_eq!(sent.messages.lock().iter().filter(is_question).count(), 1);
    assert!(session.inner.lock().consumers.iter().all(Option::is_none));
    sent.asked();
}

#[test]
fn reply_to_a_request_from_before_a_reconnect_is_ignored() {
    let (session, sent) = with_leader();
    let reply = Slot::new();
    session.fetch(QUEUE, None, &reply);
    let first = sent.asked();
    reconnect(&session);
    let answer = |request| session.receive(LEADER, FromLeader::Empty { request });
    answer(first);
    assert!(!reply.is_answered());
    answer(sent.asked());
    assert!(reply.is_answered());
}

#[test]
fn oversized_delivery_does_not_inflate_credit_after_reattach() {
    let (session, sent) = with_leader();
    let slot = consumes(&session, &sent, None);
    delivers(&session, slot, (1, 1), 2 * CONSUMER_CREDIT_BYTES);
    sent.messages.lock().clear();
    reconnect(&session);
    session.resume(slot);
    let credit = |msg: &ToLeader| match msg {
        ToLeader::Reattach { claims, .. } => match claims[0].attach.credit {
            InitialCredit::Bytes(bytes) => bytes,
            InitialCredit::Pooled { is_stalled, .. } => {
                u32::from(!is_stalled) * CONSUMER_CREDIT_BYTES
            }
        },
        ToLeader::Credit { bytes, .. } => *bytes,
        _ => 0,
    };
    let given: u32 = sent.messages.lock().iter().map(credit).sum();
    assert_eq!(given, CONSUMER_CREDIT_BYTES);
}

/// Credit per message would wake the leader's node while it commits the next one.
#[test]
fn credit_for_small_messages_is_batched() {
    const BYTES: u32 = CREDIT_MIN_BYTES / 4;
    let (session, sent) = with_leader();
    let link = Arc::new(Unlimited::default());
    let slot = consumes_as(&session, &sent, ConsumerSpec::new(link, 1));
    for number in 1..=8 {
        delivers(&session, slot, (number, number), BYTES);
    }
    let credit = |msg: &ToLeader| match msg {
        ToLeader::Credit { bytes, .. } => Some(*bytes),
        _ => None,
    };
    let given: Vec<u32> = sent.messages.lock().iter().filter_map(credit).collect();
    assert_eq!(given.len(), 2, "{given:?}");
    assert!(given.iter().all(|bytes| *bytes >= CREDIT_MIN_BYTES));
}

#[test]
fn cancelled_consumer_is_released_after_settling_a_lost_message() {
    let (session, sent) = with_leader();
    let slot = consumes(&session, &sent, None);
    let key = slot.key();
    delivers(&session, slot, (1, 1), 10);
    session.cancel(slot, &Slot::new());
    reconnect(&session);
    let numbers = vec![None];
    session.receive(LEADER, FromLeader::Renumbered { key, numbers });
    assert_eq!(session.submit(None, &[ack(slot, 1)], None, None), 0);
    assert_eq!(
        sent.messages.lock().last(),
        Some(&ToLeader::Release { key })
    );
}

#[test]
fn delivery_does_not_overtake_one_that_a_reconnect_has_lost() {
    // Number 2 follows the one reattached message, and number 4 follows the last delivery.
    for (number, is_accepted) in [(2, true), (4, true), (5, false)] {
        let (session, sent) = with_leader();
        let slot = consumes(&session, &sent, None);
        for seq in 1..=3 {
            delivers(&session, slot, (seq, seq), 10);
        }
        session.submit(None, &[ack(slot, 1), ack(slot, 2)], None, None);
        reconnect(&session);
        delivers(&session, slot, (number, 9), 10);
        let mut inner = session.inner.lock();
        let held = inner.consumer(slot.key()).unwrap().held.iter().count();
        assert_eq!(held, 1 + usize::from(is_accepted), "{number}");
    }
}

/// Otherwise the next leader would skip messages, or restart at the stream's beginning.
#[test]
fn stream_consumer_reattaches_after_its_last_message() {
    let (session, sent) = with_leader();
    let reply = Slot::new();
    let spec = ConsumerSpec {
        start: Some(Start::Next),
        ..spec(None)
    };
    session.attach(QUEUE, spec, false, &reply);
    let claimed = || {
        reconnect(&session);
        let sent = sent.messages.lock();
        let claims = sent.iter().rev().find_map(|msg| match msg {
            ToLeader::Reattach { claims, .. } => Some(claims.clone()),
            _ => None,
        });
        let claims = claims.expect("a claim").into_iter();
        claims.map(|claim| claim.attach.start).collect::<Vec<_>>()
    };
    assert!(claimed().is_empty(), "it is asked for again");
    session.receive(LEADER, attached(&sent, Some(8)));
    assert_eq!(claimed(), [Some(Start::After(7))]);
    let Some(QueueReply::Attached(Some(slot))) = reply.get() else {
        panic!("it is not attached");
    };
    delivers(&session, slot, (1, 9), 10);
    assert_eq!(claimed(), [Some(Start::After(9))]);
    // Message 10 was lost in the reconnect, and the leader has not got the reattach yet.
    delivers(&session, slot, (3, 11), 10);
    assert_eq!(claimed(), [Some(Start::After(9))]);
    // A stream ack does not go into the log.
    assert_eq!(session.submit(None, &[ack(slot, 1)], None, None), 0);
    assert!(matches!(
        sent.messages.lock().last(),
        Some(ToLeader::SettleStream { .. })
    ));
}

#[test]
fn prefetch_window_is_reported_as_full_once_its_grants_are_used() {
    let (session, sent) = with_leader();
    let window = Arc::new(Limiter::new(1));
    let [first, second] = [(); 2].map(|()| consumes(&session, &sent, Some(Arc::clone(&window))));
    let last = || sent.messages.lock().last().cloned();
    for slot in [first, second] {
        session.receive(LEADER, FromLeader::SlotsWanted { key: slot.key() });
        let (key, slots) = (first.key(), 1);
        assert_eq!(last(), Some(ToLeader::Grant { key, slots }));
    }
    delivers(&session, first, (1, 1), 1);
    assert_eq!(
        sent.woken.lock().pop().map(|waiter| waiter.consumer),
        Some(second)
    );
    session.resume(second);
    assert_eq!(last(), Some(ToLeader::WindowFull { key: second.key() }));
}

#[test]
fn unusable_prefetch_slots_go_to_waiting_consumers() {
    for queue_is_gone in [true, false] {
        let (session, sent) = with_leader();
        let window = Arc::new(Limiter::new(1));
        let [gone, waits] = [(); 2].map(|()| consumes(&session, &sent, Some(Arc::clone(&window))));
        for slot in [gone, waits] {
            session.receive(LEADER, FromLeader::SlotsWanted { key: slot.key() });
        }
        assert!(sent.woken.lock().is_empty());
        let msg = if queue_is_gone {
            FromLeader::Cancelled { key: gone.key() }
        } else {
            FromLeader::NotLeading
        };
        session.receive(LEADER, msg);
        let woken = sent
            .woken
            .lock()
            .iter()
            .map(|w| w.consumer)
            .collect::<Vec<_>>();
        assert_eq!(woken, [waits]);
    }
}

/// Each ack sent at once wakes the leader, which has nothing to deliver until the next publish. But
/// the leader must learn of acks at once for a small window, and before a large one fills.
#[test]
fn acks_are_delayed_unless_the_prefetch_window_fills() {
    for (prefetch, later) in [(0, 4), (100, 4), (16, 3), (2, 0)] {
        let (session, sent) = with_leader();
        let spec = ConsumerSpec {
            prefetch,
            ..spec(None)
        };
        let slot = consumes_as(&session, &sent, spec);
        for number in 1..=4 {
            if number == 4 {
                let (first, last, refused) = (1, 3, Vec::new());
                let committed = FromLeader::Committed {
                    first,
                    last,
                    refused,
                };
                session.receive(LEADER, committed);
            }
            delivers(&session, slot, (number, number), 10);
            let batch = session.submit_for_client(None, &[ack(slot, number)], None, None, false);
            assert_eq!(batch, number);
        }
        let left_later = sent.later.load(Ordering::Relaxed);
        assert_eq!(left_later, later, "prefetch {prefetch}");
    }
}

/// `Busy` submits a new batch on every send, as a concurrent thread would, up to this many sends.
const BUSY_SENDS: u64 = 1000;

#[derive(Default)]
struct Busy {
    session: OnceLock<Weak<GroupSession>>,
    sent: AtomicU64,
}

impl Transport for Busy {
    fn await_end_of_turn(&self, _: GroupId) -> bool {
        false
    }

    fn send(&self, _: Leader, _: GroupId, _: SessionId, _: ToLeader) {
        let sent = self.sent.fetch_add(1, Ordering::Relaxed) + 1;
        let session = self.session.get().and_then(Weak::upgrade);
        if let Some(session) = session.filter(|_| sent < BUSY_SENDS) {
            session.submit(Some(entry()), &[], None, None);
        }
    }

    fn wake(&self, _: Vec<Waiter>) {}

    fn relieve(&self, _: GroupId) -> bool {
        true
    }

    fn send_later(&self, to: Leader, group: GroupId, from: SessionId, msg: ToLeader) {
        self.send(to, group, from, msg);
    }

    fn lease_period(&self, _: NodeId) -> Option<LeasePeriod> {
        None
    }

    fn now_ms(&self) -> u64 {
        0
    }

    fn forwarding(&self) -> Arc<Forwarding> {
        Arc::default()
    }
}

/// Otherwise one thread would send for all others, and starve its own client or peer.
#[test]
fn sending_thread_hands_over_after_its_limit() {
    let busy = Arc::new(Busy::default());
    let me = SessionId {
        node: NodeId(2),
        boot: 1,
    };
    let session = Arc::new(GroupSession::new(me, GroupId(256), busy.clone()));
    session.set_leader(Some(LEADER));
    let set = busy.session.set(Arc::downgrade(&session));
    set.expect("the only one");
    let sent = || busy.sent.load(Ordering::Relaxed);
    let before = sent();
    session.submit(Some(entry()), &[], None, None);
    assert_eq!(sent(), before + u64::from(SENDS_MAX));
    while sent() < BUSY_SENDS {
        session.resume_sending();
    }
    assert_eq!(session.inner.lock().send_queue.len(), 0);
}

/// Moves the clock to `since_ms`, at which a period of 800 ms begins.
fn begin_period(sent: &Sent, since_ms: u64) {
    let until_ms = since_ms + 800;
    *sent.period.lock() = Some(LeasePeriod { since_ms, until_ms });
    sent.now_ms.store(since_ms, Ordering::Relaxed);
}

#[test]
fn lease_after_a_gap_needs_the_answer_to_a_probe_of_the_same_period() {
    let (session, sent) = with_leader();
    let answer = || {
        let request = sent.asked();
        session.receive(LEADER, FromLeader::Empty { request });
    };
    begin_period(&sent, 1000);
    consumes(&session, &sent, None);
    assert!(session.has_lease(1799) && !session.has_lease(1800));
    begin_period(&sent, 3000);
    let waiter = Slot::new();
    session.await_lease(waiter.clone());
    begin_period(&sent, 5000);
    answer();
    assert!(!session.has_lease(5000) && !waiter.is_answered());
    answer();
    assert!(session.has_lease(5000) && waiter.is_answered());
}

/// The old leader may have requeued the message before this node found it unreachable.
#[test]
fn deliveries_are_marked_if_the_lease_expires_before_the_next_leader() {
    for (change_ms, marks) in [(1799, 0), (1800, 1)] {
        let (session, sent) = with_leader();
        begin_period(&sent, 1000);
        let link = Arc::new(Unlimited::default());
        let slot = consumes_as(&session, &sent, ConsumerSpec::new(link.clone(), 1));
        delivers(&session, slot, (1, 11), 10);
        begin_period(&sent, change_ms);
        session.set_leader(Some(Leader {
            node: NodeId(3),
            term: LastingTerm(4),
            era: 1,
        }));
        assert_eq!(link.marks.load(Ordering::Relaxed), marks);
        assert!(!session.has_lease(change_ms));
    }
}

#[test]
fn settles_of_a_transaction_do_not_mark_later_deliveries() {
    let kept = std::num::NonZeroU64::new(1);
    for (numbers, marks) in [(vec![None, kept], 0), (vec![None, None], 1)] {
        let (session, sent) = with_leader();
        begin_period(&sent, 1000);
        let link = Arc::new(Unlimited::default());
        let slot = consumes_as(&session, &sent, ConsumerSpec::new(link.clone(), 1));
        delivers(&session, slot, (1, 11), 10);
        delivers(&session, slot, (2, 12), 10);
        let id = leveret_queue::transaction::TransactionId {
            session: SessionId::LEADER,
            number: 1,
        };
        let action = crate::protocol::StepAction::Fence;
        session.submit_step(id, action, &[ack(slot, 1)], &Slot::new());
        reconnect(&session);
        let key = slot.key();
        session.receive(LEADER, FromLeader::Renumbered { key, numbers });
        assert_eq!(link.marks.load(Ordering::Relaxed), marks);
    }
}

mod open_batches;
