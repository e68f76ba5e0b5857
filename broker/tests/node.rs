//! A standalone node: queues that are created and deleted while in use, and paging on a full disk.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{BasicAck, BasicReject, QueueDeclare, TxCommit, TxSelect};
use leveret_body_store::BodyStore;
use leveret_bytes::{Location, NodeId, QueueId};
use leveret_config::Limit;
use leveret_node::{Node, Submission};
use leveret_queue::entry::EntryReader;
use leveret_queue::{EntryBuf, EntryBuilder, Message, NewMessage, Store};
use leveret_storage::disk::sim::SimDisk;
use leveret_storage::disk::{DirLock, Disk, DiskFile, Space};
use leveret_storage::{Journal, JournalConfig, SyncPolicy};
use parking_lot::Mutex;

use crate::wire;
use crate::wire::{Wire, declare};

fn client(node: &Arc<Node>) -> Wire {
    let mut wire = Wire::open(node);
    wire.open_channel(1);
    wire
}

/// Services that start together declare the same queues.
#[test]
fn visible_queue_accepts_messages() {
    let dir = tempfile::tempdir().unwrap();
    let node = wire::node(dir.path());
    let (next, names) = mpsc::channel::<String>();
    let (tell, told) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for name in names {
                let group = &node.queues().groups()
                    [node.queues().choose_group("/", &name, true, false).0 as usize - 1];
                let takes = loop {
                    if let Some(queue) = node.topology().queue("/", &name) {
                        break group.view(queue.id).is_some();
                    }
                    std::hint::spin_loop();
                };
                tell.send(takes).unwrap();
            }
        });
        let mut wire = client(&node);
        for number in 0..500 {
            let name = format!("q{number}");
            next.send(name.clone()).unwrap();
            let durable = QueueDeclare {
                durable: true,
                ..declare(&name)
            };
            wire.send(1, durable);
            wire.expect("queue.declare-ok");
            let takes = told.recv_timeout(Duration::from_secs(20)).unwrap();
            assert!(takes, "{name} was found before it was there");
        }
        drop(next);
    });
}

/// RabbitMQ allows larger bodies.
#[test]
fn a_body_fits_into_a_record() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = leveret_config::Config::default();
    config.node.data_dir = dir.path().to_path_buf();
    config.limits.max_message_size = 512 << 20;
    let (node, _) = crate::start_node(config, 1 << 30).unwrap();
    // The record also holds the properties and the earlier content of the entry.
    assert!(node.queues().message_bytes_max() + (8 << 20) < 256 << 20);
}

/// An unread queue has a message in every pager segment that other queues fill.
#[test]
fn sparse_pages_do_not_pin_segments() {
    const ROUNDS: usize = 40;
    const BUSY: usize = 100;
    let dir = tempfile::tempdir().unwrap();
    let mut config = leveret_config::Config::default();
    config.node.data_dir = dir.path().to_path_buf();
    config.journal.segment_size_bytes = 64 << 10;
    // All but the first messages of a queue go to disk.
    config.resources.memory_budget_bytes = Some(0);
    let (node, _) = crate::start_node(config, 1 << 30).unwrap();
    let node = Arc::new(node);
    let mut wire = client(&node);
    wire.declare(1, "unread");
    wire.declare(1, "busy");
    let mut unread = Vec::new();
    for number in 0..200 + ROUNDS {
        let body = number.to_string().into_bytes();
        wire.publish(1, "unread", &body);
        unread.push((body, false));
        // By then its new messages are paged out.
        let busy = if number < 200 { 0 } else { BUSY };
        for _ in 0..busy {
            wire.publish(1, "busy", &[b'.'; 1000]);
        }
    }
    assert_eq!(wire.drain(1, "busy").len(), ROUNDS * BUSY);
    let pager = node.store().pager();
    let segments = || pager.segments().len();
    let begun = Instant::now();
    // The segments exist once the pager's thread has written them.
    while pager.written() < pager.end() {
        assert!(begun.elapsed() < Duration::from_secs(20));
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(segments() > 30);
    while segments() > 12 {
        assert!(begun.elapsed() < Duration::from_secs(40), "{}", segments());
        node.storage().trim_pager();
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(wire.drain(1, "unread"), unread);
}

#[test]
fn basic_get_skips_a_large_expired_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let node = wire::node(dir.path());
    let mut wire = client(&node);
    wire.declare(1, "q");
    let queue = node.topology().queue("/", "q").cloned().unwrap();
    let expired = NewMessage {
        exchange: b"",
        routing_key: b"q",
        properties: &[0, 0],
        body: &[b"old"],
        persistent: false,
        expiration_ms: Some(1),
        priority: 0,
        time_ms: 0,
    };
    let mut entry = EntryBuilder::default();
    for _ in 0..20_000 {
        entry.enqueue(&[queue.id], &expired, false);
    }
    let mut groups = node.queues().groups().iter();
    let group = groups.find(|group| group.id() == queue.group).unwrap();
    let (_, follow_up) = group
        .publish_and_settle(Submission::unawaited(entry), node.now_ms())
        .unwrap();
    node.queues().run_follow_up(follow_up, node.now_ms());
    wire.publish(1, "q", b"new");
    assert!(node.queues().counts(&queue).0 > 10_000);
    let got = wire.get(1, "q").map(|came| came.body);
    assert_eq!(got, Some(b"new".to_vec()));
    assert!(wire.get(1, "q").is_none());
}

#[test]
fn a_queue_that_is_declared_again_as_it_expires_stays() {
    const EXPIRES_MS: u64 = 60_000;
    let dir = tempfile::tempdir().unwrap();
    let node = wire::node(dir.path());
    let mut wire = client(&node);
    let mut declare_it = || {
        let mut expiring: QueueDeclare = declare("q");
        expiring.arguments.insert("x-expires", EXPIRES_MS as i64);
        wire.send(1, expiring);
        wire.expect("queue.declare-ok");
    };
    declare_it();
    let mut now_ms = node.now_ms();
    for used_again in [true, false] {
        now_ms += 2 * EXPIRES_MS;
        let groups = node.queues().groups().iter();
        let expired: Vec<_> = groups.map(|group| group.tick(now_ms)).collect();
        if used_again {
            declare_it();
        }
        for after in expired {
            node.queues().run_follow_up(after, now_ms);
        }
        assert_eq!(node.topology().queue("/", "q").is_some(), used_again);
    }
}

/// Two workers take dead letters from one queue, and the second is the first to go on.
#[test]
fn dead_letters_keep_their_order_when_workers_overtake_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let node = wire::node(dir.path());
    let mut wire = client(&node);
    wire.declare(1, "dead");
    let mut source = declare("q");
    source.arguments.insert("x-message-ttl", 600_000_i64);
    source.arguments.insert("x-dead-letter-exchange", "");
    source.arguments.insert("x-dead-letter-routing-key", "dead");
    wire.send(1, source);
    wire.expect("queue.declare-ok");
    let mut follow_ups = Vec::new();
    for body in [b"1", b"2"] {
        wire.publish(1, "q", body);
        let later_ms = node.now_ms() + 700_000;
        follow_ups.extend(
            node.queues()
                .groups()
                .iter()
                .map(|group| group.tick(later_ms)),
        );
    }
    for follow_up in follow_ups.into_iter().rev() {
        node.queues().run_follow_up(follow_up, node.now_ms());
    }
    assert_eq!(
        wire.drain(1, "dead"),
        [b"1", b"2"].map(|body| (body.to_vec(), false))
    );
}

/// The entry that 0.2.0 wrote for a dead letter with 65,540 targets, of which `last` still exists.
fn overflowed_entry(last: u64, body: [u8; 6]) -> Vec<u8> {
    const COUNT: u32 = 65_540;
    let (wrapped, length) = (COUNT << 16, 32 + 2 * COUNT + 8);
    let header = [wrapped | 1, 1, 16 + length, 0];
    let op = [wrapped | 0x101, length, 6, 2, 0, 0, 0, 0];
    let mut entry = Vec::from_iter(header.into_iter().chain(op).flat_map(u32::to_le_bytes));
    entry.extend((0..COUNT).flat_map(|slot| (slot as u16).to_le_bytes()));
    entry.extend([0, 0].into_iter().chain(body));
    let queues = (1..COUNT).map(|at| last + u64::from(at)).chain([last]);
    entry.extend(queues.flat_map(|id| [id, 1]).flat_map(u64::to_le_bytes));
    entry
}

#[test]
fn dead_letters_in_overflowed_entries_are_recovered_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = wire::node(dir.path());
    let mut wire = client(&node);
    wire.send(
        1,
        QueueDeclare {
            durable: true,
            ..declare("q")
        },
    );
    wire.expect("queue.declare-ok");
    let queue = node.topology().queue("/", "q").cloned().unwrap();
    for (index, body) in (1..).zip([b"first ", b"second"]) {
        let (journal, kind) = (node.store().journal(), leveret_storage::RecordKind::Entry);
        let entry = overflowed_entry(queue.id.0, *body).into();
        let at = journal.append(kind, 0, queue.group, 0, index, entry, true);
        journal.wait_durable(at.unwrap()).unwrap();
    }
    drop((wire, node));
    assert_eq!(wire::node(dir.path()).queues().counts(&queue).0, 2);
    assert_eq!(
        client(&wire::node(dir.path())).drain(1, "q"),
        [b"first ", b"second"].map(|body| (body.to_vec(), true))
    );
}

fn message(bytes: usize) -> Message {
    let mut entry = EntryBuilder::default();
    let new = NewMessage {
        exchange: b"",
        routing_key: b"q",
        properties: &[0, 0],
        body: &[&vec![b'.'; bytes]],
        persistent: false,
        expiration_ms: None,
        priority: 0,
        time_ms: 0,
    };
    entry.enqueue(&[QueueId(1)], &new, false);
    let entry = EntryBuf::shared(entry.finish(None).to_bytes());
    let reader = EntryReader::new(&entry).unwrap();
    let op = reader.ops().next().unwrap().unwrap();
    reader.message(&op)
}

#[test]
fn pages_wait_for_room_on_a_full_disk() {
    const SEGMENT_BYTES: u32 = 64 << 10;
    let disk = SimDisk::new();
    let open = |dir: &str, sync| {
        let config = JournalConfig {
            segment_size_bytes: SEGMENT_BYTES,
            sync,
            ..JournalConfig::new(Path::new(dir))
        };
        let start = Location::ZERO;
        let disk = Arc::new(disk.clone());
        let opened = Journal::open_manual(config, disk, Box::new(|_| ()), start, &mut |_| Ok(()));
        opened.unwrap().0
    };
    let journal = open("journal", SyncPolicy::Always { interval_ms: 1 });
    let pager = open("paging", SyncPolicy::Never);
    disk.set_capacity(u64::from(SEGMENT_BYTES) * 5);
    let bodies = BodyStore::new(
        journal,
        pager.clone(),
        Arc::default(),
        0,
        Box::new(|error| panic!("{error}")),
    );
    let message = message(1000);
    let page = |seq| {
        let at = bodies.page_out(QueueId(1), seq, &message);
        pager.step(true);
        at
    };
    let mut paged: Vec<(u64, Location)> = Vec::new();
    while let Ok(at) = page(paged.len() as u64) {
        paged.push((paged.len() as u64, at));
        assert!(paged.len() < 1000, "there is no room for so many");
    }
    assert!(paged.len() > 60, "more than a segment");
    disk.set_capacity(u64::from(SEGMENT_BYTES) * 100);
    pager.step(true);
    for _ in 0..100 {
        let seq = paged.len() as u64;
        paged.push((seq, page(seq).unwrap()));
    }
    for (seq, at) in paged {
        let mut found = Vec::new();
        bodies.read(QueueId(1), seq, 1, at, 1, &mut found).unwrap();
        assert_eq!(found.len(), 1);
    }
}

/// Publishes reach a full disk over HTTP, or with the alarm turned off.
#[test]
fn full_disk_refuses_only_the_writes_that_do_not_fit() {
    let disk = SimDisk::new();
    let mut config = leveret_config::Config::default();
    config.node.data_dir = "data".into();
    config.journal.segment_size_bytes = 64 << 10;
    let start = || {
        let disk = Arc::new(disk.clone());
        Arc::new(crate::start_node_on(config.clone(), disk).unwrap().0)
    };
    let until = |holds: &mut dyn FnMut() -> bool| {
        let begun = Instant::now();
        while !holds() {
            assert!(begun.elapsed() < Duration::from_secs(20));
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    let durable = |name: &str| QueueDeclare {
        durable: true,
        ..declare(name)
    };
    let answer = |wire: &mut Wire| {
        let mut came = Vec::new();
        wire.until("an answer", |wire| {
            came = wire.came();
            !came.is_empty()
        });
        came[0].method.name()
    };
    let is_taken = |wire: &mut Wire| {
        wire.publish(1, "q", &[b'.'; 1000]);
        answer(wire) == "basic.ack"
    };
    let node = start();
    let mut wire = client(&node);
    wire.confirm(1);
    let mut source = durable("source");
    source.arguments.insert("x-dead-letter-exchange", "");
    source.arguments.insert("x-dead-letter-routing-key", "dead");
    for queue in [source, durable("dead"), durable("q")] {
        wire.send(1, queue);
        wire.expect("queue.declare-ok");
    }
    wire.publish(1, "source", &[b'.'; 2000]);
    wire.expect("basic.ack");
    let Some(Method::BasicGetOk(letter)) = wire.get(1, "source").map(|came| came.method) else {
        panic!("the letter is gone");
    };
    // There is a second segment, and no room for a third.
    let second = Path::new("data/journal/0000000002.journal");
    until(&mut || disk.content(second).is_some());
    disk.set_capacity(0);
    let mut taken = 0;
    while node.store().journal().written().segment() == 1 {
        assert!(is_taken(&mut wire));
        taken += 1;
    }
    until(&mut || node.store().journal().is_starved());
    while is_taken(&mut wire) {
        taken += 1;
        assert!(taken < 200, "there is no room for so many");
    }
    // No target accepts the message yet, so it stays in its queue.
    wire.send(
        1,
        BasicReject {
            delivery_tag: letter.delivery_tag,
            requeue: false,
        },
    );
    wire.open_channel(2);
    wire.send(2, TxSelect {});
    wire.expect("tx.select-ok");
    let held = [(); 20].map(|()| match wire.get(2, "q").map(|came| came.method) {
        Some(Method::BasicGetOk(ok)) => ok.delivery_tag,
        other => panic!("{other:?}"),
    });
    assert_eq!(wire.drain(1, "q").len(), taken - held.len());
    let mut other = client(&node);
    let mut names = (0..100).map(|number| format!("q{number}"));
    assert!(names.any(|name| {
        other.send(1, durable(&name));
        answer(&mut other) == "connection.close"
    }));
    // This exceeds the rest of the segment.
    for delivery_tag in held {
        let multiple = false;
        wire.send(
            2,
            BasicAck {
                delivery_tag,
                multiple,
            },
        );
        wire.send(2, TxCommit {});
        wire.expect("tx.commit-ok");
    }
    let journal = node.store().journal();
    journal.wait_durable(journal.end()).unwrap();
    disk.set_capacity(1 << 30);
    until(&mut || is_taken(&mut wire));
    let dead = node.topology().queue("/", "dead").cloned().unwrap();
    assert_eq!(node.queues().counts(&dead).0, 0);
    let now_ms = node.now_ms() + 10_000;
    for group in node.queues().groups() {
        node.queues().run_follow_up(group.tick(now_ms), now_ms);
    }
    assert_eq!(node.queues().counts(&dead).0, 1);
    node.storage().checkpoint().unwrap();
    drop((wire, other));
    drop(Arc::into_inner(node).expect("nobody else has it"));
    assert_eq!(client(&start()).drain(1, "q").len(), 1);
}

/// A disk whose free-space query blocks while `answers` is locked. If it is `full`, the next
/// checkpoint fails.
#[derive(Clone, Default)]
struct Hanging {
    disk: SimDisk,
    answers: Arc<Mutex<()>>,
    asked: Arc<AtomicBool>,
    full: Arc<AtomicBool>,
}

impl Disk for Hanging {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let is_checkpoint = path.extension().is_some_and(|e| e == "checkpoint-new");
        if is_checkpoint && self.full.swap(false, Ordering::AcqRel) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.disk.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        self.asked.store(true, Ordering::Release);
        let _answer = self.answers.lock();
        self.disk.space(dir)
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.disk.lock(dir)
    }
}

/// Memory fills while a disk hangs. Workers also report the alarms of other nodes, and must not
/// block.
#[test]
fn stalled_disk_delays_no_alarm() {
    let disk = Hanging::default();
    let config = leveret_config::Config::default();
    let (node, _) = crate::start_node_on(config, Arc::new(disk.clone())).unwrap();
    let until = |holds: &dyn Fn() -> bool| {
        let begun = Instant::now();
        while !holds() {
            assert!(begun.elapsed() < Duration::from_secs(20));
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    std::thread::scope(|scope| {
        let hangs = disk.answers.lock();
        disk.asked.store(false, Ordering::Release);
        scope.spawn(|| node.monitor().set_disk_free_limit(Limit::Absolute(1)));
        until(&|| disk.asked.load(Ordering::Acquire));
        scope.spawn(|| {
            node.monitor()
                .set_memory_high_watermark(Limit::Relative(0.0))
        });
        until(&|| node.alarms().memory());
        scope.spawn(|| node.base().set_peer_alarms(NodeId(2), false, true));
        until(&|| node.alarms().others().len() == 1);
        drop(hangs);
    });
}

#[test]
fn new_watermark_applies_to_the_budgets_before_the_next_sample() {
    let config = leveret_config::Config::default();
    let (node, _) = crate::start_node_on(config, Arc::new(Hanging::default())).unwrap();
    node.monitor()
        .set_memory_high_watermark(Limit::Absolute(123 << 20));
    assert_eq!(node.bodies().memory_budget().watermark(), 123 << 20);
}

#[test]
fn failed_checkpoint_is_retried_on_an_idle_node() {
    let disk = Hanging::default();
    let mut config = leveret_config::Config::default();
    config.node.data_dir = "data".into();
    config.journal.checkpoint_interval_ms = 1;
    // With a disk reserve, the first attempt would succeed.
    config.resources.disk_free_limit = Limit::Absolute(0);
    let (node, _) = crate::start_node_on(config, Arc::new(disk.clone())).unwrap();
    let node = Arc::new(node);
    disk.full.store(true, Ordering::Release);
    let _maintenance = node.start_maintenance().unwrap();
    let mut wire = client(&node);
    let begun = Instant::now();
    let wait = |time: Duration, holds: &dyn Fn() -> bool| {
        let until = Instant::now() + time;
        while !holds() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(begun.elapsed() < Duration::from_secs(20));
    };
    let has_failed = || !disk.full.load(Ordering::Acquire);
    while !has_failed() {
        let durable = QueueDeclare {
            durable: true,
            ..declare(&format!("q{}", begun.elapsed().as_micros()))
        };
        wire.send(1, durable);
        wire.expect("queue.declare-ok");
        // The maintenance thread may not have run yet.
        wait(Duration::from_secs(1), &has_failed);
    }
    // The metadata checkpoint is the last of a round.
    let is_there = || {
        let names = disk.disk.list(Path::new("data/checkpoints")).unwrap();
        names.iter().any(|name| name == "group-0.checkpoint")
    };
    wait(Duration::from_secs(20), &is_there);
}

/// The server accepts clients as soon as the maintenance has started.
#[test]
fn alarms_are_current_once_the_maintenance_has_started() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = leveret_config::Config::default();
    config.node.data_dir = dir.path().to_path_buf();
    config.resources.disk_free_limit = Limit::Absolute(1 << 60);
    let node = Arc::new(crate::start_node(config, 1 << 20).unwrap().0);
    let _maintenance = node.start_maintenance().unwrap();
    assert_eq!((node.alarms().disk(), node.alarms().memory()), (true, true));
}
