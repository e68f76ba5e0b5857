//! Journal reclaim: removal of segments and relocation of messages, also after a restart.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use leveret_amqp_codec::encode::put_method;
use leveret_amqp_codec::method::{BasicAck, BasicPublish, QueueBind, QueueDeclare, QueuePurge};
use leveret_bytes::GroupId;
use leveret_config::Config;
use leveret_node::Node;

use crate::wire::{Wire, declare, get, put_frame, short};

const SEGMENT_BYTES: u64 = 64 << 10;
/// About fifteen messages of this size fill a segment.
const BODY_BYTES: usize = 4000;

fn start(dir: &Path) -> Arc<Node> {
    let mut config = Config::default();
    config.node.data_dir = dir.to_path_buf();
    config.journal.segment_size_bytes = SEGMENT_BYTES;
    let (node, _) = crate::start_node(config, 1 << 30).expect("the node starts");
    Arc::new(node)
}

/// Restarts the node on the same folder. Its clients must be closed.
fn restart(node: Arc<Node>, dir: &Path) -> Arc<Node> {
    drop(Arc::into_inner(node).expect("nobody else has it"));
    start(dir)
}

fn body(number: u32) -> Vec<u8> {
    let mut body = number.to_be_bytes().to_vec();
    body.resize(BODY_BYTES, b'.');
    body
}

fn number(body: &[u8]) -> u32 {
    u32::from_be_bytes(body[..4].try_into().unwrap())
}

fn active(node: &Node) -> u32 {
    let journal = node.store().journal();
    journal.wait_durable(journal.end()).unwrap();
    journal.written().segment()
}

/// A client that publishes numbered messages to one durable queue and consumes from it.
struct Client {
    wire: Wire,
    next: u32,
}

impl Client {
    fn new(node: &Arc<Node>) -> Client {
        let mut wire = Wire::open(node);
        wire.open_channel(1);
        wire.confirm(1);
        let durable = QueueDeclare {
            durable: true,
            ..declare("q")
        };
        wire.send(1, durable);
        wire.expect("queue.declare-ok");
        Client { wire, next: 0 }
    }

    /// Publishes one message and returns its number.
    fn publish(&mut self) -> u32 {
        self.wire.publish(1, "q", &body(self.next));
        self.wire.expect("basic.ack");
        self.next += 1;
        self.next - 1
    }

    /// Publishes until the journal starts a segment, and returns the numbers.
    fn fill_segment(&mut self, node: &Node) -> Vec<u32> {
        let before = active(node);
        let mut numbers = Vec::new();
        while active(node) == before {
            numbers.push(self.publish());
        }
        numbers
    }

    /// Consumes all messages, requeues `kept`, and acknowledges the others.
    fn keep(&mut self, node: &Arc<Node>, kept: &[u32]) {
        let mut wire = Wire::open(node);
        wire.open_channel(1);
        while let Some(came) = wire.get(1, "q") {
            let leveret_amqp_codec::Method::BasicGetOk(ok) = came.method else {
                unreachable!()
            };
            if !kept.contains(&number(&came.body)) {
                let (delivery_tag, multiple) = (ok.delivery_tag, false);
                wire.send(
                    1,
                    BasicAck {
                        delivery_tag,
                        multiple,
                    },
                );
            }
        }
        // A reply shows that the acks were processed. Closing the connection requeues the rest.
        wire.send(1, get("q"));
        wire.expect("basic.get-empty");
        wire.connection.release();
    }

    fn numbers(&mut self) -> Vec<u32> {
        let all = self.wire.drain(1, "q");
        all.iter().map(|(body, _)| number(body)).collect()
    }
}

#[test]
fn messages_move_out_of_a_segment_whose_successor_was_removed() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let mut client = Client::new(&node);
    let first = active(&node);
    let kept = [client.fill_segment(&node)[3]];
    client.fill_segment(&node);
    client.fill_segment(&node);
    client.keep(&node, &kept);
    // Removes the second segment, and moves the only message of the first.
    let round = node.storage().checkpoint().expect("a round");
    assert!(round.removed > 0 && round.relocated_bytes > 0, "{round:?}");
    client.fill_segment(&node);
    node.storage().checkpoint().expect("a round");
    let segments = node.store().journal().segments();
    assert!(segments.iter().all(|s| s.id != first), "{segments:?}");
    client.keep(&node, &kept);
    drop(client);
    let node = restart(node, dir.path());
    assert_eq!(Client::new(&node).numbers(), kept);
}

#[test]
fn messages_relocated_out_of_order_are_read_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let mut client = Client::new(&node);
    let relocate = |client: &mut Client, kept: &[u32]| {
        client.keep(&node, kept);
        let round = node.storage().checkpoint().expect("a round");
        assert!(round.relocated_bytes > 0, "{round:?}");
    };
    // Keep the end of one segment and the start of the next, which is still full when the first is
    // relocated.
    let one = client.fill_segment(&node);
    let two = client.fill_segment(&node);
    let kept = &one[one.len() - 4..];
    let both: Vec<u32> = kept.iter().chain(&two).copied().collect();
    relocate(&mut client, &both);
    // The later messages now lie in an earlier segment, so they move first.
    client.fill_segment(&node);
    client.fill_segment(&node);
    relocate(&mut client, kept);
    // Then both move from one segment into one record, in that order.
    client.fill_segment(&node);
    relocate(&mut client, kept);
    node.storage().checkpoint().expect("a round");
    drop(client);
    let node = restart(node, dir.path());
    assert_eq!(Client::new(&node).numbers(), kept);
}

#[test]
fn damaged_dead_record_does_not_pin_its_segment() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let mut client = Client::new(&node);
    let first = active(&node);
    let one = client.fill_segment(&node);
    let two = client.fill_segment(&node);
    client.fill_segment(&node);
    let kept = [one[9], two[3]];
    client.keep(&node, &kept);
    // Damage a message that no queue holds.
    let path = dir.path().join(format!("journal/{first:010}.journal"));
    let segment = File::options().write(true).open(path).unwrap();
    segment
        .write_all_at(b"damage", 3 * BODY_BYTES as u64)
        .unwrap();
    let round = node.storage().checkpoint().expect("a round");
    assert!(round.relocated_bytes > 0, "{round:?}");
    client.fill_segment(&node);
    node.storage().checkpoint().expect("a round");
    let segments = node.store().journal().segments();
    let there = |id| segments.iter().any(|segment| segment.id == id);
    assert!(!there(first) && !there(first + 1), "{segments:?}");
    assert_eq!(client.numbers()[..2], kept);
}

/// The system keeps the space of a removed file for as long as it is mapped.
#[test]
fn reading_a_message_does_not_map_its_segment() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let mut client = Client::new(&node);
    let path = format!("journal/{:010}.journal", active(&node));
    let path = dir.path().join(path);
    let kept = client.fill_segment(&node);
    node.storage().checkpoint().expect("a round");
    drop(client);
    let node = restart(node, dir.path());
    Client::new(&node).keep(&node, &kept);
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    assert!(!maps.contains(path.to_str().unwrap()));
}

/// The bodies alone fill less than half of their segments, as with large headers.
#[test]
fn message_that_is_larger_than_its_body_is_not_moved() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.confirm(1);
    let name = "q".repeat(250);
    let durable = QueueDeclare {
        durable: true,
        ..declare(&name)
    };
    wire.send(1, durable);
    wire.expect("queue.declare-ok");
    let first = active(&node);
    while active(&node) < first + 3 {
        wire.publish(1, &name, b"small");
        wire.expect("basic.ack");
    }
    let rounds = [(); 4].map(|()| {
        node.storage()
            .checkpoint()
            .expect("a round")
            .relocated_bytes
    });
    assert_eq!(rounds, [0; 4]);
}

/// By the average size in its queue, its segment would be mostly dead.
#[test]
fn message_that_is_larger_than_the_others_of_its_queue_is_not_moved() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let mut client = Client::new(&node);
    for _ in 0..3 {
        client.fill_segment(&node);
    }
    for _ in 0..200 {
        client.wire.publish(1, "q", b"small");
        client.wire.expect("basic.ack");
    }
    let rounds = [(); 4].map(|()| {
        node.storage()
            .checkpoint()
            .expect("a round")
            .relocated_bytes
    });
    assert_eq!(rounds, [0; 4]);
}

/// Queues that are bound to `amq.fanout` and that nobody reads, beside the queue `busy`.
struct Fanout {
    wire: Wire,
    names: Vec<String>,
    next: u32,
}

impl Fanout {
    /// All of its queues are in one group, so they can share a message.
    fn new(node: &Arc<Node>, queues: usize, durable: bool) -> Fanout {
        let mut wire = Wire::open(node);
        wire.open_channel(1);
        let names = (0..).map(|number| format!("gone{number}"));
        let names = names
            .filter(|name| node.queues().choose_group("/", name, durable, false) == GroupId(1));
        let names: Vec<String> = names.take(queues).collect();
        for name in names.iter().map(String::as_str).chain(["busy"]) {
            let declare = declare(name);
            wire.send(1, QueueDeclare { durable, ..declare });
            wire.expect("queue.declare-ok");
        }
        for name in &names {
            let bind = QueueBind {
                queue: short(name),
                exchange: short("amq.fanout"),
                ..Default::default()
            };
            wire.send(1, bind);
            wire.expect("queue.bind-ok");
        }
        Fanout {
            wire,
            names,
            next: 0,
        }
    }

    /// Publishes the next numbered message to all its queues, and `busy` messages to `busy`.
    fn publish(&mut self, busy: usize) {
        let method = BasicPublish {
            exchange: short("amq.fanout"),
            ..Default::default()
        };
        let mut bytes = Vec::new();
        put_method(&mut bytes, 1, &method.into());
        let size = (BODY_BYTES as u64).to_be_bytes();
        let header = [&[0, 60, 0, 0][..], &size, &[0x10, 0, 2]].concat();
        put_frame(&mut bytes, 2, 1, &header);
        put_frame(&mut bytes, 3, 1, &body(self.next));
        self.wire.send_raw(&bytes);
        self.next += 1;
        (0..busy).for_each(|_| self.wire.publish(1, "busy", &body(0)));
    }

    fn purge(&mut self, name: &str) {
        let purge = QueuePurge {
            queue: short(name),
            ..Default::default()
        };
        self.wire.send(1, purge);
        self.wire.expect("queue.purge-ok");
    }

    /// Drains the last of its queues, which must have the first `count` messages.
    fn drain_one(&mut self, count: u32) {
        let name = self.names.pop().expect("a queue");
        let all = self.wire.drain(1, &name);
        assert!(all.into_iter().map(|m| m.0).eq((0..count).map(body)));
    }
}

/// Runs rounds until one frees and moves nothing.
fn settle(node: &Node) {
    for _ in 0..20 {
        let round = node.storage().checkpoint().expect("a round");
        if round.removed == 0 && round.relocated_bytes == 0 {
            return;
        }
    }
    panic!("compaction does not end");
}

/// With 16 queues, a count for each queue would make the segments look exactly full.
#[test]
fn shared_messages_count_and_move_once() {
    const MESSAGES: u32 = 64;
    for queues in [1, 16, 60] {
        let dir = tempfile::tempdir().unwrap();
        let node = start(dir.path());
        let mut fanout = Fanout::new(&node, queues, true);
        (0..MESSAGES).for_each(|_| fanout.publish(15));
        fanout.purge("busy");
        // The bytes of a message are its content, its header and a reference for each queue.
        let live = u64::from(MESSAGES) * (BODY_BYTES + 128 + 26 * queues) as u64;
        let check = |node: &Node, written: u64| {
            settle(node);
            let space = node.monitor().journal_space();
            let is_bounded = space.disk_bytes <= 2 * space.live_bytes + SEGMENT_BYTES;
            assert!(
                is_bounded && space.live_bytes <= live,
                "{queues}: {space:?}"
            );
            assert!(space.relocated_bytes <= written, "{queues}: {space:?}");
        };
        check(&node, live + SEGMENT_BYTES);
        drop(fanout);
        let node = restart(node, dir.path());
        let mut fanout = Fanout::new(&node, queues, true);
        // Only the segment that was the last one may still be sparse.
        check(&node, SEGMENT_BYTES);
        fanout.drain_one(MESSAGES);
        while fanout.names.len() > 1 {
            let name = fanout.names.remove(0);
            fanout.purge(&name);
        }
        check(&node, live + SEGMENT_BYTES);
        if queues > 1 {
            fanout.drain_one(MESSAGES);
        }
        settle(&node);
        assert_eq!(node.monitor().journal_space().disk_bytes, SEGMENT_BYTES);
    }
}

/// The worst case for write amplification: again and again, just over half of the messages go.
#[test]
fn relocation_writes_less_than_the_clients_did() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let mut client = Client::new(&node);
    let mut kept: Vec<u32> = (0..300).map(|_| client.publish()).collect();
    while !kept.is_empty() {
        let spared = kept.iter().enumerate().filter(|(at, _)| at % 15 % 2 == 1);
        kept = spared.map(|(_, number)| *number).collect();
        client.keep(&node, &kept);
        settle(&node);
        let disk_bytes = node.monitor().journal_space().disk_bytes;
        let live = (kept.len() * (BODY_BYTES + 128)) as u64;
        assert!(
            disk_bytes <= 2 * live + SEGMENT_BYTES,
            "{disk_bytes} {live}"
        );
    }
    let relocated = node.monitor().journal_space().relocated_bytes;
    let written = node.store().journal().stats().append_bytes - relocated;
    assert!((written / 2..written).contains(&relocated), "{relocated}");
}

#[test]
fn plain_backlog_is_not_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::default();
    config.node.data_dir = dir.path().to_path_buf();
    config.journal.segment_size_bytes = 1 << 20;
    let node = Arc::new(crate::start_node(config, 1 << 30).unwrap().0);
    let mut client = Client::new(&node);
    (0..1100).for_each(|n| client.wire.publish(1, "q", &body(n)));
    active(&node);
    settle(&node);
    let space = node.monitor().journal_space();
    assert!(
        (3_900_000..4_200_000).contains(&space.live_bytes),
        "{space:?}"
    );
    assert!(space.surveyed_bytes < space.live_bytes / 8, "{space:?}");
    settle(&node);
    assert_eq!(node.monitor().journal_space(), space);
}

#[test]
fn shared_messages_are_evicted_from_memory_once() {
    const MESSAGES: u32 = 100;
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    let mut fanout = Fanout::new(&node, 20, false);
    (0..MESSAGES).for_each(|_| fanout.publish(0));
    let pager = node.store().pager();
    assert_eq!(pager.stats().append_bytes, 0);
    node.bodies().set_budget(0);
    let _maintenance = node.start_maintenance().unwrap();
    fanout.wire.until("all bodies are evicted", |_| {
        let views = node.queues().groups()[0].views();
        views.iter().all(|view| view.hot_messages <= 1)
    });
    (0..2).for_each(|_| fanout.drain_one(MESSAGES));
    let written = pager.stats().append_bytes;
    assert!((400_000..1_400_000).contains(&written), "{written}");
}

#[test]
fn shared_messages_are_paged_out_and_compacted_once() {
    const QUEUES: usize = 20;
    const MESSAGES: u32 = 200;
    /// Messages after these go to the pager.
    const IN_MEMORY: u32 = 128;
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path());
    node.bodies().set_budget(0);
    let mut fanout = Fanout::new(&node, QUEUES, false);
    (0..IN_MEMORY).for_each(|_| fanout.publish(1));
    (IN_MEMORY..MESSAGES).for_each(|_| fanout.publish(15));
    fanout.purge("busy");
    let pager = node.store().pager();
    let written = pager.stats().append_bytes;
    assert!(written < 5_500_000, "{written}");
    pager.wait_durable(pager.end()).unwrap();
    assert!(pager.segments().len() > 60);
    fanout.wire.until("the pager shrinks", |_| {
        node.storage().trim_pager();
        pager.segments().len() <= 14
    });
    let moved = pager.stats().append_bytes - written;
    assert!(moved < 400_000, "{moved}");
    (0..2).for_each(|_| fanout.drain_one(MESSAGES));
    for name in fanout.names.clone() {
        fanout.purge(&name);
    }
    pager.wait_durable(pager.end()).unwrap();
    node.storage().trim_pager();
    assert_eq!(pager.segments().len(), 1);
}
