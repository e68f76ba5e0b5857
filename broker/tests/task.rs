//! The task of a connection, over a pipe in place of a socket.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use leveret::server::serve_stream;
use leveret_amqp_codec::encode;
use leveret_amqp_codec::method::{ChannelOpen, ConnectionClose, QueueDeclare};
use leveret_bytes::NodeId;
use tokio::io::AsyncWriteExt;

use crate::wire::{Wire, declare, get, handshake, handshake_with, node, peer, publish};

/// Bytes that the pipe holds.
const PIPE_BYTES: usize = 64 << 10;
/// The bound on bytes in flight: the pipe, one read, and a waiting connection's buffer.
const BEHIND_BYTES_MAX: usize = 512 << 10;

#[test]
fn waiting_methods_apply_backpressure() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let (mut client, broker) = tokio::io::duplex(PIPE_BYTES);
        tokio::spawn(serve_stream(Arc::clone(&node), broker, peer()));
        let mut begin = handshake();
        encode::put_method(&mut begin, 1, &ChannelOpen::default().into());
        client.write_all(&begin).await.unwrap();
        let (before, mut sent) = (node.base().metadata_index(), 0);
        for number in 100..400 {
            // Each method waits for the disk.
            let mut durable = QueueDeclare {
                durable: true,
                no_wait: true,
                ..declare(&format!("q{number}"))
            };
            durable.arguments.insert("x-long", "x".repeat(8 << 10));
            let mut frame = Vec::new();
            encode::put_method(&mut frame, 1, &durable.into());
            client.write_all(&frame).await.unwrap();
            sent += frame.len();
            let done = (node.base().metadata_index() - before) as usize * frame.len();
            assert!(
                sent <= done + BEHIND_BYTES_MAX,
                "{sent} bytes are taken, {done} are done"
            );
        }
    });
}

#[test]
fn blocked_publisher_has_no_heartbeat_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let (mut client, broker) = tokio::io::duplex(PIPE_BYTES);
        tokio::spawn(serve_stream(Arc::clone(&node), broker, peer()));
        node.base().set_peer_alarms(NodeId(2), true, false);
        let mut all = handshake_with(1);
        encode::put_method(&mut all, 1, &ChannelOpen::default().into());
        encode::put_method(&mut all, 1, &declare("q").into());
        all.extend_from_slice(&publish(1, "q", b"x"));
        client.write_all(&all).await.unwrap();
        // Any other connection is closed after two heartbeat intervals.
        tokio::time::sleep(Duration::from_secs(4)).await;
        node.base().set_peer_alarms(NodeId(2), false, false);
        let queue = node.topology().queue("/", "q").cloned().unwrap();
        let until = Instant::now() + Duration::from_secs(10);
        while node.queues().counts(&queue).0 == 0 {
            assert!(Instant::now() < until, "the message is gone");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

/// Without heartbeats, nothing else would close the connection.
#[test]
fn closing_client_that_does_not_read_is_disconnected() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let (mut client, broker) = tokio::io::duplex(PIPE_BYTES);
        let served = tokio::spawn(serve_stream(Arc::clone(&node), broker, peer()));
        let mut all = handshake();
        encode::put_method(&mut all, 1, &ChannelOpen::default().into());
        encode::put_method(&mut all, 1, &declare("q").into());
        all.extend_from_slice(&publish(1, "q", &[b'.'; 4 * PIPE_BYTES]));
        encode::put_method(&mut all, 1, &get("q").into());
        encode::put_method(&mut all, 0, &ConnectionClose::default().into());
        client.write_all(&all).await.unwrap();
        let ended = tokio::time::timeout(Duration::from_secs(20), served).await;
        ended.expect("it is hung up on").unwrap();
    });
}

/// The cluster's tasks share the thread.
#[test]
fn busy_publisher_yields_to_other_tasks() {
    /// Milliseconds of work.
    const SENT_BYTES: usize = 2 << 20;
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let _others: Vec<Wire> = (0..50).map(|_| Wire::open(&node)).collect();
    let received = || -> u64 {
        let connections = node.connections().list();
        connections.iter().map(|c| c.traffic.bytes()[0]).sum()
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let (mut client, broker) = tokio::io::duplex(SENT_BYTES);
        let mut served = pin!(serve_stream(Arc::clone(&node), broker, peer()));
        let mut context = Context::from_waker(Waker::noop());
        let mut begin = handshake();
        encode::put_method(&mut begin, 1, &ChannelOpen::default().into());
        client.write_all(&begin).await.unwrap();
        while received() == 0 {
            assert!(served.as_mut().poll(&mut context).is_pending());
            tokio::task::yield_now().await;
        }
        let before = received();
        let message = publish(1, "nowhere", b"");
        let sent = message.repeat(SENT_BYTES / message.len());
        client.write_all(&sent).await.unwrap();
        assert!(served.as_mut().poll(&mut context).is_pending());
        let worked = received() - before;
        assert!((1..SENT_BYTES as u64 / 2).contains(&worked), "{worked}");
    });
}
