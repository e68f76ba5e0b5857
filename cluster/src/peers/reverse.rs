//! Reverse connections, for a link on which only one of the two nodes can connect.
//!
//! ```text
//! dialler ── a request, on the peer's `raft` connection ──────────▶ peer
//!         ◀─ a `relay` connection that names the peer itself ──────
//!         ── TLS and the usual handshake, inside that connection ─▶
//! ```
//!
//! The peer is thus its own relay. Both nodes check each other as on a direct connection, and
//! higher layers see an ordinary one.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use leveret_bytes::NodeId;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{DialError, Entry, Inner, Peers, dial, kind, listen};
use crate::wire::Stream;
use crate::wire::frame::{Header, OutFrame};
use crate::wire::handshake::HandshakeError;
use crate::wire::hello::Purpose;
use crate::wire::sender::{FrameSender, Lane};

/// This node's requests for reverse connections from one peer.
#[derive(Default)]
pub(super) struct Reverse {
    /// The sender of the peer's latest `raft` connection.
    inbound: Mutex<Option<FrameSender>>,
    /// The diallers that wait for a connection, one for each purpose at most.
    waiting: Mutex<VecDeque<oneshot::Sender<Stream>>>,
    /// The last attempt did not reach the peer's port, although the peer was connected.
    is_needed: AtomicBool,
}

impl Reverse {
    pub(super) fn set_inbound(&self, sender: FrameSender) {
        *self.inbound.lock() = Some(sender);
    }

    fn open_inbound(&self) -> Option<FrameSender> {
        let sender = self.inbound.lock().clone();
        sender.filter(|sender| !sender.is_closed())
    }

    /// Records the outcome of a direct attempt. `was_connected` is [`is_connected`] at its start.
    /// A failed handshake does not count, because it would fail on a reverse connection too.
    pub(super) fn record_attempt(&self, was_connected: bool, error: Option<&DialError>) {
        let is_unreachable = matches!(
            error,
            Some(DialError::Nobody(_) | DialError::Connect { .. } | DialError::TimedOut)
        );
        self.is_needed
            .store(was_connected && is_unreachable, Ordering::Relaxed);
    }

    /// Passes a connection that the peer has opened to a waiting dialler, or closes it.
    pub(super) fn accept(&self, mut stream: Stream) {
        let mut waiting = self.waiting.lock();
        while let Some(dialler) = waiting.pop_front() {
            match dialler.send(stream) {
                Ok(()) => return,
                Err(unused) => stream = unused,
            }
        }
    }
}

/// Whether the peer has a `raft` connection to this node, and has recently sent something.
pub(super) fn is_connected(inner: &Inner, entry: &Entry) -> bool {
    let contact_ms = entry.last_contact_ms.load(Ordering::Relaxed);
    let is_recent =
        inner.clock().saturating_sub(contact_ms) < inner.timing.silent.as_millis() as u64;
    is_recent && entry.reverse.open_inbound().is_some()
}

impl Peers {
    /// Whether `node` can connect to this node, but not the other way round.
    /// [`Peers::reach_through`] then takes `node` as its own relay.
    pub fn needs_reverse_connection(&self, node: NodeId) -> bool {
        self.0.entry(node).is_some_and(|entry| {
            entry.reverse.is_needed.load(Ordering::Relaxed) && is_connected(&self.0, &entry)
        })
    }
}

/// Asks the peer for a connection, and waits for it.
pub(super) async fn request(inner: &Inner, entry: &Entry) -> io::Result<Stream> {
    let reverse = &entry.reverse;
    // If this attempt fails, the next one is direct.
    reverse.is_needed.store(false, Ordering::Relaxed);
    let sender = reverse.open_inbound().ok_or(io::ErrorKind::NotConnected)?;
    let (dialler, opened) = oneshot::channel();
    {
        let mut waiting = reverse.waiting.lock();
        waiting.retain(|other| !other.is_closed());
        waiting.push_back(dialler);
    }
    let header = Header {
        kind: kind::REVERSE,
        ..Header::default()
    };
    let frame = OutFrame::new(header, Bytes::new()).map_err(io::Error::other)?;
    sender
        .try_send(Lane::Urgent, frame)
        .map_err(io::Error::other)?;
    tokio::select! {
        biased;
        opened = timeout(inner.timing.handshake, opened) => opened?.map_err(io::Error::other),
        () = sender.ended() => Err(io::ErrorKind::ConnectionReset.into()),
    }
}

/// Opens a connection at the peer's request, and serves it as if the peer had opened it.
pub(super) fn answer(inner: &Arc<Inner>, entry: &Arc<Entry>) {
    let Ok(slot) = Arc::clone(&inner.relays).try_acquire_owned() else {
        return;
    };
    if inner.stopping.load(Ordering::Relaxed) {
        return;
    }
    let (inner, peer) = (Arc::clone(inner), Arc::clone(entry));
    let task = leveret_host::spawn(async move {
        let opened = timeout(inner.timing.handshake, open(&inner, &peer)).await;
        drop(slot);
        if let Err(error) = opened.unwrap_or(Err(DialError::TimedOut)) {
            // The peer reports the failure, and asks again.
            tracing::debug!(peer = %peer.address(), %error, "no reverse connection");
        }
    });
    entry.keep(task.abort_handle());
}

async fn open(inner: &Arc<Inner>, entry: &Entry) -> Result<(), DialError> {
    let mut address = None;
    let mut outer = dial::connect_to(inner, entry, Purpose::Relay, &mut address).await?;
    let own = inner.me.read().node;
    let named = async {
        let address = address.ok_or(io::ErrorKind::NotConnected)?;
        outer.write.write_all(&own.to_le_bytes()).await?;
        outer.write.flush().await?;
        io::Result::Ok(address)
    };
    let address = named.await.map_err(HandshakeError::Stream)?;
    let stream = (outer.read, outer.write);
    let never = std::future::pending::<()>();
    let connected = listen::shake_over(inner, stream, address.ip(), never).await?;
    if connected.hello.purpose == Purpose::Session {
        tracing::warn!(
            peer = %connected.hello.name,
            "a peer cannot connect to this node; opening the connections for it, and no message \
             is lost. Check the firewall and this node's inter-node address"
        );
    }
    listen::admit(Arc::clone(inner), address, connected);
    Ok(())
}
