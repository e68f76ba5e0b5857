//! Checks that a confirm covers earlier acknowledgements, on a simulated disk that loses power.

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_amqp_codec::method::{BasicAck, QueueDeclare};
use leveret_amqp_codec::{Method, encode};
use leveret_bytes::GroupId;
use leveret_config::Config;
use leveret_node::Node;
use leveret_storage::disk::sim::{Fault, SimDisk};

use crate::wire::{Wire, declare, publish};

/// The queues span several groups, and some share one.
const QUEUES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn start(disk: &SimDisk) -> Arc<Node> {
    let mut config = Config::default();
    config.node.data_dir = "data".into();
    config.journal.segment_size_bytes = 256 << 10;
    // Only awaited writes are synced during the test.
    config.journal.sync_interval_ms = 3_600_000;
    let (node, _) = crate::start_node_on(config, Arc::new(disk.clone())).expect("a start");
    Arc::new(node)
}

/// Sends, in one socket read, some leading bytes, an ack of the message in `acked` and a publish to
/// `target`. Cuts the power after the confirm, and returns whether the acked message is back.
fn comes_back(acked: &str, target: &str, before: &[u8], confirms_before: u64, seed: u64) -> bool {
    let disk = SimDisk::new();
    let node = start(&disk);
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.confirm(1);
    for queue in QUEUES {
        let durable = QueueDeclare {
            durable: true,
            ..declare(queue)
        };
        wire.send(1, durable);
        wire.expect("queue.declare-ok");
    }
    wire.publish(1, acked, b"acked");
    wire.expect("basic.ack");
    let came = wire.get(1, acked).expect("it was published");
    let Method::BasicGetOk(got) = came.method else {
        unreachable!("a get has no other answer with a body");
    };
    let mut bytes = before.to_vec();
    let ack = BasicAck {
        delivery_tag: got.delivery_tag,
        multiple: false,
    };
    encode::put_method(&mut bytes, 1, &ack.into());
    bytes.extend_from_slice(&publish(1, target, b"after"));
    wire.send_raw(&bytes);
    let last = 2 + confirms_before;
    wire.until("the confirm", |wire| {
        wire.came()
            .iter()
            .any(|came| matches!(&came.method, Method::BasicAck(ack) if ack.delivery_tag == last))
    });
    disk.fail(1, Fault::PowerCut);
    drop(wire);
    drop(node);
    disk.crash(seed);
    let node = start(&disk);
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    let all = wire.drain(1, acked);
    all.iter().any(|(body, _)| body == b"acked")
}

#[test]
fn a_confirm_covers_the_acks_before_it() {
    let disk = SimDisk::new();
    let node = start(&disk);
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    QUEUES.iter().for_each(|queue| wire.declare(1, queue));
    let group = |queue| node.topology().queue("/", queue).unwrap().group;
    let groups: BTreeSet<GroupId> = QUEUES.into_iter().map(group).collect();
    assert!((3..QUEUES.len()).contains(&groups.len()), "{groups:?}");
    // The ack comes first, after one publish, or after so many that the read is submitted in parts.
    let small = publish(1, "f", b"before");
    let large = publish(1, "f", &vec![b'.'; 1 << 20]);
    for acked in ["a", "f"] {
        for target in QUEUES {
            for (before, confirms) in [(&[][..], 0), (&small[..], 1), (&large[..], 1)] {
                // The power cut keeps none or some of the unsynced data.
                for seed in 0..2 {
                    assert!(
                        !comes_back(acked, target, before, confirms, seed),
                        "'{acked}' (group {}) acked, '{target}' (group {}) confirmed, {} bytes before, seed {seed}",
                        group(acked),
                        group(target),
                        before.len()
                    );
                }
            }
        }
    }
}

#[test]
fn a_start_that_failed_does_not_hide_a_crash() {
    let disk = SimDisk::new();
    let node = start(&disk);
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.confirm(1);
    let durable = QueueDeclare {
        durable: true,
        ..declare("a")
    };
    wire.send(1, durable);
    wire.expect("queue.declare-ok");
    wire.publish(1, "a", b"held");
    wire.expect("basic.ack");
    assert!(wire.get(1, "a").is_some());
    disk.fail(1, Fault::PowerCut);
    drop(wire);
    drop(node);
    disk.crash(1);
    // The start fails, as it does when the address is in use.
    drop(start(&disk));
    let node = start(&disk);
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    assert_eq!(wire.drain(1, "a"), [(b"held".to_vec(), true)]);
}
