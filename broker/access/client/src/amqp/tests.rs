//! Tests of the client against a scripted peer, with valid and invalid input.

use leveret_amqp_codec::method::{
    BasicDeliver, ConnectionBlocked, ConnectionClose, ConnectionUnblocked,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::*;

/// Returns a client past its handshake, and the peer's end of the stream.
fn pair() -> (Client, DuplexStream) {
    let (here, there) = tokio::io::duplex(1 << 20);
    (Client::over(Box::new(here)), there)
}

/// A delivery as a broker sends it.
fn delivery(body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let deliver = BasicDeliver {
        delivery_tag: 7,
        redelivered: true,
        routing_key: short("k").unwrap(),
        ..Default::default()
    };
    put_method(&mut bytes, CHANNEL, &deliver.into());
    content::put(&mut bytes, CHANNEL, &[0, 0], body, 4096);
    bytes
}

async fn next(client: &mut Client) -> Result<Event, Closed> {
    loop {
        if let Some(event) = client.step(true).await? {
            return Ok(event);
        }
    }
}

#[tokio::test]
async fn message_is_reassembled_from_reads_of_any_size() {
    let body: Vec<u8> = (0..10_000_u32).map(|n| n as u8).collect();
    let bytes = delivery(&body);
    for size in [1, 3, 4096, bytes.len()] {
        let (mut client, mut peer) = pair();
        let mut parts = bytes.chunks(size);
        let feed = async {
            for part in &mut parts {
                peer.write_all(part).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        let ((), event) = tokio::join!(feed, next(&mut client));
        let Ok(Event::Delivery(delivery)) = event else {
            panic!("{event:?}");
        };
        assert_eq!((delivery.tag, delivery.redelivered), (7, true));
        assert_eq!(delivery.content.body, body);
    }
    let (mut client, mut peer) = pair();
    peer.write_all(&delivery(b"")).await.unwrap();
    assert!(matches!(next(&mut client).await, Ok(Event::Delivery(_))));
}

#[tokio::test]
async fn step_without_read_still_writes() {
    let (mut client, mut peer) = pair();
    peer.write_all(&delivery(b"later")).await.unwrap();
    client.publish(BasicPublish::default(), &[0, 0], &[b'x'; 9000]);
    let waiting = client.backlog();
    assert_eq!(client.step(false).await, Ok(None));
    assert_eq!(client.backlog(), 0);
    let mut written = vec![0; waiting];
    peer.read_exact(&mut written).await.unwrap();
    assert!(matches!(next(&mut client).await, Ok(Event::Delivery(_))));
}

#[tokio::test]
async fn close_reason_is_read_before_end_of_stream() {
    let (mut client, mut peer) = pair();
    let mut bytes = Vec::new();
    put_method(&mut bytes, 0, &ConnectionBlocked::default().into());
    let close = ConnectionClose {
        reply_code: 320,
        reply_text: short("CONNECTION_FORCED - bye").unwrap(),
        ..Default::default()
    };
    put_method(&mut bytes, 0, &close.into());
    peer.write_all(&bytes).await.unwrap();
    drop(peer);
    let closed = next(&mut client).await.unwrap_err();
    assert_eq!(
        closed,
        Closed::Refused(320, "CONNECTION_FORCED - bye".to_owned())
    );
    assert!(client.is_blocked());
    let (mut client, mut peer) = pair();
    let mut bytes = Vec::new();
    put_method(&mut bytes, 0, &ConnectionBlocked::default().into());
    put_method(&mut bytes, 0, &ConnectionUnblocked::default().into());
    bytes.extend(delivery(b"x"));
    peer.write_all(&bytes).await.unwrap();
    assert!(next(&mut client).await.is_ok());
    assert!(!client.is_blocked());
}

#[tokio::test]
async fn protocol_violation_closes_the_client() {
    let mut large = delivery(b"");
    // The body size is in the header frame, which follows the method frame.
    let at = large.len() - 3 - 8;
    large[at..at + 8].copy_from_slice(&(MESSAGE_BYTES_MAX + 1).to_be_bytes());
    let mut stray = Vec::new();
    content::put(&mut stray, CHANNEL, &[0, 0], b"x", 4096);
    let mut early = delivery(b"abc");
    early.truncate(early.len() - 11);
    early.extend(delivery(b""));
    for bytes in [
        b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec(),
        large,
        stray,
        early,
    ] {
        let (mut client, mut peer) = pair();
        peer.write_all(&bytes).await.unwrap();
        drop(peer);
        let closed = next(&mut client).await;
        let Err(Closed::Lost(why)) = closed else {
            panic!("{closed:?}");
        };
        assert!(why.contains("invalid AMQP"), "{why}");
    }
}

#[tokio::test]
async fn flush_buffers_input_so_that_a_writing_peer_cannot_deadlock_it() {
    let (here, mut peer) = tokio::io::duplex(64);
    let mut client = Client::over(Box::new(here));
    client.publish(BasicPublish::default(), &[0, 0], &[b'x'; 9000]);
    let mut published = vec![0; client.backlog()];
    let write_then_read = async {
        peer.write_all(&delivery(&[b'y'; 9000])).await.unwrap();
        peer.read_exact(&mut published).await.unwrap();
    };
    tokio::join!(client.flush(), write_then_read);
    let incoming = client.receive().await.unwrap();
    assert!(matches!(incoming.method, Method::BasicDeliver(_)));
    assert_eq!(incoming.content.unwrap().body, [b'y'; 9000]);
}
