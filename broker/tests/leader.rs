//! Tests a group's leader with sessions and a mock Raft that commits on request. The leader
//! proposes at once if a client waits, and a little later otherwise. Many tests are regression
//! cases from the simulation.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::Duration;

use bytes::Bytes;
use leveret_body_store::BodyStore;
use leveret_bytes::{GroupId, Location, NodeId, QueueId};
use leveret_cluster::raft::types::LastingTerm;
use leveret_node::pending_reply::{PendingReply, Question};
use leveret_queue::{
    ConsumerSpec, DeadLetter, Delivery, EntryBuilder, Link, NewMessage, Overflow, Replica, Seq,
    SessionId, Settings, Settle, SettleCause, SettledRange, Standing, Start, Waiter,
};
use leveret_replication::leader::{
    ACKS_HELD_MS, DeleteStep, Flow, LeaderInit, ReplicatedGroup, SETTLES_HELD_BYTES,
    SETTLES_HELD_MS,
};
use leveret_replication::session::{GroupSession, Leader, Refused};
use leveret_replication::{
    Attach, BatchContent, Claim, Forwarding, FromLeader, GroupHost, InitialCredit, LeasePeriod,
    RefusedPublishes, SettleMode, Settlement, ToLeader, Transport,
};
use leveret_storage::disk::sim::SimDisk;
use leveret_storage::{Journal, JournalConfig, RecordKind};
use parking_lot::Mutex;

const QUEUE: QueueId = QueueId(5);
/// A queue with a single active consumer.
const SINGLE: QueueId = QueueId(6);
/// A queue that expires when it is unused for [`EXPIRES_MS`].
const EXPIRING: QueueId = QueueId(7);
const EXPIRES_MS: u64 = 1000;
/// A queue that holds one message and rejects more.
const FULL: QueueId = QueueId(8);
/// An auto-delete queue.
const SHORT_LIVED: QueueId = QueueId(9);
/// A queue that dead-letters its messages after [`TTL_MS`].
const DELAY: QueueId = QueueId(10);
const TTL_MS: u64 = 500;
/// An auto-delete queue with a single active consumer.
const SHORT_SINGLE: QueueId = QueueId(11);
const STREAM: QueueId = QueueId(12);
const NOW_MS: u64 = 1_000_000;
/// The number of replies after which the clients of a busy group stop.
const BUSY_TOLD: usize = 1000;

fn session(node: NodeId, boot: u64) -> SessionId {
    SessionId { node, boot }
}

#[derive(Default)]
struct World {
    proposed: Mutex<Vec<Bytes>>,
    told: Mutex<Vec<(SessionId, FromLeader)>>,
    timer_ms: Mutex<Option<u64>>,
    unused: Mutex<Vec<QueueId>>,
    dead: Mutex<Vec<Seq>>,
    /// The leader has no valid lease.
    lacks_lease: AtomicBool,
    /// The confirmations of the leadership that were asked for. With `None`, none is needed.
    confirmations: Mutex<Option<usize>>,
    /// Unreachable nodes may have a delivery lease.
    peers_have_lease: AtomicBool,
    /// The node proposes in rounds.
    holds: AtomicBool,
    /// How far the clock here is ahead of that of node 2.
    ahead_ms: AtomicI64,
    /// Every reply causes a new request to this group, up to [`BUSY_TOLD`].
    busy: OnceLock<(Weak<ReplicatedGroup>, Leader)>,
}

impl GroupHost for World {
    fn is_link_clear(&self, _: NodeId) -> bool {
        true
    }

    fn propose(&self, _: GroupId, _: LastingTerm, payload: Bytes) {
        self.proposed.lock().push(payload);
    }

    fn send_reply(&self, to: SessionId, _: GroupId, _: Leader, reply: FromLeader) {
        let told = {
            let mut told = self.told.lock();
            told.push((to, reply));
            told.len()
        };
        if let Some((group, leader)) = self.busy.get()
            && let Some(group) = group.upgrade().filter(|_| told < BUSY_TOLD)
        {
            group.receive(to, *leader, counts(), NOW_MS);
        }
    }

    fn transactions_changed(&self, _: GroupId) {}

    fn dead_letter(&self, _: GroupId, dead: DeadLetter) {
        self.dead.lock().push(dead.seq);
    }

    fn unused(&self, _: GroupId, queue: QueueId) {
        self.unused.lock().push(queue);
    }

    fn has_leader_lease(&self, _: GroupId) -> bool {
        !self.lacks_lease.load(Ordering::Relaxed)
    }

    fn confirm_leadership(&self, _: GroupId, _: Leader) -> bool {
        let mut confirmations = self.confirmations.lock();
        *confirmations = confirmations.map(|count| count + 1);
        confirmations.is_some()
    }

    fn may_hold_lease(&self, _: NodeId) -> bool {
        self.peers_have_lease.load(Ordering::Relaxed)
    }

    fn ahead_ms(&self, of: SessionId) -> Option<i64> {
        (of.node == NodeId(2)).then(|| self.ahead_ms.load(Ordering::Relaxed))
    }

    fn timer(&self, _: GroupId, at_ms: u64) {
        *self.timer_ms.lock() = Some(at_ms);
    }

    fn holds_proposal(&self, _: GroupId, _: Flow) -> bool {
        self.holds.load(Ordering::Relaxed)
    }

    fn relieve(&self, _: GroupId) -> bool {
        self.busy.get().is_some()
    }

    fn deliver(
        &self,
        to: SessionId,
        group: GroupId,
        from: Leader,
        _: QueueId,
        _: bool,
        deliveries: FromLeader,
    ) {
        self.send_reply(to, group, from, deliveries);
    }

    fn has_queue(&self, _: QueueId) -> bool {
        false
    }

    fn round_trip(&self, _: NodeId) -> std::time::Duration {
        std::time::Duration::ZERO
    }

    fn node_name(&self, node: NodeId) -> String {
        format!("node {node}")
    }

    fn stepped_down(&self, _: GroupId) {}

    fn pause_publishers(&self, _: NodeId, _: GroupId, _: QueueId, _: u8) {}

    fn applied(&self, _: GroupId, _: u64, _: &Bytes, _: u64) {}
}

struct Group {
    group: Arc<ReplicatedGroup>,
    world: Arc<World>,
    leader: Leader,
    index: Mutex<u64>,
}

impl Group {
    fn new() -> Group {
        let config = JournalConfig {
            segment_size_bytes: 1 << 20,
            ..JournalConfig::new(Path::new("data"))
        };
        let disk = Arc::new(SimDisk::new());
        let (journal, _) =
            Journal::open_manual(config, disk, Box::new(|_| ()), Location::ZERO, &mut |_| {
                Ok(())
            })
            .expect("an empty journal");
        let world = Arc::new(World::default());
        let bodies = BodyStore::new(
            journal.clone(),
            journal,
            Arc::default(),
            u64::MAX >> 1,
            Box::new(|error| panic!("{error}")),
        );
        let surroundings = world.clone() as Arc<dyn GroupHost>;
        let replica = Replica::new();
        let group = ReplicatedGroup::new(
            GroupId(256),
            NodeId(1),
            replica,
            Arc::new(bodies),
            surroundings,
        );
        Group {
            group: Arc::new(group),
            world,
            leader: Leader {
                node: NodeId(1),
                term: LastingTerm(0),
                era: 0,
            },
            index: Mutex::new(0),
        }
    }

    /// Leads on node 1, and waits for these nodes to reattach.
    fn leading(nodes: &[NodeId]) -> Group {
        let mut group = Group::new();
        group.leads(nodes);
        group
    }

    /// Leads in the next term, from the replica's state.
    fn leads(&mut self, nodes: &[NodeId]) {
        self.leads_with(|_| nodes.iter().copied().collect());
    }

    /// Also leads in the next term; `up` reports which nodes are up.
    fn leads_with(&mut self, up: impl FnOnce(&Arc<ReplicatedGroup>) -> BTreeSet<NodeId>) {
        let durable = Settings {
            durable: true,
            ..Settings::default()
        };
        let single = Settings {
            single_active_consumer: true,
            ..durable
        };
        let expiring = Settings {
            expires_ms: Some(EXPIRES_MS),
            ..durable
        };
        let full = Settings {
            max_length: Some(1),
            overflow: Overflow::RejectPublish,
            ..durable
        };
        let short_lived = Settings {
            auto_delete: true,
            ..durable
        };
        let short_single = Settings {
            auto_delete: true,
            ..single
        };
        let delay = Settings {
            message_ttl_ms: Some(TTL_MS),
            dead_letter: true,
            ..durable
        };
        let stream = Settings {
            stream: true,
            ..durable
        };
        self.group.step_down();
        let beginning = LeaderInit {
            term: LastingTerm(self.leader.term.0 + 1),
            queues: vec![
                (QUEUE, durable),
                (SINGLE, single),
                (EXPIRING, expiring),
                (FULL, full),
                (SHORT_LIVED, short_lived),
                (DELAY, delay),
                (SHORT_SINGLE, short_single),
                (STREAM, stream),
            ],
            metadata: 100,
            formed: 0,
            lives: vec![session(NodeId(1), 1), session(NodeId(2), 1)],
            up: vec![session(NodeId(1), 1), session(NodeId(2), 1)],
            end: Location(0),
            now_ms: NOW_MS,
        };
        self.leader = self.group.become_leader(beginning, || up(&self.group));
        self.commit();
    }

    /// Commits and applies all proposals.
    fn commit(&self) {
        loop {
            // Settles wait a moment for a message.
            self.group.tick(NOW_MS + 10);
            let proposed = std::mem::take(&mut *self.world.proposed.lock());
            if proposed.is_empty() {
                return;
            }
            self.commit_these(proposed);
        }
    }

    /// Lets the messages of [`DELAY`] expire. Their dead letters wait for a committed horizon.
    fn expires_messages(&self) {
        self.group.tick(NOW_MS + TTL_MS);
        self.commit();
        self.group.tick(NOW_MS + TTL_MS);
    }

    fn commit_these(&self, proposed: Vec<Bytes>) {
        for payload in proposed {
            let mut index = self.index.lock();
            *index += 1;
            let at = (self.leader.term, *index);
            // A dead letter that has waited for its horizon is read again.
            let journal = self.group.store().journal();
            let stored = journal.append(
                RecordKind::Entry,
                0,
                GroupId(256),
                at.1,
                at.0.0,
                payload.clone(),
                false,
            );
            let location = stored.expect("room in the journal");
            let applied = self
                .group
                .apply(at, &payload, location, Location(0), NOW_MS);
            drop(index);
            applied.expect("a well-formed entry");
            self.group.proposal_ended();
        }
    }

    fn hears(&self, from: SessionId, up: ToLeader) {
        self.group.receive(from, self.leader, up, NOW_MS);
    }

    /// Passes all messages of a session to the leader.
    fn hears_all(&self, from: SessionId, line: &Line) {
        let said = std::mem::take(&mut *line.0.lock());
        said.into_iter().for_each(|up| self.hears(from, up));
    }

    /// Passes the leader's messages to a session.
    fn told_to(&self, session: &GroupSession, id: SessionId) {
        for (to, down) in std::mem::take(&mut *self.world.told.lock()) {
            if to == id {
                session.receive(self.leader, down);
            }
        }
    }

    fn claims(&self, from: SessionId, last: u64, claims: Vec<Claim>) {
        let up = ToLeader::Reattach {
            next: 1,
            last,
            asked: 0,
            claims,
        };
        self.hears(from, up);
    }

    /// A batch without messages, like a batch of acknowledgements.
    fn settles(&self, from: SessionId, number: u64, now_ms: u64) {
        let up = settles_batch(number, Vec::new(), SettleMode::Prompt);
        self.group.receive(from, self.leader, up, now_ms);
    }

    fn proposals(&self) -> usize {
        self.world.proposed.lock().len()
    }

    /// The last batch of a session that is committed.
    fn last_number(&self, of: SessionId) -> u64 {
        self.group.pin_replica().last_number(of)
    }

    fn publishes(&self, from: SessionId, number: u64) {
        self.publishes_to(QUEUE, from, number);
    }

    fn publishes_to(&self, queue: QueueId, from: SessionId, number: u64) {
        self.publishes_many(1, queue, from, number);
    }

    /// Messages in one batch.
    fn publishes_many(&self, count: usize, queue: QueueId, from: SessionId, number: u64) {
        self.publishes_these(&vec![message(); count], queue, from, number);
    }

    fn publishes_these(
        &self,
        messages: &[NewMessage<'_>],
        queue: QueueId,
        from: SessionId,
        number: u64,
    ) {
        let mut entry = EntryBuilder::default();
        for message in messages {
            entry.enqueue(&[queue], message, true);
        }
        let batch = ToLeader::Batch {
            number,
            settles: Vec::new(),
            mode: SettleMode::Prompt,
            content: BatchContent::Publishes(entry.finish(None).to_bytes()),
        };
        self.hears(from, batch);
    }

    /// The deliveries, with their consumers.
    fn delivered(&self) -> Vec<(SessionId, Seq)> {
        let told = std::mem::take(&mut *self.world.told.lock());
        let deliveries = told.into_iter().filter_map(|(to, down)| match down {
            FromLeader::Deliver { items } => Some((to, items)),
            _ => None,
        });
        deliveries
            .flat_map(|(to, items)| items.into_iter().map(move |(_, item)| (to, item.seq)))
            .collect()
    }

    fn consumes(&self, from: SessionId, key: u64, queue: QueueId) {
        let attach = Attach {
            queue,
            ..consumer(key)
        };
        let request = key;
        self.hears(from, attach_request(request, attach));
        self.commit();
    }

    /// Those of the queues reported as unused that the leader then deletes.
    fn deleted(&self) -> Vec<QueueId> {
        let mut found = std::mem::take(&mut *self.world.unused.lock());
        for queue in &found {
            self.group.delete_finished(*queue, NOW_MS);
        }
        found.retain(|queue| self.group.is_unused(*queue));
        found
    }

    fn messages(&self) -> u64 {
        let replica = self.group.pin_replica();
        replica.queue(QUEUE).map_or(0, |queue| queue.messages())
    }
}

fn message() -> NewMessage<'static> {
    NewMessage {
        exchange: b"",
        routing_key: b"",
        properties: &[0, 0],
        body: &[b"body"],
        persistent: true,
        expiration_ms: None,
        priority: 0,
        time_ms: NOW_MS,
    }
}

fn consumer(key: u64) -> Attach {
    Attach {
        key,
        queue: QUEUE,
        no_ack: false,
        exclusive: false,
        passive: false,
        cancelled: false,
        priority: 0,
        prefetch: 0,
        shared: false,
        before: None,
        credit: InitialCredit::Bytes(1 << 20),
        is_mover: false,
        start: None,
        membership: None,
    }
}

fn attach_request(request: u64, attach: Attach) -> ToLeader {
    let attach = Box::new(attach);
    ToLeader::Attach { request, attach }
}

/// Settles `count` messages of consumer 7, from delivery `number` and sequence number `first`.
fn settlement(queue: QueueId, how: Settle, number: u64, first: Seq, count: u32) -> Settlement {
    let range = SettledRange {
        number,
        first,
        count,
        cause: SettleCause::implied_by(how),
    };
    Settlement {
        queue,
        consumer: Some(7),
        how,
        ranges: [range].into(),
    }
}

/// A batch without publishes.
fn settles_batch(number: u64, settles: Vec<Settlement>, mode: SettleMode) -> ToLeader {
    ToLeader::Batch {
        number,
        settles,
        mode,
        content: BatchContent::Empty,
    }
}

fn counts() -> ToLeader {
    ToLeader::Counts {
        request: 1,
        queue: QUEUE,
        touch: false,
    }
}

/// A leader to which one session has attached.
fn claimed() -> (Group, SessionId) {
    let group = Group::leading(&[NodeId(2)]);
    let session = session(NodeId(2), 1);
    group.claims(session, 0, Vec::new());
    group.commit();
    (group, session)
}

/// The log has removed the queue, and the metadata of the next leader still have it.
#[test]
fn leader_with_lagging_metadata_does_not_serve_a_removed_queue() {
    let (mut group, session) = claimed();
    group.group.remove(EXPIRING, NOW_MS);
    group.commit();
    group.leads(&[NodeId(2)]);
    group.claims(session, 0, Vec::new());
    let (request, queue, touch) = (1, EXPIRING, true);
    let declare = ToLeader::Counts {
        request,
        queue,
        touch,
    };
    group.hears(session, declare);
    assert_eq!(told_of_delete(&group), []);
    let step = group.group.prepare_delete(EXPIRING, false, NOW_MS);
    assert_eq!(step, DeleteStep::Propose);
}

#[test]
fn publish_is_proposed_at_once_with_pending_settles() {
    let (group, session) = claimed();
    group.settles(session, 1, NOW_MS);
    assert_eq!(group.proposals(), 0);
    group.publishes(session, 2);
    assert_eq!(group.proposals(), 1);
    group.commit();
    assert_eq!(group.last_number(session), 2);
    // The next settle without a publish waits again.
    group.settles(session, 3, NOW_MS);
    assert_eq!(group.proposals(), 0);
}

#[test]
fn purge_is_answered_after_its_commit() {
    let (group, own) = claimed();
    let purged = || {
        let told = std::mem::take(&mut *group.world.told.lock());
        let counts = told.into_iter().filter_map(|(_, down)| match down {
            FromLeader::Removed { messages, .. } => Some(messages),
            _ => None,
        });
        counts.collect::<Vec<u64>>()
    };
    let purge = |request| {
        let queue = QUEUE;
        group.hears(own, ToLeader::Purge { request, queue });
    };
    purge(1);
    assert_eq!(purged(), [0], "nothing is proposed");
    group.publishes_many(3, QUEUE, own, 1);
    group.commit();
    purge(2);
    // The queue is empty, but the first purge is not committed yet.
    purge(3);
    assert!(purged().is_empty());
    group.commit();
    assert_eq!(purged(), [3, 0]);
}

#[test]
fn first_consumer_of_auto_delete_queue_attaches_after_its_commit() {
    let (group, own) = claimed();
    let attached = || {
        let told = std::mem::take(&mut *group.world.told.lock());
        let answers = told.into_iter().filter_map(|(_, down)| match down {
            FromLeader::Attached { request, .. } => Some(request),
            _ => None,
        });
        answers.collect::<Vec<u64>>()
    };
    let attach = |request, queue| {
        let attach = Attach {
            queue,
            ..consumer(request)
        };
        group.hears(own, attach_request(request, attach));
    };
    attach(1, SHORT_LIVED);
    attach(2, SHORT_LIVED);
    attach(3, QUEUE);
    assert_eq!(attached(), [3], "nothing is committed");
    group.commit();
    assert_eq!(attached(), [1, 2]);
    assert!(group.group.pin_replica().was_used(SHORT_LIVED));
    attach(4, SHORT_LIVED);
    assert_eq!(attached(), [4], "it is known");
    // The requester leaves first. Deliveries to its consumer would never be requeued.
    let (group, own) = claimed();
    let (request, attach) = (1, consumer(1));
    let queue = SHORT_LIVED;
    let attach = Attach { queue, ..attach };
    group.hears(own, attach_request(request, attach));
    group.group.node_down(own.node, NOW_MS);
    group.commit();
    let view = group.group.view(SHORT_LIVED).expect("it leads");
    assert_eq!(view.depth.consumers, 0);
}

/// Otherwise the next leader would delete a queue that never had a consumer.
#[test]
fn refused_consumer_does_not_arm_auto_delete() {
    let (group, own) = claimed();
    for exclusive in [true, false] {
        let attach = Attach {
            queue: SHORT_SINGLE,
            exclusive,
            ..consumer(1)
        };
        let request = 1;
        group.hears(own, attach_request(request, attach));
        group.commit();
        assert_eq!(group.group.pin_replica().was_used(SHORT_SINGLE), !exclusive);
    }
}

#[test]
fn queue_inspection_waits_only_for_earlier_publishes() {
    let (group, session) = claimed();
    group.publishes(session, 1);
    let first = std::mem::take(&mut *group.world.proposed.lock());
    let counts = ToLeader::Counts {
        request: 1,
        queue: QUEUE,
        touch: false,
    };
    group.hears(session, counts);
    // The node keeps publishing, so an entry is always in flight.
    group.publishes(session, 2);
    let answers = || {
        let told = std::mem::take(&mut *group.world.told.lock());
        let counts = told.into_iter().filter_map(|(_, down)| match down {
            FromLeader::Counts { ready, .. } => Some(ready),
            _ => None,
        });
        counts.collect::<Vec<_>>()
    };
    assert!(answers().is_empty());
    group.commit_these(first);
    assert_eq!(answers(), [1]);
}

/// A batch can arrive long after its publishes, if the session had no leader or the leader was
/// paused.
#[test]
fn message_age_counts_from_its_arrival_at_the_clients_node() {
    const AHEAD_MS: i64 = -70_000;
    let (group, session) = claimed();
    group.world.ahead_ms.store(AHEAD_MS, Ordering::Relaxed);
    let aged = |age_ms: u64, expiration_ms| NewMessage {
        expiration_ms: Some(expiration_ms),
        time_ms: (NOW_MS - age_ms).saturating_add_signed(-AHEAD_MS),
        ..message()
    };
    let (request, attach) = (1, consumer(7));
    group.hears(session, attach_request(request, attach));
    // The last message arrives without delay, and only the waiting consumer can receive it.
    let batch = [
        aged(15_000, 3000),
        aged(15_000, 60_000),
        aged(0, 3000),
        aged(20, 0),
    ];
    group.publishes_these(&batch, QUEUE, session, 1);
    group.commit();
    assert_eq!(
        group.delivered(),
        [(session, 2), (session, 3), (session, 4)]
    );
    // Without a consumer, the messages expire when they would have on the client's node.
    group.hears(session, ToLeader::Cancel { request, key: 7 });
    group.publishes_these(&[aged(2000, 3000)], QUEUE, session, 2);
    group.commit();
    assert_eq!(group.messages(), 4);
    group.group.tick(NOW_MS + 999);
    group.commit();
    assert_eq!(group.messages(), 4);
    group.group.tick(NOW_MS + 1000);
    group.group.tick(NOW_MS + 1000 + SETTLES_HELD_MS);
    group.commit();
    assert_eq!(group.messages(), 3);
}

#[test]
fn settles_without_publishes_are_proposed_by_their_deadline() {
    let (group, session) = claimed();
    group.settles(session, 1, NOW_MS);
    let late_ms = NOW_MS + SETTLES_HELD_MS - 1;
    group.settles(session, 2, late_ms);
    group.group.tick(late_ms);
    assert_eq!(group.proposals(), 0);
    let due_ms = NOW_MS + SETTLES_HELD_MS;
    assert_eq!(*group.world.timer_ms.lock(), Some(due_ms));
    group.group.tick(due_ms);
    assert_eq!(group.proposals(), 1);
    group.commit();
    assert_eq!(group.last_number(session), 2);
    // Only the expiring queue still needs a timer.
    assert_eq!(group.group.next_timer_ms(), NOW_MS + EXPIRES_MS);
}

/// Sends an ack that nobody waits for.
fn unawaited_ack(group: &ReplicatedGroup, session: SessionId, number: u64) {
    let ack = Settlement {
        consumer: None,
        ..settlement(QUEUE, Settle::Ack, 1, 1000, 1)
    };
    let batch = settles_batch(number, vec![ack], SettleMode::Unawaited);
    group.receive(session, group.leader().unwrap(), batch, NOW_MS);
}

#[test]
fn unawaited_acks_ride_on_the_next_entry_unless_messages_are_ready() {
    let (group, session) = claimed();
    unawaited_ack(&group.group, session, 1);
    assert_eq!(group.group.next_timer_ms(), NOW_MS + ACKS_HELD_MS);
    group.publishes(session, 2);
    assert_eq!(group.proposals(), 1);
    group.commit();
    assert_eq!(group.last_number(session), 2);
    unawaited_ack(&group.group, session, 3);
    assert_eq!(group.group.next_timer_ms(), NOW_MS + SETTLES_HELD_MS);
}

#[test]
fn awaited_settles_and_ending_consumers_release_held_acks() {
    for is_release in [false, true] {
        let (group, session) = claimed();
        unawaited_ack(&group.group, session, 1);
        if is_release {
            group.hears(session, ToLeader::Release { key: 7 })
        } else {
            group.settles(session, 2, NOW_MS)
        }
        unawaited_ack(&group.group, session, if is_release { 2 } else { 3 });
        assert_eq!(group.group.next_timer_ms(), NOW_MS + SETTLES_HELD_MS);
    }
}

#[test]
fn early_ack_opens_the_window_before_its_batch_and_counts_once() {
    let (group, session) = claimed();
    let attach = Attach {
        prefetch: 1,
        ..consumer(7)
    };
    group.hears(session, attach_request(1, attach));
    group.publishes_many(3, QUEUE, session, 1);
    group.commit();
    let first = group.delivered()[0].1;
    let acks = vec![settlement(QUEUE, Settle::Ack, 1, first, 1)];
    let batch = settles_batch(2, acks.clone(), SettleMode::Unawaited);
    let early = ToLeader::EarlyAcks { acks };
    // The last copy comes after its batch.
    for (message, deliveries) in [(early.clone(), 1), (batch, 0), (early, 0)] {
        group.hears(session, message);
        group.commit();
        assert_eq!((group.delivered().len(), group.messages()), (deliveries, 2));
    }
    assert_eq!(group.last_number(session), 2);
}

#[test]
fn held_batches_share_one_entry() {
    let (group, session) = claimed();
    group.world.holds.store(true, Ordering::Relaxed);
    group.publishes(session, 1);
    group.settles(session, 2, NOW_MS);
    group.publishes(session, 3);
    group.publishes_to(SINGLE, session, 4);
    assert_eq!(group.proposals(), 0);
    assert!(group.group.next_timer_ms() > NOW_MS, "the timer spins");
    assert_eq!(group.group.propose_held(NOW_MS), Some(2));
    assert_eq!(group.group.propose_held(NOW_MS), None);
    assert_eq!(group.proposals(), 1);
    group.commit();
    assert_eq!(group.last_number(session), 4);
}

#[test]
fn large_entry_does_not_wait_for_a_round() {
    let (group, session) = claimed();
    group.world.holds.store(true, Ordering::Relaxed);
    group.publishes(session, 1);
    group.publishes_many(5000, QUEUE, session, 2);
    assert_eq!(group.proposals(), 1);
    assert_eq!(group.group.propose_held(NOW_MS), None);
}

#[test]
fn many_settles_do_not_wait() {
    let (group, session) = claimed();
    let mut batches = 0;
    while group.proposals() == 0 {
        batches += 1;
        group.settles(session, batches, NOW_MS);
        assert!(batches < SETTLES_HELD_BYTES as u64, "never proposed");
    }
    assert!(batches > 1);
}

/// Otherwise its consumer would hold its deliveries until the next leader change.
#[test]
fn requests_of_an_ended_process_are_dropped() {
    let group = Group::leading(&[1, 2].map(NodeId));
    let (dead, alive) = (session(NodeId(2), 1), session(NodeId(1), 1));
    group.claims(dead, 0, Vec::new());
    let (request, attach) = (1, consumer(7));
    group.hears(dead, attach_request(request, attach));
    group.group.node_up(session(NodeId(2), 2), NOW_MS);
    group.claims(alive, 0, Vec::new());
    group.hears(alive, attach_request(request, attach));
    group.publishes(alive, 1);
    group.publishes(alive, 2);
    group.commit();
    assert_eq!(group.delivered(), [(alive, 1), (alive, 2)]);
}

/// The old sequence numbers are forgotten, so an applied batch would count as new.
#[test]
fn batches_of_an_earlier_boot_are_ignored() {
    let group = Group::leading(&[1, 2].map(NodeId));
    let (dead, alive) = (session(NodeId(2), 1), session(NodeId(1), 1));
    group.claims(alive, 0, Vec::new());
    group.claims(dead, 0, Vec::new());
    group.publishes(dead, 1);
    group.commit();
    assert_eq!(group.messages(), 1);
    group.group.node_up(session(NodeId(2), 2), NOW_MS);
    group.commit();
    group.claims(dead, 1, Vec::new());
    group.publishes(dead, 1);
    group.commit();
    assert_eq!(group.messages(), 1);
    // The new boot's first batch is a different batch.
    group.claims(session(NodeId(2), 2), 0, Vec::new());
    group.publishes(session(NodeId(2), 2), 1);
    group.commit();
    assert_eq!(group.messages(), 2);
}

/// Otherwise the first consumer's removal would activate the second, which would get the backlog.
#[test]
fn consumers_removed_together_get_no_deliveries() {
    let group = Group::leading(&[1, 2].map(NodeId));
    let (publisher, again) = (session(NodeId(1), 1), session(NodeId(2), 1));
    group.claims(publisher, 0, Vec::new());
    group.claims(again, 0, Vec::new());
    let closed = |key| Attach {
        queue: SINGLE,
        // The first consumer has no credit.
        credit: InitialCredit::Bytes(if key == 7 { 0 } else { 1 << 20 }),
        ..consumer(key)
    };
    for key in 7..10 {
        let (request, attach) = (key, closed(key));
        group.hears(again, attach_request(request, attach));
    }
    group.publishes_to(SINGLE, publisher, 1);
    group.commit();
    assert_eq!(group.delivered(), []);
    group.group.node_down(NodeId(2), NOW_MS);
    assert_eq!(group.delivered(), []);
}

/// A leader on node 1 whose first message is held by a consumer on node 2, and node 1's session.
fn with_message_held_on_node_2() -> (Group, SessionId) {
    let group = Group::leading(&[1, 2].map(NodeId));
    let (own, holder) = (session(NodeId(1), 1), session(NodeId(2), 1));
    group.claims(own, 0, Vec::new());
    group.claims(holder, 0, Vec::new());
    group.consumes(holder, 7, QUEUE);
    group.publishes(holder, 1);
    group.commit();
    assert_eq!(group.delivered(), [(holder, 1)]);
    (group, own)
}

#[test]
fn lease_probe_is_answered_only_under_the_leader_lease() {
    let (group, own) = with_message_held_on_node_2();
    let request = 4;
    group.world.lacks_lease.store(true, Ordering::Relaxed);
    let probe = ToLeader::LeaseProbe { request };
    group.group.receive(own, group.leader, probe, NOW_MS);
    assert_eq!(*group.world.told.lock(), []);
    group.world.lacks_lease.store(false, Ordering::Relaxed);
    group.group.retry_blocked_actions();
    assert_eq!(
        *group.world.told.lock(),
        [(own, FromLeader::Empty { request })]
    );
}

#[test]
fn suspect_keeps_its_messages_and_no_new_consumer_overtakes_them() {
    let (group, own) = with_message_held_on_node_2();
    group.group.suspend_node(NodeId(2), NOW_MS);
    group.publishes(own, 1);
    group.consumes(own, 8, QUEUE);
    assert_eq!((group.delivered(), group.last_number(own)), (vec![], 1));
    let depth = group.group.view(QUEUE).expect("it leads").depth;
    assert_eq!((depth.ready, depth.consumers), (1, 1));
}

#[test]
fn new_leader_holds_back_only_the_queues_in_which_a_suspect_may_hold_messages() {
    let (mut group, own) = with_message_held_on_node_2();
    group.world.peers_have_lease.store(true, Ordering::Relaxed);
    group.leads(&[NodeId(1)]);
    group.claims(own, 0, Vec::new());
    let (request, queue) = (1, QUEUE);
    group.hears(own, ToLeader::Purge { request, queue });
    group.consumes(own, 8, SINGLE);
    group.publishes_to(SINGLE, own, 1);
    group.commit();
    assert_eq!((group.delivered(), group.messages()), (vec![(own, 1)], 1));
    group.world.peers_have_lease.store(false, Ordering::Relaxed);
    group.commit();
    assert_eq!(group.messages(), 0);
}

/// Otherwise the session would receive a message that its own pending batch then settles.
#[test]
fn late_reattach_gets_no_delivery_before_its_settles_apply() {
    let group = Group::leading(&[NodeId(1)]);
    let (publisher, late) = (session(NodeId(1), 1), session(NodeId(2), 1));
    group.claims(publisher, 0, Vec::new());
    group.publishes(publisher, 1);
    group.publishes(publisher, 2);
    group.commit();
    let (attach, held) = (consumer(7), Vec::new());
    group.claims(late, 1, vec![Claim { attach, held }]);
    assert_eq!(group.delivered(), []);
    let settles = vec![
        settlement(QUEUE, Settle::Ack, 1, 1, 1),
        settlement(QUEUE, Settle::Requeue, 2, 2, 1),
    ];
    group.hears(late, settles_batch(1, settles, SettleMode::Prompt));
    group.commit();
    assert_eq!(group.delivered(), [(late, 2)]);
    assert_eq!(group.messages(), 1);
}

/// Records a session's messages to its leader.
#[derive(Default)]
struct Line(Mutex<Vec<ToLeader>>);

impl Transport for Line {
    fn await_end_of_turn(&self, _: GroupId) -> bool {
        false
    }

    fn send(&self, _: Leader, _: GroupId, _: SessionId, up: ToLeader) {
        self.0.lock().push(up);
    }

    fn wake(&self, _: Vec<Waiter>) {}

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

    fn relieve(&self, _: GroupId) -> bool {
        false
    }
}

/// A client's connection.
#[derive(Default)]
struct Client(Mutex<Vec<Seq>>);

impl Link for Client {
    fn room(&self) -> usize {
        1 << 20
    }

    fn deliver(&self, deliveries: &mut Vec<Delivery>) {
        let seqs = deliveries.drain(..).map(|delivery| delivery.seq);
        self.0.lock().extend(seqs);
    }

    fn wait_room(&self, _: Waiter) -> bool {
        false
    }

    fn cancelled(&self, _: u64) {}
}

/// A session with a consumer of [`QUEUE`] for `client`, and its messages to the leader.
fn consuming(
    group: &Group,
    id: SessionId,
    client: &Arc<Client>,
    no_ack: bool,
) -> (GroupSession, Arc<Line>, Arc<PendingReply>) {
    let line = Arc::new(Line::default());
    let consumes = GroupSession::new(id, GroupId(256), line.clone() as Arc<dyn Transport>);
    consumes.set_leader(Some(group.leader));
    let spec = ConsumerSpec {
        no_ack,
        ..ConsumerSpec::new(client.clone(), 1)
    };
    let ticket = PendingReply::new(Question::Attach, Arc::default());
    consumes.attach(QUEUE, spec, false, &ticket);
    group.hears_all(id, &line);
    (consumes, line, ticket)
}

/// A message that is settled when it is sent would be lost with the link or the leader.
#[test]
fn no_ack_delivery_is_kept_until_it_arrives() {
    let group = Group::leading(&[1, 2].map(NodeId));
    let (publisher, id) = (session(NodeId(1), 1), session(NodeId(2), 1));
    group.claims(publisher, 0, Vec::new());
    let client = Arc::new(Client::default());
    let (consumes, line, _ticket) = consuming(&group, id, &client, true);
    group.publishes(publisher, 1);
    group.commit();
    assert_eq!(group.messages(), 1);
    group.told_to(&consumes, id);
    assert_eq!(*client.0.lock(), [1]);
    group.hears_all(id, &line);
    group.commit();
    assert_eq!(group.messages(), 0);
}

/// A new leader may have delivered the same message to another consumer.
#[test]
fn nothing_is_delivered_without_a_leader_lease() {
    let (group, session) = claimed();
    let (request, attach) = (1, consumer(7));
    group.hears(session, attach_request(request, attach));
    group.world.lacks_lease.store(true, Ordering::Relaxed);
    group.publishes(session, 1);
    group.commit();
    group.group.retry_blocked_actions();
    assert_eq!(group.delivered(), []);
    group.world.lacks_lease.store(false, Ordering::Relaxed);
    group.group.retry_blocked_actions();
    assert_eq!(group.delivered(), [(session, 1)]);
}

/// A new leader may have delivered later offsets. The old one would clamp the offset to its own
/// end, and repeat messages.
#[test]
fn no_stream_reader_starts_without_a_leader_lease() {
    let (group, session) = claimed();
    group.world.lacks_lease.store(true, Ordering::Relaxed);
    let attach = Attach {
        queue: STREAM,
        start: Some(Start::From(9)),
        ..consumer(7)
    };
    group.hears(session, attach_request(1, attach));
    group.group.retry_blocked_actions();
    let is_told = || {
        let told = group.world.told.lock();
        let mut told = told.iter().map(|(_, down)| down);
        told.any(|down| matches!(down, FromLeader::Attached { .. }))
    };
    assert!(!is_told());
    group.world.lacks_lease.store(false, Ordering::Relaxed);
    group.group.retry_blocked_actions();
    assert!(is_told());
}

impl Group {
    /// A leader with a valid lease, whose reads need a confirmation.
    fn with_followers() -> (Group, SessionId) {
        let (group, session) = claimed();
        group.world.told.lock().clear();
        *group.world.confirmations.lock() = Some(0);
        (group, session)
    }

    fn take_replies(&self) -> usize {
        std::mem::take(&mut *self.world.told.lock()).len()
    }

    fn confirm(&self) {
        self.group.leadership_confirmed(self.leader, NOW_MS);
    }
}

fn attach_to_stream() -> ToLeader {
    let attach = Attach {
        queue: STREAM,
        start: Some(Start::From(9)),
        ..consumer(7)
    };
    attach_request(1, attach)
}

/// Followers whose connections are refused elect another leader while the lease is valid.
#[test]
fn no_read_is_answered_by_the_lease_alone() {
    use ToLeader::{Backlog, Counts, Get, Purge};
    use leveret_queue::StreamQuery;
    let (request, queue, holder, key, touch) = (1, QUEUE, None, 7, false);
    let of_stream = |query| ToLeader::StreamQuery {
        request,
        queue: STREAM,
        query,
    };
    let reads = [
        Get {
            request,
            queue,
            holder,
        },
        Counts {
            request,
            queue,
            touch,
        },
        Backlog {
            request,
            queue,
            key,
        },
        Purge { request, queue },
        of_stream(StreamQuery::Stats),
        of_stream(StreamQuery::Offset("reader".into())),
        of_stream(StreamQuery::Sequence("publisher".into())),
        attach_to_stream(),
    ];
    for read in reads {
        let (group, session) = Group::with_followers();
        (group.group).receive(session, group.leader, read.clone(), NOW_MS);
        group.commit();
        assert_eq!(group.take_replies(), 0, "{read:?}");
        group.confirm();
        assert_eq!(group.take_replies(), 1, "{read:?}");
    }
}

#[test]
fn reads_share_a_confirmation_that_began_after_them_and_delay_no_delivery() {
    let (group, session) = Group::with_followers();
    group.consumes(session, 7, QUEUE);
    for _ in 0..4 {
        group.hears(session, counts());
    }
    group.publishes(session, 1);
    group.commit();
    assert_eq!(group.delivered(), [(session, 1)]);
    group.confirm();
    assert_eq!(group.take_replies(), 1);
    group.confirm();
    assert_eq!(group.take_replies(), 3);
    assert_eq!(*group.world.confirmations.lock(), Some(2));
}

#[test]
fn confirmation_of_an_earlier_era_answers_no_read() {
    let (mut group, session) = Group::with_followers();
    let earlier = group.leader;
    group.leads(&[NodeId(2)]);
    group.claims(session, 0, Vec::new());
    group.commit();
    group.take_replies();
    group.hears(session, counts());
    group.group.leadership_confirmed(earlier, NOW_MS);
    assert_eq!(group.take_replies(), 0);
    group.confirm();
    assert_eq!(group.take_replies(), 1);
}

#[test]
fn stream_reader_that_leaves_before_its_confirmation_is_not_left_behind() {
    let (group, session) = Group::with_followers();
    group.hears(session, attach_to_stream());
    group.hears(session, ToLeader::Release { key: 7 });
    group.confirm();
    let view = group.group.view(STREAM).expect("it leads");
    assert_eq!(view.depth.consumers, 0);
}

/// Other consumers receive the message.
#[test]
fn held_delivery_is_not_sent_to_a_lost_node() {
    let (group, silent) = claimed();
    group.consumes(silent, 7, QUEUE);
    group.world.lacks_lease.store(true, Ordering::Relaxed);
    group.publishes(silent, 1);
    group.commit();
    group.group.node_down(NodeId(2), NOW_MS);
    group.world.lacks_lease.store(false, Ordering::Relaxed);
    group.group.retry_blocked_actions();
    assert_eq!(group.delivered(), []);
}

/// Otherwise a declare would succeed just before the queue is deleted.
#[test]
fn requests_for_an_expired_queue_wait_for_its_delete() {
    let (group, session) = claimed();
    group.group.tick(NOW_MS + EXPIRES_MS);
    assert_eq!(*group.world.unused.lock(), [EXPIRING]);
    let (request, queue, touch) = (1, EXPIRING, true);
    let asked = ToLeader::Counts {
        request,
        queue,
        touch,
    };
    group.hears(session, asked);
    let answers = || {
        let told = std::mem::take(&mut *group.world.told.lock());
        let of = |(_, down): &(SessionId, FromLeader)| matches!(down, FromLeader::Counts { .. });
        told.iter().filter(|told| of(told)).count()
    };
    assert_eq!(answers(), 0);
    group.group.delete_finished(EXPIRING, NOW_MS + EXPIRES_MS);
    assert_eq!(answers(), 1);
}

/// Simulation seed 1130408. The old leader's proposal would delete a queue that is in use again.
#[test]
fn next_leader_does_not_serve_an_unused_queue_whose_delete_is_in_flight() {
    for queue in [EXPIRING, SHORT_LIVED] {
        let (mut group, client) = claimed();
        let other = session(NodeId(1), 1);
        group.claims(other, 0, Vec::new());
        if queue == EXPIRING {
            group.group.tick(NOW_MS + EXPIRES_MS);
        } else {
            group.consumes(other, 7, queue);
            group.hears(other, ToLeader::Release { key: 7 });
        }
        let next_step = |group: &Group| {
            assert_eq!(std::mem::take(&mut *group.world.unused.lock()), [queue]);
            group
                .group
                .prepare_delete(queue, false, NOW_MS + EXPIRES_MS)
        };
        assert_eq!(next_step(&group), DeleteStep::AwaitCommit);
        group.commit();
        assert_eq!(next_step(&group), DeleteStep::Propose);

        group.leads(&[NodeId(2)]);
        group.claims(client, 0, Vec::new());
        let declare = ToLeader::Counts {
            request: 1,
            queue,
            touch: true,
        };
        group.hears(client, declare);
        assert_eq!(told_of_delete(&group), []);
        assert_eq!(next_step(&group), DeleteStep::Propose);
        group.group.remove(queue, NOW_MS);
        assert!(group.group.delete_finished(queue, NOW_MS));
        assert_eq!(told_of_delete(&group), [(false, 0)]);
    }
}

#[test]
fn restarted_expiry_keeps_a_queue_for_one_more_period() {
    let (group, _) = claimed();
    group.claims(session(NodeId(1), 1), 0, Vec::new());
    for (periods, step) in [(1, DeleteStep::Keep), (2, DeleteStep::AwaitCommit)] {
        let now_ms = NOW_MS + periods * EXPIRES_MS;
        group.group.tick(now_ms);
        assert_eq!(std::mem::take(&mut *group.world.unused.lock()), [EXPIRING]);
        if periods == 1 {
            group.group.restart_expiry(EXPIRING, now_ms);
        }
        assert_eq!(group.group.prepare_delete(EXPIRING, false, now_ms), step);
        group.group.delete_finished(EXPIRING, now_ms);
    }
}

/// The metadata can revive a delay queue, and then refuse its delete.
#[test]
fn delete_of_an_ending_queue_can_be_given_up() {
    let (group, _) = claimed();
    group.claims(session(NodeId(1), 1), 0, Vec::new());
    let ending = Settings {
        expires_ms: Some(0),
        ..Settings::default()
    };
    group.group.update(QUEUE, ending, NOW_MS);
    let step = group.group.prepare_delete(QUEUE, false, NOW_MS);
    assert_eq!(step, DeleteStep::Propose);
    assert!(group.group.delete_finished(QUEUE, NOW_MS));
}

/// The delete would not wait for the dead letter to arrive.
#[test]
fn next_leader_makes_no_dead_letter_in_a_queue_that_is_being_deleted() {
    for is_deleted in [false, true] {
        let (mut group, client) = claimed();
        group.claims(session(NodeId(1), 1), 0, Vec::new());
        if is_deleted {
            group.hears(client, delete(DELAY, false));
            group.commit();
        }
        group.leads(&[NodeId(2)]);
        group.claims(client, 0, Vec::new());
        group.publishes_to(DELAY, client, 1);
        group.commit();
        group.expires_messages();
        assert_eq!(group.world.dead.lock().is_empty(), is_deleted);
    }
}

/// A new leader has no record of its predecessor's delete, which the declaring node may not have
/// applied yet.
#[test]
fn declare_of_a_deleted_queue_waits_until_all_nodes_know() {
    let (group, session) = claimed();
    group.group.remove(EXPIRING, NOW_MS);
    let (request, queue, touch) = (1, EXPIRING, true);
    let declare = ToLeader::Counts {
        request,
        queue,
        touch,
    };
    group.hears(session, declare);
    assert_eq!(told_of_delete(&group), []);
    assert_eq!(*group.world.unused.lock(), [EXPIRING]);
    group.group.delete_finished(EXPIRING, NOW_MS);
    assert_eq!(told_of_delete(&group), [(false, 0)]);
}

/// The reply to a delete: the messages deleted, or the messages and consumers that prevent it.
fn told_of_delete(group: &Group) -> Vec<(bool, u64)> {
    let told = std::mem::take(&mut *group.world.told.lock());
    let answers = told.into_iter().filter_map(|(_, down)| match down {
        FromLeader::Removed { messages, .. } => Some((true, messages)),
        FromLeader::Counts {
            ready, consumers, ..
        } => Some((false, ready + u64::from(consumers))),
        _ => None,
    });
    answers.collect()
}

fn delete(queue: QueueId, if_empty: bool) -> ToLeader {
    ToLeader::Delete {
        request: 1,
        queue,
        if_empty,
        if_unused: !if_empty,
    }
}

/// Takes the numbers of the batches that were reported with refused publishes.
fn refused_batches(group: &Group) -> Vec<u64> {
    let mut batches = Vec::new();
    group.world.told.lock().retain(|(_, down)| {
        let FromLeader::Committed { refused, .. } = down else {
            return true;
        };
        batches.extend(refused.iter().map(|refused| refused.batch));
        false
    });
    batches
}

/// Otherwise confirmed messages would be deleted with the queue.
#[test]
fn publishes_are_refused_during_and_after_a_conditional_delete() {
    for if_empty in [true, false] {
        let (mut group, deletes) = claimed();
        let publisher = session(NodeId(1), 1);
        group.claims(publisher, 0, Vec::new());
        group.hears(deletes, delete(QUEUE, if_empty));
        group.publishes(publisher, 1);
        // A publish for another queue does not wait.
        group.publishes_to(SINGLE, publisher, 2);
        group.commit();
        assert_eq!(*group.world.unused.lock(), [QUEUE]);
        assert_eq!((group.last_number(publisher), group.messages()), (2, 0));
        assert_eq!(refused_batches(&group), [1]);
        // An earlier leader's proposal may still be in flight.
        assert!(!group.group.delete_finished(QUEUE, NOW_MS));
        group.group.retry_delete(QUEUE);
        assert_eq!(*group.world.unused.lock(), [QUEUE, QUEUE]);
        assert_eq!(told_of_delete(&group), []);
        group.group.remove(QUEUE, NOW_MS);
        assert!(group.group.delete_finished(QUEUE, NOW_MS));
        assert_eq!(told_of_delete(&group), [(true, 0)]);
        group.publishes(publisher, 3);
        group.commit();
        assert_eq!(refused_batches(&group), [3]);
        group.leads(&[]);
        let late = session(NodeId(3), 1);
        group.claims(late, 0, Vec::new());
        group.publishes(late, 1);
        group.commit();
        assert_eq!(refused_batches(&group), [1]);
    }
}

/// A fanout would otherwise fail whenever one of its temporary queues ends.
#[test]
fn publish_that_meets_an_unconditional_delete_is_confirmed() {
    let (mut group, publisher) = claimed();
    group.group.remove(QUEUE, NOW_MS);
    group.publishes(publisher, 1);
    group.commit();
    group.leads(&[]);
    let late = session(NodeId(3), 1);
    group.claims(late, 0, Vec::new());
    group.publishes(late, 1);
    group.commit();
    assert_eq!(
        [publisher, late].map(|from| group.last_number(from)),
        [1, 1]
    );
    assert!(refused_batches(&group).is_empty());
}

/// Otherwise the old leader's delete would remove messages that the new leader confirmed.
#[test]
fn the_next_leader_knows_that_a_queue_is_being_deleted() {
    let (publisher, consumer) = (session(NodeId(1), 1), session(NodeId(2), 1));
    for (if_empty, is_from_checkpoint) in [(true, false), (false, false), (true, true)] {
        let (mut group, deletes) = claimed();
        group.claims(publisher, 0, Vec::new());
        group.hears(deletes, delete(QUEUE, if_empty));
        assert!(group.world.unused.lock().is_empty(), "not in the log yet");
        group.commit();
        assert_eq!(std::mem::take(&mut *group.world.unused.lock()), [QUEUE]);
        if is_from_checkpoint {
            let checkpoint = group.group.checkpoint();
            group.group.restore(&checkpoint).expect("a checkpoint");
        }
        group.leads(&[]);
        // The old leader may have failed before it proposed the delete.
        assert_eq!(*group.world.unused.lock(), [QUEUE]);
        assert_eq!(
            group.group.prepare_delete(QUEUE, false, NOW_MS),
            DeleteStep::Propose
        );
        group.world.told.lock().clear();
        group.claims(publisher, 0, Vec::new());
        group.claims(consumer, 0, Vec::new());
        group.publishes(publisher, 1);
        group.consumes(consumer, 7, QUEUE);
        group.hears(deletes, delete(QUEUE, if_empty));
        group.commit();
        assert_eq!(refused_batches(&group), [1]);
        assert!(group.world.told.lock().is_empty());
        group.group.remove(QUEUE, NOW_MS);
        group.group.delete_finished(QUEUE, NOW_MS);
        group.commit();
        assert_eq!((group.last_number(publisher), group.messages()), (1, 0));
        assert_eq!(told_of_delete(&group), [(true, 0)]);
    }
}

#[test]
fn next_leader_ignores_an_uncommitted_delete() {
    let (mut group, deletes) = claimed();
    group.claims(session(NodeId(1), 1), 0, Vec::new());
    group.hears(deletes, delete(QUEUE, true));
    group.world.proposed.lock().clear();
    group.leads(&[]);
    group.claims(deletes, 0, Vec::new());
    group.publishes(deletes, 1);
    group.commit();
    assert_eq!(group.messages(), 1);
    assert!(group.world.unused.lock().is_empty());
}

#[test]
fn queue_with_a_message_in_flight_is_not_empty() {
    let (group, deletes) = claimed();
    let publisher = session(NodeId(1), 1);
    group.claims(publisher, 0, Vec::new());
    group.publishes(publisher, 1);
    group.hears(deletes, delete(QUEUE, true));
    assert_eq!(told_of_delete(&group), [(false, 1)]);
    group.commit();
    group.hears(deletes, delete(QUEUE, true));
    assert_eq!(told_of_delete(&group), [(false, 1)]);
    assert!(group.world.unused.lock().is_empty());
}

#[test]
fn no_consumer_attaches_during_a_delete_if_unused() {
    let (group, deletes) = claimed();
    let other = session(NodeId(1), 1);
    group.claims(other, 0, Vec::new());
    group.publishes(other, 1);
    group.commit();
    group.hears(deletes, delete(QUEUE, false));
    group.consumes(other, 7, QUEUE);
    assert_eq!(group.messages(), 1);
    assert_eq!(group.delivered(), []);
    group.group.remove(QUEUE, NOW_MS);
    group.group.delete_finished(QUEUE, NOW_MS);
    let told = std::mem::take(&mut *group.world.told.lock());
    let is_gone = |down: &FromLeader| matches!(down, FromLeader::Ended { request: 7 });
    assert!(told.iter().any(|(_, down)| is_gone(down)), "{told:?}");
    // A queue with a consumer is not deleted.
    group.consumes(other, 8, SINGLE);
    group.world.told.lock().clear();
    group.hears(deletes, delete(SINGLE, false));
    assert_eq!(told_of_delete(&group), [(false, 1)]);
}

/// A node's loss is reported once. If the leader missed it, no queue of the group would ever
/// expire.
#[test]
fn node_lost_during_leader_start_is_not_awaited() {
    let mut group = Group::new();
    let mut lost = None;
    group.leads_with(|group| {
        let up = [2].map(NodeId).into();
        let (group, (told, waits)) = (Arc::clone(group), mpsc::channel());
        lost = Some(std::thread::spawn(move || {
            group.stop_awaiting(NodeId(2), NOW_MS);
            let _ = told.send(());
        }));
        // This call ends only if it does not wait for the leader's start.
        let _ = waits.recv_timeout(Duration::from_millis(100));
        up
    });
    lost.expect("a thread").join().expect("its end");
    group.group.nodes_up(Vec::new(), NOW_MS);
    assert!(group.group.is_unused(EXPIRING));
}

/// The attach reply can be lost with a link, while later deliveries follow the same leader's next
/// announcement.
#[test]
fn a_consumer_gets_nothing_before_it_is_attached() {
    let group = Group::leading(&[1, 2].map(NodeId));
    let (publisher, id) = (session(NodeId(1), 1), session(NodeId(2), 1));
    group.claims(publisher, 0, Vec::new());
    let client = Arc::new(Client::default());
    let (consumes, _line, _ticket) = consuming(&group, id, &client, false);
    group.publishes(publisher, 1);
    group.commit();
    let told = std::mem::take(&mut *group.world.told.lock());
    let (answers, deliveries): (Vec<FromLeader>, Vec<FromLeader>) = told
        .into_iter()
        .filter_map(|(to, down)| (to == id).then_some(down))
        .partition(|down| matches!(down, FromLeader::Attached { .. }));
    assert_eq!((answers.len(), deliveries.is_empty()), (1, false));
    for down in deliveries {
        consumes.receive(group.leader, down);
    }
    assert!(client.0.lock().is_empty());
    for answer in answers {
        consumes.receive(group.leader, answer);
    }
    group.publishes(publisher, 2);
    group.commit();
    group.told_to(&consumes, id);
    assert_eq!(*client.0.lock(), [2]);
}

/// The new leader reports the commits of the old one, with exactly the refusals that they had.
#[test]
fn refusals_survive_a_leader_change() {
    let mut group = Group::leading(&[NodeId(2)]);
    let session = session(NodeId(2), 1);
    group.claims(session, 0, Vec::new());
    for number in 1..=3 {
        group.publishes_to(FULL, session, number);
    }
    group.commit();
    let answers = |group: &Group| {
        let told = std::mem::take(&mut *group.world.told.lock());
        let answer = |(_, down)| match down {
            FromLeader::Committed { refused, .. } => Some(refused),
            _ => None,
        };
        let answers = told.into_iter().filter_map(answer);
        answers.flatten().collect::<Vec<_>>()
    };
    let refusal = |batch, is_outcome_unknown| RefusedPublishes {
        batch,
        ops: vec![0],
        is_outcome_unknown,
    };
    let refused = [2, 3].map(|batch| refusal(batch, false));
    assert_eq!(answers(&group), refused);
    // The next leader would read the message from a journal, and this test has none.
    let (request, queue) = (1, FULL);
    group.hears(session, ToLeader::Purge { request, queue });
    group.commit();
    group.leads(&[NodeId(2)]);
    group.claims(session, 3, Vec::new());
    for number in 1..=3 {
        group.publishes_to(FULL, session, number);
    }
    assert_eq!(answers(&group), refused);

    // A follower that installed a snapshot does not know the refusals, so it confirms nothing.
    let replica = Replica::clone(&group.group.pin_replica());
    group.group.replace(replica);
    group.leads(&[NodeId(2)]);
    group.claims(session, 3, Vec::new());
    for number in 1..=3 {
        group.publishes_to(FULL, session, number);
    }
    // The queue took the first message, so a dead letter's retry needs the redelivered flag.
    let unknown = [1, 2, 3].map(|batch| refusal(batch, true));
    assert_eq!(answers(&group), unknown);
}

/// A publishing session, and its messages to the leader.
struct Publisher {
    id: SessionId,
    session: GroupSession,
    line: Arc<Line>,
}

impl Publisher {
    fn new(group: &Group) -> Publisher {
        let (id, line) = (session(NodeId(2), 1), Arc::new(Line::default()));
        let session = GroupSession::new(id, GroupId(256), line.clone() as Arc<dyn Transport>);
        session.set_leader(Some(group.leader));
        Publisher { id, session, line }
    }

    /// Returns the refused messages, once the batch is committed.
    fn publishes(&self, queue: QueueId) -> Refused {
        let (mut entry, refused) = (EntryBuilder::default(), Refused::default());
        entry.enqueue(&[queue], &message(), true);
        self.session.submit(Some(entry), &[], None, Some(&refused));
        refused
    }

    /// Passes all messages to the leader, commits them, and passes the replies back.
    fn is_heard(&self, group: &Group) {
        group.hears_all(self.id, &self.line);
        group.commit();
        group.told_to(&self.session, self.id);
    }

    /// Replaces the link to the leader.
    fn claims_again(&self, group: &Group) {
        self.session.set_leader(None);
        self.session.set_leader(Some(group.leader));
    }
}

/// Refusals must outlast the link on which the batch arrived.
#[test]
fn publish_refused_during_a_reattach_is_not_confirmed() {
    let group = Group::leading(&[NodeId(2)]);
    let publisher = Publisher::new(&group);
    let [_, refused] = [(); 2].map(|()| publisher.publishes(FULL));
    group.hears_all(publisher.id, &publisher.line);
    publisher.claims_again(&group);
    // The entry is applied between the reattach and the next message.
    let claim = publisher.line.0.lock().remove(0);
    group.hears(publisher.id, claim);
    group.commit();
    group.told_to(&publisher.session, publisher.id);
    publisher.is_heard(&group);
    assert_eq!(publisher.session.committed(), 2);
    assert_eq!(*refused.lock(), [0]);
}

/// A later batch's reply can arrive on the new link before the leader's announcement. It must not
/// confirm the refused batch.
#[test]
fn publish_is_not_confirmed_when_its_refusal_is_lost() {
    let group = Group::leading(&[NodeId(2)]);
    let publisher = Publisher::new(&group);
    let [_, refused] = [(); 2].map(|()| publisher.publishes(FULL));
    group.hears_all(publisher.id, &publisher.line);
    group.commit();
    group.world.told.lock().clear();
    publisher.publishes(QUEUE);
    publisher.is_heard(&group);
    assert_eq!(publisher.session.committed(), 0);
    publisher.claims_again(&group);
    publisher.is_heard(&group);
    assert_eq!(publisher.session.committed(), 3);
    assert_eq!(*refused.lock(), [0]);
}

#[test]
fn session_with_two_consumers_receives_in_queue_order() {
    let group = Group::leading(&[2, 3].map(NodeId));
    let (one, other) = (session(NodeId(2), 1), session(NodeId(3), 1));
    for of in [one, other] {
        group.claims(of, 0, Vec::new());
    }
    group.commit();
    // The round-robin order is: first consumer, the other session, second consumer.
    for (of, key) in [(one, 1), (other, 1), (one, 2)] {
        let (request, attach) = (key, consumer(key));
        group.hears(of, attach_request(request, attach));
    }
    group.delivered();
    group.publishes_many(9, QUEUE, one, 1);
    group.commit();
    let of_one = |(to, seq): (SessionId, Seq)| (to == one).then_some(seq);
    let got: Vec<Seq> = group.delivered().into_iter().filter_map(of_one).collect();
    assert_eq!(got, [1, 3, 4, 6, 7, 9]);
}

/// The first consumer with credit must not receive the whole backlog.
#[test]
fn consumers_that_are_asked_for_credit_share_the_backlog() {
    let group = Group::leading(&[2, 3, 4].map(NodeId));
    let workers = [2, 3, 4].map(|node| session(NodeId(node), 1));
    for worker in workers {
        group.claims(worker, 0, Vec::new());
    }
    group.commit();
    for worker in workers {
        let attach = Attach {
            shared: true,
            ..consumer(1)
        };
        let request = 1;
        group.hears(worker, attach_request(request, attach));
    }
    let gets = |(worker, slots)| {
        let answer = match slots {
            0 => ToLeader::WindowFull { key: 1 },
            _ => ToLeader::Grant { key: 1, slots },
        };
        group.hears(worker, answer);
        let got = group.delivered().into_iter();
        got.map(|(to, seq)| (to.node, seq)).collect::<Vec<_>>()
    };
    let [first, second, third] = workers;
    group.publishes_many(6, QUEUE, first, 1);
    group.commit();
    assert_eq!(gets((first, 8)), [(NodeId(2), 1), (NodeId(2), 2)]);
    assert_eq!(gets((second, 8)), [(NodeId(3), 3), (NodeId(3), 4)]);
    assert_eq!(gets((third, 8)), [(NodeId(4), 5), (NodeId(4), 6)]);
    // The share of a consumer without credit goes to the others.
    group.publishes_many(3, QUEUE, first, 2);
    group.commit();
    assert_eq!(gets((first, 0)), []);
    assert_eq!(gets((second, 8)), [(NodeId(3), 7), (NodeId(3), 8)]);
    assert_eq!(gets((third, 8)), [(NodeId(4), 9)]);
}

#[test]
fn session_forgets_the_gets_of_a_deleted_queue() {
    let (group, session) = claimed();
    let attach = Attach {
        passive: true,
        ..consumer(1)
    };
    group.hears(session, attach_request(1, attach));
    group.world.told.lock().clear();
    group.group.remove(QUEUE, NOW_MS);
    let told = group.world.told.lock();
    let gone = |down: &FromLeader| matches!(down, FromLeader::Cancelled { key: 1 });
    assert!(told.iter().any(|(_, down)| gone(down)), "{told:?}");
}

/// The node's clients are still connected, and must keep their queues.
#[test]
fn consumers_of_an_unreachable_node_count_until_it_is_down() {
    let group = Group::leading(&[1, 2].map(NodeId));
    let (alive, silent) = (session(NodeId(1), 1), session(NodeId(2), 1));
    group.claims(alive, 0, Vec::new());
    group.claims(silent, 0, Vec::new());
    group.consumes(silent, 7, SHORT_LIVED);
    group.consumes(silent, 8, EXPIRING);
    group.group.node_down(NodeId(2), NOW_MS);
    group.group.tick(NOW_MS + EXPIRES_MS);
    assert!(group.deleted().is_empty());
    // Other queues are not affected.
    assert!(group.group.is_unused(QUEUE));
    group.group.nodes_up(vec![alive], NOW_MS);
    assert_eq!(group.deleted(), [SHORT_LIVED]);
    group.group.tick(NOW_MS + 2 * EXPIRES_MS);
    assert_eq!(group.deleted(), [EXPIRING]);
}

#[test]
fn returning_node_keeps_only_the_consumers_that_it_reattaches() {
    for is_consumed in [true, false] {
        let (group, back) = claimed();
        group.claims(session(NodeId(1), 1), 0, Vec::new());
        group.consumes(back, 7, SHORT_LIVED);
        group.group.node_down(NodeId(2), NOW_MS);
        let attach = Attach {
            queue: SHORT_LIVED,
            ..consumer(7)
        };
        let held = Vec::new();
        let claims = is_consumed.then_some(Claim { attach, held });
        // The leader waits until the reattach is complete.
        group.claims(back, 1, claims.into_iter().collect());
        assert!(group.deleted().is_empty());
        group.settles(back, 1, NOW_MS);
        assert_eq!(group.deleted().is_empty(), is_consumed);
    }
}

/// A new leader does not know the consumers of an unreachable node.
#[test]
fn new_leader_deletes_no_queue_that_an_unreachable_node_may_consume() {
    let mut group = Group::leading(&[1, 2].map(NodeId));
    let (alive, silent) = (session(NodeId(1), 1), session(NodeId(2), 1));
    group.claims(alive, 0, Vec::new());
    group.claims(silent, 0, Vec::new());
    group.consumes(silent, 7, SHORT_LIVED);
    group.leads(&[NodeId(1)]);
    group.claims(alive, 0, Vec::new());
    assert!(group.deleted().is_empty());
    group.hears(alive, delete(QUEUE, false));
    assert_eq!(told_of_delete(&group), [(false, 1)]);
    group.group.nodes_up(vec![alive], NOW_MS);
    assert_eq!(group.deleted(), [SHORT_LIVED]);
    group.hears(alive, delete(QUEUE, false));
    group.commit();
    assert_eq!(*group.world.unused.lock(), [QUEUE]);
}

/// The consumer stays the active one, and its auto-delete queues stay.
#[test]
fn reattach_over_a_new_link_keeps_the_consumers() {
    let mut group = Group::leading(&[1, 2].map(NodeId));
    let (holder, next) = (session(NodeId(2), 1), session(NodeId(1), 1));
    group.claims(holder, 0, Vec::new());
    group.claims(next, 0, Vec::new());
    group.consumes(holder, 7, SINGLE);
    group.consumes(next, 8, SINGLE);
    group.consumes(holder, 9, SHORT_LIVED);
    group.world.told.lock().clear();
    let claims = |queues: &[(u64, QueueId)]| -> Vec<Claim> {
        let claim = |&(key, queue): &(u64, QueueId)| Claim {
            attach: Attach {
                queue,
                before: Some(Standing {
                    arrival: key,
                    active: key == 7,
                }),
                ..consumer(key)
            },
            held: Vec::new(),
        };
        queues.iter().map(claim).collect()
    };
    let of_holder = [(7, SINGLE), (9, SHORT_LIVED)];
    group.claims(holder, 0, claims(&of_holder));
    if group.group.leader_term() == LastingTerm(0) {
        group.leads(&[1, 2].map(NodeId));
        group.claims(next, 0, claims(&[(8, SINGLE)]));
        group.claims(holder, 0, claims(&of_holder));
    }
    group.publishes_to(SINGLE, next, 1);
    group.commit();
    assert_eq!(group.delivered(), [(holder, 1)]);
    assert!(group.world.unused.lock().is_empty());
}

/// The consumer attached to the old leader, whose reply was lost. The queue must keep its messages.
#[test]
fn queue_with_a_pending_consume_is_not_unused() {
    let mut group = Group::leading(&[NodeId(2)]);
    let (id, line) = (session(NodeId(2), 1), Arc::new(Line::default()));
    let consumes = GroupSession::new(id, GroupId(256), line.clone() as Arc<dyn Transport>);
    let spec = ConsumerSpec::new(Arc::new(()), 1);
    let ticket = PendingReply::new(Question::Attach, Arc::default());
    consumes.attach(SHORT_LIVED, spec, false, &ticket);
    for _ in 0..2 {
        consumes.set_leader(Some(group.leader));
        group.group.nodes_up(vec![id], NOW_MS);
        let said = std::mem::take(&mut *line.0.lock());
        for up in said {
            group.hears(id, up);
            assert!(group.deleted().is_empty());
        }
        group.commit();
        assert!(group.group.pin_replica().was_used(SHORT_LIVED));
        group.leads(&[NodeId(2)]);
    }
}

/// A new leader may have consumers of the queue.
#[test]
fn no_queue_is_unused_without_a_leader_lease() {
    let (group, consumes) = claimed();
    group.claims(session(NodeId(1), 1), 0, Vec::new());
    group.consumes(consumes, 7, SHORT_LIVED);
    group.world.lacks_lease.store(true, Ordering::Relaxed);
    group.hears(consumes, ToLeader::Release { key: 7 });
    group.group.retry_blocked_actions();
    assert!(group.deleted().is_empty());
    group.world.lacks_lease.store(false, Ordering::Relaxed);
    group.group.retry_blocked_actions();
    assert_eq!(group.deleted(), [SHORT_LIVED]);
}

/// A new leader may have dead-lettered the message, or a consumer may have acknowledged it.
#[test]
fn no_dead_letter_leaves_without_a_leader_lease() {
    for is_deposed in [false, true] {
        let (group, publisher) = claimed();
        group.publishes_to(DELAY, publisher, 1);
        group.commit();
        group.world.lacks_lease.store(true, Ordering::Relaxed);
        group.expires_messages();
        assert!(group.world.dead.lock().is_empty());
        if is_deposed {
            group.group.step_down();
        }
        group.world.lacks_lease.store(false, Ordering::Relaxed);
        group.group.retry_blocked_actions();
        assert_eq!(group.world.dead.lock().is_empty(), is_deposed);
    }
}

/// Expiring the whole backlog at once would block the group for seconds.
#[test]
fn get_expires_a_large_backlog_in_slices() {
    let (group, own) = claimed();
    group.publishes_many(6000, DELAY, own, 1);
    group.commit();
    let answers = || {
        let told = std::mem::take(&mut *group.world.told.lock());
        let got = told
            .iter()
            .filter(|(_, down)| matches!(down, FromLeader::Got { .. } | FromLeader::Empty { .. }));
        got.count()
    };
    let ready = || group.group.view(DELAY).expect("it leads").depth.ready;
    let late_ms = NOW_MS + TTL_MS;
    let get = ToLeader::Get {
        request: 7,
        queue: DELAY,
        holder: None,
    };
    group.group.receive(own, group.leader, get, late_ms);
    assert_eq!(answers(), 0);
    assert!((1..6000).contains(&ready()));
    assert!(group.group.next_timer_ms() <= late_ms + 1);
    // The first dead letters wait for their horizon, and hold the others back.
    group.expires_messages();
    group.group.tick(late_ms + 1);
    assert_eq!((answers(), ready()), (1, 0));
}

/// A peer that cannot decode the reattach would close the connection at every attempt.
#[test]
fn single_active_consumer_by_policy_can_reattach() {
    let group = Group::leading(&[NodeId(2)]);
    let (id, client) = (session(NodeId(2), 1), Arc::new(Client::default()));
    let (consumes, line, _ticket) = consuming(&group, id, &client, false);
    let claims = |single_active_consumer| {
        let settings = Settings {
            durable: true,
            single_active_consumer,
            ..Settings::default()
        };
        group.group.update(QUEUE, settings, NOW_MS);
        group.told_to(&consumes, id);
        line.0.lock().clear();
        consumes.set_leader(None);
        consumes.set_leader(Some(group.leader));
        let claim = line.0.lock().remove(0);
        let mut sent = Vec::new();
        assert_eq!(
            claim.encode(&mut sent, leveret_cluster::version::NEWEST),
            None
        );
        match ToLeader::decode(&sent.into()) {
            Ok(ToLeader::Reattach { claims, .. }) => claims[0].attach.before,
            other => panic!("{other:?}"),
        }
    };
    let (arrival, active) = (1, true);
    assert_eq!(claims(true), Some(Standing { arrival, active }));
    assert_eq!(claims(false), None);
}

/// Otherwise the consumer would report itself as active to the next leader.
#[test]
fn deactivated_single_active_consumer_is_notified() {
    let group = Group::leading(&[1, 2].map(NodeId));
    let (next, back) = (session(NodeId(1), 1), session(NodeId(2), 1));
    group.claims(next, 0, Vec::new());
    group.claims(back, 0, Vec::new());
    group.consumes(back, 7, SINGLE);
    group.consumes(next, 8, SINGLE);
    group.group.node_down(NodeId(2), NOW_MS);
    group.world.told.lock().clear();
    let attach = Attach {
        queue: SINGLE,
        before: Some(Standing {
            arrival: 1,
            active: true,
        }),
        ..consumer(7)
    };
    let held = Vec::new();
    group.claims(back, 0, vec![Claim { attach, held }]);
    let told = std::mem::take(&mut *group.world.told.lock());
    let of_places = told.iter().filter_map(|(to, down)| match down {
        FromLeader::Standing { standing, .. } => Some((*to, standing.map(|s| s.active))),
        _ => None,
    });
    assert_eq!(of_places.collect::<Vec<_>>(), [(back, Some(false))]);
}

/// If the thread that creates a queue kept sending the replies of a busy group, all declares would
/// wait for that group.
#[test]
fn thread_that_sends_replies_hands_the_work_over() {
    let (group, session) = claimed();
    let world = &group.world;
    let busy = (Arc::downgrade(&group.group), group.leader);
    world.busy.set(busy).expect("the only one");
    let told = || world.told.lock().len();
    group.hears(session, counts());
    assert!(told() < BUSY_TOLD);
    while told() < BUSY_TOLD {
        group.group.pump();
    }
}

/// A new leader reads at most 8,192 of the messages that a reattach names in one step.
#[test]
fn large_reattach_is_read_in_slices_and_holds_its_session_back() {
    const COUNT: u64 = 18_000;
    let (mut group, from) = claimed();
    group.publishes_many(COUNT as usize, QUEUE, from, 1);
    let payload = group.world.proposed.lock().remove(0);
    let (journal, kind) = (
        group.group.store().journal(),
        leveret_storage::RecordKind::Entry,
    );
    let at = journal.append(kind, 0, GroupId(256), 0, 0, payload.clone(), false);
    let (at, entry) = (at.expect("appended"), (group.leader.term, 100));
    *group.index.lock() = 100;
    let applied = group.group.apply(entry, &payload, at, Location(0), NOW_MS);
    applied.expect("a well-formed entry");
    group.group.proposal_ended();
    let attach = || Attach {
        credit: InitialCredit::Bytes(1 << 30),
        ..consumer(7)
    };
    let (request, first) = (1, attach());
    group.hears(from, attach_request(request, first));
    group.commit();
    assert_eq!(group.delivered().len() as u64, COUNT);

    group.leads(&[NodeId(2)]);
    let held = Vec::from_iter(1..=COUNT / 2);
    let claims = vec![Claim {
        attach: attach(),
        held,
    }];
    group.hears(
        from,
        ToLeader::Reattach {
            next: 2,
            last: 2,
            asked: 0,
            claims,
        },
    );
    let acks = |number, first, count: u64| {
        let ack = settlement(QUEUE, Settle::Ack, first, first, count as u32);
        settles_batch(number, vec![ack], SettleMode::Prompt)
    };
    group.hears(from, acks(2, COUNT / 2 + 1, COUNT / 2 - 1));
    group.hears(from, acks(3, 1, COUNT / 2));
    assert_eq!(group.proposals(), 0);
    assert_eq!(group.group.next_timer_ms(), NOW_MS + 1);
    // The work outlasts the reattach timeout.
    for step in 1..=4 {
        group.group.tick(NOW_MS + step * 1500);
    }
    group.commit();
    group.commit();
    assert_eq!(group.delivered(), [(from, COUNT)]);
    assert_eq!((group.last_number(from), group.messages()), (3, 1));
}
