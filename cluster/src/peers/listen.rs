//! Accepts and authenticates incoming connections, and passes them to their handlers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use leveret_host::net::{TcpListener, TcpStream};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::complaints::Complaints;
use super::handshakes::Handshakes;
use super::inbound::{Answers, Inbound};
use super::link::PeerId;
use super::rejection::may_pass;
use super::throttle::Source;
use super::{ContactRecorder, Inner, dial, relay};
use crate::wire::frame::FrameReader;
use crate::wire::handshake::{self, Connected, HandshakeError};
use crate::wire::hello::{Hello, Purpose};
use crate::wire::sender::FrameSender;
use crate::wire::{Stream, split};

/// The delay after a failed `accept`, as when file descriptors run out.
const PAUSE: Duration = Duration::from_millis(50);

/// Accepts connections until the task is aborted.
pub(super) async fn listen(inner: Arc<Inner>, listener: TcpListener) {
    let mut handshakes = Handshakes::default();
    let complaints = Arc::new(Mutex::new(Complaints::default()));
    loop {
        let (socket, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot accept on the inter-node port; retrying. Check the open-file limit"
                );
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let from = address.ip().to_canonical();
        let displaced = handshakes.add(from, is_of_member(&inner, from));
        let (inner, complaints) = (Arc::clone(&inner), Arc::clone(&complaints));
        leveret_host::spawn(async move {
            let shaking = shake(&inner, socket, from, displaced);
            let shaken = timeout(inner.timing.handshake, shaking).await;
            match shaken.unwrap_or(Err(HandshakeError::TimedOut)) {
                Ok(connected) => {
                    if let Some(entry) = inner.entry(connected.hello.node)
                        && inner.names_member(&connected.hello)
                    {
                        *entry.source.lock() = Some(from);
                    }
                    admit(inner, address, connected);
                }
                // Peers may dial just before this node learns the member list. They will retry.
                Err(error @ HandshakeError::Unfit { .. }) if inner.entries.read().is_empty() => {
                    tracing::debug!(%address, "a connection was not taken yet: {error}");
                }
                Err(error) => {
                    let (may_pass, error) = (may_pass(&error), error.to_string());
                    let now = Instant::now();
                    if may_pass && !complaints.lock().has_lasted(from, &error, now) {
                        tracing::debug!(%address, "a connection was not taken: {error}");
                        return;
                    }
                    let said = complaints.lock().say(from, &error, now);
                    if let Some(unsaid) = said {
                        let unsaid = Some(unsaid).filter(|times| *times > 0);
                        tracing::warn!(
                            %address,
                            suppressed = unsaid,
                            "rejected an inter-node connection: {error}. If the address belongs \
                             to a member, check its cookie, TLS settings and cluster"
                        );
                    }
                }
            }
        });
        // A flood of connections must not keep the handshakes from running.
        tokio::task::yield_now().await;
    }
}

/// Whether a member is listed at the address, was reached there, or has connected from there.
fn is_of_member(inner: &Inner, from: IpAddr) -> bool {
    let entries = inner.entries.read();
    entries.values().any(|entry| {
        let host = &entry.peer.address.host;
        let reached = inner.hosts.lock().get(host).copied();
        let mut known = [host.parse().ok(), reached, *entry.source.lock()].into_iter();
        known.any(|address| address.is_some_and(|address| address.to_canonical() == from))
    })
}

async fn shake(
    inner: &Inner,
    socket: TcpStream,
    from: IpAddr,
    displaced: impl Future,
) -> Result<Connected, HandshakeError> {
    // The purpose is not known yet. Replies are short, so the default send buffer will do.
    dial::configure(&socket, inner, Purpose::Session)?;
    shake_over(inner, split(socket), from, displaced).await
}

/// Runs the accepting side of the handshake. It fails if `displaced` completes before the peer
/// has sent its proof. From then on the throttle bounds the connections that wait.
pub(super) async fn shake_over(
    inner: &Inner,
    stream: Stream,
    from: IpAddr,
    displaced: impl Future,
) -> Result<Connected, HandshakeError> {
    let me = |hello: &Hello| inner.hello(hello.purpose);
    let unproved = tokio::select! {
        biased;
        received = handshake::receive(stream, &inner.encryption, me) => received?,
        _ = displaced => return Err(HandshakeError::Displaced),
    };
    let source = Source::new(from, inner.names_member(&unproved.hello));
    let turn = inner.throttle.lock().take_turn(source, Instant::now());
    let turn = turn.ok_or(HandshakeError::Throttled)?;
    if !turn.wait.is_zero() {
        tokio::time::sleep(turn.wait).await;
    }
    let key = unproved.verify(&inner.cookie)?;
    inner.throttle.lock().give_back(&turn);
    let verdict = inner.judge(&unproved.hello);
    unproved.answer(&key, verdict).await
}

/// Gives a connection to its handler.
pub(super) fn admit(inner: Arc<Inner>, address: std::net::SocketAddr, connected: Connected) {
    let Connected {
        hello,
        read,
        write,
        integrity,
    } = connected;
    let purpose = hello.purpose;
    let peer = PeerId::from(&hello);
    let entry = match purpose {
        Purpose::Founding => None,
        _ => match inner.entry(hello.node) {
            Some(entry) => Some(entry),
            // The peer was removed since the handshake.
            None => return,
        },
    };
    if let (Purpose::Relay, Some(entry)) = (purpose, &entry) {
        let task = leveret_host::spawn(relay::serve(inner, Arc::clone(entry), read, write));
        return entry.keep(task.abort_handle());
    }
    let (sender, writer) = FrameSender::new(write, inner.bounds, integrity);
    if let (Purpose::Raft, Some(entry)) = (purpose, &entry) {
        entry.reverse.set_inbound(sender.clone());
    }
    let contact = ContactRecorder {
        inner: Arc::clone(&inner),
        entry: entry.clone(),
        peer: peer.clone(),
        purpose,
    };
    contact.record();
    let inbound = Inbound {
        address,
        peer: peer.clone(),
        purpose,
        versions: hello.versions(),
        reader: FrameReader::new(read, integrity),
        answers: Answers(sender.clone()),
        contact,
        idle: Box::pin(tokio::time::sleep(inner.timing.idle)),
    };
    let handler = Arc::clone(inner.handlers.of(purpose));
    let serving = Arc::clone(&handler);
    let reader = purpose.reader_of(peer.node);
    let served = async move {
        let _close = CloseOnDrop(sender);
        let writing = leveret_host::spawn(writer);
        let _writing = AbortOnDrop(writing.abort_handle());
        reader.run(serving.serve(inbound)).await;
    };
    match entry {
        Some(entry) => {
            entry.serve(purpose, peer, handler, served);
            entry.wake.notify_waiters();
        }
        None => drop(leveret_host::spawn(served)),
    }
}

struct CloseOnDrop(FrameSender);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
