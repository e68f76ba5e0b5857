//! A connection from bytes to bytes: no socket, no server.

use std::sync::Arc;

use leveret_amqp::connection::{Connection, OUTPUT_BYTES_MAX};
use leveret_amqp_codec::method::{
    BasicAck, BasicCancel, BasicConsume, BasicNack, ChannelClose, ChannelCloseOk, ChannelOpen,
    ConnectionClose, QueueBind, QueueDeclare, QueueDelete, TxCommit, TxSelect,
};
use leveret_amqp_codec::{Method, encode};
use leveret_config::{Config, Mechanism};
use leveret_node::outbox::{CloseCause, Event};
use leveret_node::session::{Lifecycle, Peer, ProtocolConnection, Reading};

use crate::wire;
use crate::wire::{Came, Wire, consume, declare, get, handshake, node, publish, short};

fn put(bytes: &mut Vec<u8>, channel: u16, method: impl Into<Method>) {
    encode::put_method(bytes, channel, &method.into());
}

fn bodies(came: &[Came]) -> Vec<&[u8]> {
    came.iter().map(|c| c.body.as_slice()).collect()
}

/// The reply text of a close.
fn text(came: &Came) -> String {
    match &came.method {
        Method::ChannelClose(close) => close.reply_text.to_string_lossy().into_owned(),
        Method::ConnectionClose(close) => close.reply_text.to_string_lossy().into_owned(),
        other => panic!("{other:?}"),
    }
}

/// A session with deterministic replies.
fn session() -> Vec<u8> {
    let mut bytes = handshake();
    put(&mut bytes, 1, ChannelOpen::default());
    put(
        &mut bytes,
        1,
        QueueDeclare {
            durable: true,
            ..declare("q")
        },
    );
    bytes.extend_from_slice(&publish(1, "q", b"one"));
    bytes.extend_from_slice(&publish(1, "q", b""));
    bytes.extend_from_slice(&publish(1, "q", &[b'x'; 300]));
    for _ in 0..4 {
        put(&mut bytes, 1, get("q"));
    }
    put(&mut bytes, 1, ChannelClose::default());
    put(&mut bytes, 0, ConnectionClose::default());
    bytes
}

const ANSWERS: [&str; 11] = [
    "connection.start",
    "connection.tune",
    "connection.open-ok",
    "channel.open-ok",
    "queue.declare-ok",
    "basic.get-ok",
    "basic.get-ok",
    "basic.get-ok",
    "basic.get-empty",
    "channel.close-ok",
    "connection.close-ok",
];

#[test]
fn replies_do_not_depend_on_read_boundaries() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    for step in [1, 2, 3, 7, 64, usize::MAX] {
        let mut wire = Wire::accepted(&node);
        let bytes = session();
        for part in bytes.chunks(step.min(bytes.len())) {
            wire.send_raw(part);
        }
        wire.until("the end", |w| w.connection.reading() == Reading::Over);
        let came = wire.came();
        let names: Vec<_> = came.iter().map(|c| c.method.name()).collect();
        assert_eq!(names, ANSWERS, "in steps of {step}");
        assert_eq!(
            bodies(&came[5..8]),
            [&b"one"[..], b"", &[b'x'; 300]],
            "in steps of {step}"
        );
        let mut wire = Wire::open(&node);
        wire.open_channel(1);
        // The session's unacknowledged messages were requeued.
        assert_eq!(wire.drain(1, "q").len(), 3);
    }
}

/// The HTTP API declares, deletes and publishes with the user and password of its request.
#[test]
fn in_process_connection_may_use_plain() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::default();
    config.node.data_dir = dir.path().to_path_buf();
    config.access.mechanisms = vec![Mechanism::External];
    let (node, _) = crate::start_node(config, 1 << 30).unwrap();
    let node = Arc::new(node);
    let peer = Peer {
        within: true,
        ..wire::peer()
    };
    let mut wire = Wire::accepted(&node);
    wire.connection = Connection::new(node.sessions(), peer);
    wire.send_raw(&handshake());
    wire.expect("connection.open-ok");
}

#[test]
fn durable_declare_delays_later_methods() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    let mut bytes = Vec::new();
    for no_wait in [false, true] {
        for name in ["a", "b", "c"] {
            let durable = QueueDeclare {
                durable: true,
                no_wait,
                ..declare(&format!("{name}-{no_wait}"))
            };
            put(&mut bytes, 1, durable);
        }
    }
    put(&mut bytes, 1, get("c-true"));
    wire.send_raw(&bytes);
    for _ in 0..3 {
        wire.expect("queue.declare-ok");
    }
    wire.expect("basic.get-empty");
    assert_eq!(wire.came(), []);
}

#[test]
fn nothing_is_confirmed_on_a_channel_after_its_close() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.confirm(1);
    let durable = QueueDeclare {
        durable: true,
        ..declare("q")
    };
    wire.send(1, durable);
    wire.expect("queue.declare-ok");
    for _ in 0..20 {
        // The publish waits for the disk when the next method closes the channel.
        let mut bytes = publish(1, "q", b"x");
        put(&mut bytes, 1, consume("missing", "", false));
        bytes.extend_from_slice(&publish(1, "q", b"never"));
        wire.send_raw(&bytes);
        let mut came = wire.came();
        came.retain(|c| c.method.name() != "basic.ack");
        wire.until("the journal", |w| {
            w.turn();
            node.base().durable() == node.store().journal().end()
        });
        came.extend(wire.came());
        let names: Vec<_> = came.iter().map(|c| c.method.name()).collect();
        assert_eq!(names, ["channel.close"]);
        assert_eq!(
            text(&came[0]),
            "NOT_FOUND - no queue 'missing' in vhost '/'"
        );
        wire.send(1, ChannelCloseOk {});
        wire.open_channel(1);
        wire.confirm(1);
    }
    let all = wire.drain(1, "q");
    assert_eq!(all, vec![(b"x".to_vec(), false); 20]);
}

#[test]
fn closed_channel_requeues_its_messages_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.open_channel(2);
    wire.declare(1, "q");
    for body in [b"0", b"1", b"2", b"3"] {
        wire.publish(1, "q", body);
    }
    wire.get(1, "q").unwrap();
    wire.send(1, consume("q", "tag", false));
    wire.expect("basic.consume-ok");
    let delivered: Vec<_> = (0..3).map(|_| wire.expect("basic.deliver").body).collect();
    assert_eq!(delivered, [b"1", b"2", b"3"]);
    // Deliveries are in flight when the channel is closed and reopened.
    let mut bytes = publish(2, "q", b"4");
    put(&mut bytes, 1, ChannelClose::default());
    put(&mut bytes, 1, ChannelOpen::default());
    wire.send_raw(&bytes);
    wire.expect("channel.close-ok");
    wire.expect("channel.open-ok");
    let all = wire.drain(1, "q");
    let bodies: Vec<_> = all.iter().map(|(body, _)| body.as_slice()).collect();
    assert_eq!(bodies, [b"0", b"1", b"2", b"3", b"4"]);
    assert!(all[..4].iter().all(|(_, redelivered)| *redelivered));
}

#[test]
fn lost_connection_does_not_requeue_to_its_own_consumers() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut other = Wire::open(&node);
    other.open_channel(1);
    other.declare(1, "q");
    let mut wire = Wire::open(&node);
    for channel in [1, 2] {
        wire.open_channel(channel);
    }
    wire.send(1, consume("q", "keeps", false));
    wire.expect("basic.consume-ok");
    for number in 0..10 {
        other.publish(1, "q", &[number]);
    }
    wire.until("deliveries", |w| {
        w.output_len() == 0
            && node
                .queues()
                .groups()
                .iter()
                .all(|g| g.views().iter().all(|v| v.depth.ready == 0))
    });
    for _ in 0..10 {
        wire.expect("basic.deliver");
    }
    // Any message delivered to these consumers would be lost.
    for (channel, tag) in [(1, "takes"), (2, "takes, too")] {
        wire.send(channel, consume("q", tag, true));
        wire.expect("basic.consume-ok");
    }
    wire.connection.abort("the test is over");
    assert_eq!(wire.connection.reading(), Reading::Over);
    // The second call has nothing to requeue.
    wire.connection.release();
    let all = other.drain(1, "q");
    let wanted: Vec<_> = (0..10).map(|number| (vec![number], true)).collect();
    assert_eq!(all, wanted);
}

#[test]
fn exclusive_queues_are_deleted_with_their_connection() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let exclusive = || QueueDeclare {
        exclusive: true,
        ..declare("mine")
    };
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.send(1, exclusive());
    wire.expect("queue.declare-ok");
    let mut other = Wire::open(&node);
    other.open_channel(1);
    other.send(1, exclusive());
    assert!(text(&other.expect("channel.close")).starts_with("RESOURCE_LOCKED"));
    other.send(1, ChannelCloseOk {});
    wire.connection.abort("the test says so");
    other.open_channel(1);
    other.send(1, exclusive());
    other.expect("queue.declare-ok");
}

#[test]
fn unread_output_pauses_input() {
    const BODY: usize = 1 << 20;
    const COUNT: usize = 32;
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.declare(1, "q");
    for _ in 0..COUNT {
        wire.publish(1, "q", &vec![7; BODY]);
    }
    wire.stuck = true;
    let mut bytes = Vec::new();
    for _ in 0..COUNT {
        put(&mut bytes, 1, get("q"));
    }
    wire.send_raw(&bytes);
    assert_eq!(wire.connection.reading(), Reading::No);
    assert!(wire.output_len() < OUTPUT_BYTES_MAX + BODY + (64 << 10));
    assert!(
        wire.connection.take_input_deferred(),
        "there is more to be looked at"
    );
    wire.stuck = false;
    for _ in 0..COUNT {
        assert_eq!(wire.expect("basic.get-ok").body.len(), BODY);
    }
}

#[test]
fn a_client_that_does_not_read_can_be_closed() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.declare(1, "q");
    wire.stuck = true;
    wire.send(1, consume("q", "tag", true));
    wire.publish(1, "q", &vec![7; 1 << 20]);
    wire.until("output", |w| w.output_len() > 1 << 20);
    wire.connection.client().outbox().push(Event::Close(
        "the operator says so".to_owned(),
        CloseCause::Requested,
    ));
    wire.turn();
    assert_eq!(wire.connection.lifecycle(), Lifecycle::Closing);
    wire.stuck = false;
    wire.expect("basic.consume-ok");
    wire.expect("basic.deliver");
    let close = wire.expect("connection.close");
    assert_eq!(text(&close), "CONNECTION_FORCED - the operator says so");
    assert!(node.connections().is_empty());
}

#[test]
fn deliveries_for_closed_channel_do_not_block_other_channels() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut other = Wire::open(&node);
    other.open_channel(1);
    let mut wire = Wire::open(&node);
    for (channel, queue) in [(1, "many"), (2, "one")] {
        other.declare(1, queue);
        wire.open_channel(channel);
        wire.send(channel, consume(queue, "tag", false));
        wire.expect("basic.consume-ok");
    }
    wire.stuck = true;
    other.send_raw(&publish(1, "many", &[b'm'; 100_000]).repeat(3));
    wire.turn();
    other.publish(1, "one", b"x");
    wire.send(1, ChannelClose::default());
    wire.take_output();
    let names: Vec<_> = wire.came().iter().map(|c| c.method.name()).collect();
    assert_eq!(
        names,
        ["basic.deliver", "basic.deliver", "channel.close-ok"]
    );
    // The task gets no further wakeup.
    wire.connection.poll();
    wire.take_output();
    assert_eq!(bodies(&wire.came()), [&b"x"[..]]);
}

#[test]
fn every_acknowledged_message_is_counted() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.declare(1, "q");
    let acknowledged = || node.counters().read().messages_acknowledged;
    let all = || BasicAck {
        delivery_tag: 0,
        multiple: true,
    };
    for _ in 0..4 {
        wire.publish(1, "q", b"x");
    }
    for _ in 0..3 {
        assert!(wire.get(1, "q").is_some());
    }
    wire.send(1, all());
    assert_eq!(acknowledged(), 3);
    // An ack in a transaction counts at the commit.
    wire.send(1, TxSelect {});
    wire.expect("tx.select-ok");
    assert!(wire.get(1, "q").is_some());
    wire.send(1, all());
    assert_eq!(acknowledged(), 3);
    wire.send(1, TxCommit {});
    wire.expect("tx.commit-ok");
    assert_eq!(acknowledged(), 4);
}

#[test]
fn an_alarm_stops_a_connection_at_its_first_publish() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.confirm(1);
    let outbox = wire.connection.client().outbox().clone();
    outbox.push(Event::Blocked(Some("low on memory".to_owned())));
    wire.declare(1, "q");
    let mut bytes = publish(1, "q", b"x");
    put(&mut bytes, 1, get("q"));
    wire.send_raw(&bytes);
    let blocked = wire.expect("connection.blocked");
    assert_eq!(blocked.channel, 0);
    assert_eq!(wire.connection.reading(), Reading::No);
    wire.turn();
    assert_eq!(wire.came(), []);
    outbox.push(Event::Blocked(None));
    wire.turn();
    wire.expect("connection.unblocked");
    assert!(
        wire.connection.take_input_deferred(),
        "there is more to be looked at"
    );
    assert_eq!(wire.expect("basic.get-ok").body, b"x");
    wire.expect("basic.ack");
}

#[test]
fn alarm_blocks_a_connection_only_at_its_next_publish() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.declare(1, "q");
    wire.publish(1, "q", b"before");
    let outbox = wire.connection.client().outbox().clone();
    for body in [&b"meanwhile"[..], b"next time"] {
        outbox.push(Event::Blocked(Some("low on memory".to_owned())));
        wire.turn();
        // Consuming frees resources, so it is not blocked.
        assert!(wire.get(1, "q").is_some());
        assert_eq!(wire.connection.reading(), Reading::Yes);
        wire.publish(1, "q", body);
        wire.expect("connection.blocked");
        assert_eq!(wire.connection.reading(), Reading::No);
        outbox.push(Event::Blocked(None));
        wire.turn();
        wire.expect("connection.unblocked");
        wire.turn();
    }
}

#[test]
fn cancel_notification_follows_the_reply() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    for _ in 0..10 {
        let durable = QueueDeclare {
            durable: true,
            ..declare("q")
        };
        wire.send(1, durable);
        wire.expect("queue.declare-ok");
        wire.send(1, consume("q", "tag", false));
        wire.expect("basic.consume-ok");
        let delete = QueueDelete {
            queue: short("q"),
            ..Default::default()
        };
        wire.send(1, delete);
        wire.expect("queue.delete-ok");
        let told = wire.expect("basic.cancel");
        let expected = BasicCancel {
            consumer_tag: short("tag"),
            no_wait: true,
        };
        assert_eq!(told.method, expected.into());
    }
}

/// Long work would delay the other tasks of the worker.
#[test]
fn wide_fanout_is_processed_in_slices() {
    use leveret_amqp_codec::method::{BasicPublish, QueueBind};
    const MESSAGES: usize = 100;
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    for number in 0..300 {
        let queue = format!("q{number}");
        wire.declare(1, &queue);
        let bind = QueueBind {
            queue: short(&queue),
            exchange: short("amq.fanout"),
            ..Default::default()
        };
        wire.send(1, bind);
        wire.expect("queue.bind-ok");
    }
    let mut message = Vec::new();
    let exchange = short("amq.fanout");
    put(
        &mut message,
        1,
        BasicPublish {
            exchange,
            ..Default::default()
        },
    );
    // Class 60, and neither body nor properties.
    let mut header = vec![0, 60];
    header.resize(14, 0);
    wire::put_frame(&mut message, 2, 1, &header);
    let all = message.repeat(MESSAGES);
    let used = wire.connection.input(&all);
    assert!((1..all.len()).contains(&used), "{used}");
    wire.send_raw(&all[used..]);
    let last = node.topology().queue("/", "q299").cloned().unwrap();
    wire.until("the rest", |_| {
        node.queues().counts(&last).0 == MESSAGES as u64
    });
}

#[test]
fn a_full_queue_refuses_as_rabbitmq_does() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.confirm(1);
    let mut full = declare("full");
    full.arguments.insert("x-max-length", 1_i32);
    full.arguments.insert("x-overflow", "reject-publish");
    wire.send(1, full);
    wire.expect("queue.declare-ok");
    wire.declare(1, "free");
    let mut bytes = Vec::new();
    for queue in ["full", "full", "full", "free", "full", "free"] {
        bytes.extend_from_slice(&publish(1, queue, b"x"));
    }
    wire.send_raw(&bytes);
    wire.until("the answers", |w| w.output_len() == 0);
    let methods: Vec<_> = wire.came().into_iter().map(|c| c.method).collect();
    let ack = |delivery_tag| {
        Method::BasicAck(leveret_amqp_codec::method::BasicAck {
            delivery_tag,
            multiple: false,
        })
    };
    // RabbitMQ's nacks leave `requeue` as it is by default.
    let nack = |delivery_tag| {
        Method::BasicNack(BasicNack {
            delivery_tag,
            multiple: true,
            requeue: true,
        })
    };
    assert_eq!(methods, [ack(1), nack(3), ack(4), nack(5), ack(6)]);
}

/// Each consumer would need a buffered cancel notification.
#[test]
fn client_that_does_not_read_cannot_create_unbounded_consumers() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut wire = Wire::open(&node);
    wire.open_channel(1);
    wire.declare(1, "q");
    wire.stuck = true;
    // This is more than one write holds.
    wire.publish(1, "q", &[b'.'; 200 << 10]);
    wire.send(1, get("q"));
    let mut consumers = 0;
    while wire.connection.reading() == Reading::Yes {
        let mut bytes = Vec::new();
        let no_wait = true;
        put(
            &mut bytes,
            1,
            QueueDeclare {
                no_wait,
                ..declare("x")
            },
        );
        put(
            &mut bytes,
            1,
            BasicConsume {
                no_wait,
                ..consume("x", &consumers.to_string(), true)
            },
        );
        let queue = short("x");
        put(
            &mut bytes,
            1,
            QueueDelete {
                queue,
                no_wait,
                ..Default::default()
            },
        );
        wire.send_raw(&bytes);
        consumers += 1;
        assert!(consumers < 5000);
    }
    wire.stuck = false;
    wire.until("all to be told", |wire| {
        wire.connection.reading() == Reading::Yes && wire.output_len() == 0
    });
    let came = wire.came();
    let told = came.iter().filter(|c| c.method.name() == "basic.cancel");
    assert_eq!(told.count(), consumers);
}

#[test]
fn garbage_ends_the_connection_and_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let mut seed = 1_u64;
    let mut random = move || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize
    };
    let whole = session();
    for client in 0..3000 {
        let mut bytes = whole.clone();
        for _ in 0..1 + random() % 4 {
            // Skip the protocol header: the reply to a wrong one is a protocol header.
            let at = 8 + random() % (bytes.len() - 8);
            bytes[at] = random() as u8;
        }
        // The login throttle would hold back clients that garble their password from one address.
        let address = std::net::Ipv4Addr::from_bits(0x7f01_0000 + client);
        let peer = Peer {
            peer: (address, 1).into(),
            ..wire::peer()
        };
        let mut wire = Wire::accepted(&node);
        wire.connection = Connection::new(node.sessions(), peer);
        wire.send_raw(&bytes);
        wire.connection.abort("the test is over");
    }
    assert!(node.connections().is_empty());
    Wire::open(&node).open_channel(1);
}

/// Binds durable queues of several groups to `amq.fanout`. Returns their names, and the frames of
/// a persistent message of 3 MiB for them.
fn large_fanout(wire: &mut Wire) -> (Vec<String>, Vec<u8>) {
    let queues: Vec<String> = (0..8).map(|n| format!("q{n}")).collect();
    for queue in &queues {
        let durable = QueueDeclare {
            durable: true,
            ..declare(queue)
        };
        wire.send(1, durable);
        wire.expect("queue.declare-ok");
        let bind = QueueBind {
            queue: short(queue),
            exchange: short("amq.fanout"),
            ..Default::default()
        };
        wire.send(1, bind);
        wire.expect("queue.bind-ok");
    }
    let frames = wire::publish_to(1, "amq.fanout", "", &vec![7; 3 << 20]);
    (queues, frames)
}

#[test]
fn large_message_goes_to_its_groups_in_steps_and_is_confirmed_after_the_last() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let [mut wire, mut other] = [(); 2].map(|()| Wire::open(&node));
    wire.open_channel(1);
    other.open_channel(1);
    let (queues, mut frames) = large_fanout(&mut wire);
    let mut filled = || {
        let has_message = |queue: &&String| {
            let passive = QueueDeclare {
                passive: true,
                ..declare(queue)
            };
            other.send(1, passive);
            let came = other.expect("queue.declare-ok");
            matches!(came.method, Method::QueueDeclareOk(ok) if ok.message_count > 0)
        };
        queues.iter().filter(has_message).count()
    };
    wire.confirm(1);
    frames.extend(publish(1, "q7", b"next"));
    wire.send_raw(&frames);
    assert!((1..8).contains(&filled()));
    assert_eq!(
        (wire.connection.reading(), wire.came()),
        (Reading::No, vec![])
    );
    wire.expect("basic.ack");
    assert_eq!(filled(), 8);
    wire.expect("basic.ack");
    let lengths = wire.drain(1, "q7").into_iter().map(|(body, _)| body.len());
    assert_eq!(lengths.collect::<Vec<_>>(), [3 << 20, 4]);
}

#[test]
fn large_message_reaches_all_queues_when_its_publisher_disconnects() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let [mut wire, mut other] = [(); 2].map(|()| Wire::open(&node));
    wire.open_channel(1);
    other.open_channel(1);
    let (queues, frames) = large_fanout(&mut wire);
    wire.send_raw(&frames);
    wire.connection.abort("gone");
    for queue in &queues {
        assert_eq!(other.drain(1, queue).len(), 1, "{queue}");
    }
}
