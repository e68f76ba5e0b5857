//! Snapshots, which replace the log for a member that is new or far behind.
//!
//! openraft sees a snapshot only as a [`SnapshotHandle`], which it passes between the state machine
//! and the network on each side. The network runs this protocol:
//!
//! 1. The receiver creates a [`SnapshotSink`] and sends an inventory of the data that it
//!    [has](SnapshotSink::have).
//! 2. The sender [opens](SnapshotSource::open) the source with that inventory and streams the
//!    chunks. The state machine defines them: first its checkpoint, then the live messages that the
//!    receiver lacks, in the sender's file order.
//! 3. The receiver's sink writes the messages to its journal. It then
//!    [finishes](SnapshotSink::finish), which makes them durable, and openraft gets a handle to the
//!    result.
//!
//! A failed transfer restarts, and the next `have` includes the data already staged. While a handle
//! exists, the sender's log is not purged past its index (`Sending`), and the source pins the
//! journal data that it refers to.
//!
//! [`memory_source`] and [`MemorySink`] serve a self-contained state, which both sides hold
//! entirely in memory.

use std::any::Any;
use std::fmt;
use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use litemap::LiteMap;
use parking_lot::Mutex;

/// Maximum size of a chunk, unless one message is larger.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The largest state of [`MemorySink`].
pub const MEMORY_BYTES_MAX: usize = 1 << 30;

/// A point-in-time state of a group, ready to send. It pins the data that it refers to.
pub trait SnapshotSource: Send + Sync + 'static {
    /// Opens the chunks for a receiver whose inventory ([`SnapshotSink::have`]) is `have`. An empty
    /// inventory requests everything.
    ///
    /// # Errors
    /// `have` is malformed, or the state cannot be read.
    fn open(&self, have: &[u8]) -> io::Result<Box<dyn SnapshotChunks>>;
}

/// The chunks of a snapshot, in order.
pub trait SnapshotChunks: Send + 'static {
    /// The next chunk, of up to about [`CHUNK_BYTES_MAX`], or `None` at the end. May read the disk.
    ///
    /// # Errors
    /// It cannot be read.
    fn next_chunk(&mut self) -> io::Result<Option<Bytes>>;
}

/// Receives a snapshot's chunks. It is dropped if the transfer fails, but staged data may be
/// reused.
pub trait SnapshotSink: Send + 'static {
    /// The receiver's inventory, in the format that [`SnapshotSource::open`] expects.
    fn have(&self) -> Bytes;

    /// Takes the next chunk.
    ///
    /// # Errors
    /// The chunk is malformed or cannot be stored.
    fn chunk(&mut self, chunk: Bytes) -> io::Result<()>;

    /// Completes the transfer and returns the input of the state machine's `install`. May block on
    /// the disk.
    ///
    /// # Errors
    /// Chunks are missing, or they could not be made durable.
    fn finish(self: Box<Self>) -> io::Result<Box<dyn Any + Send>>;
}

/// A snapshot as openraft sees it.
pub enum SnapshotHandle {
    /// A local checkpoint, which is never sent.
    Local,
    /// A snapshot to send.
    Outgoing(Outgoing),
    /// The result of [`SnapshotSink::finish`], ready to install.
    Received(Received),
}

impl fmt::Debug for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SnapshotHandle::Local => "local",
            SnapshotHandle::Outgoing(_) => "outgoing",
            SnapshotHandle::Received(_) => "received",
        })
    }
}

/// A finished sink's result. The mutex only makes it `Sync` for openraft, and is never locked.
pub struct Received(Mutex<Box<dyn Any + Send>>);

impl Received {
    /// Wraps a sink's result.
    pub fn new(received: Box<dyn Any + Send>) -> Self {
        Received(Mutex::new(received))
    }

    /// Unwraps the sink's result.
    pub fn into_inner(self) -> Box<dyn Any + Send> {
        self.0.into_inner()
    }
}

/// A snapshot that is being sent.
#[derive(Clone)]
pub struct Outgoing {
    /// The state.
    pub source: Arc<dyn SnapshotSource>,
    pub(super) _sending: Arc<SendingGuard>,
}

/// The indexes of outgoing snapshots. The log is not purged past the lowest.
#[derive(Debug, Default)]
pub(crate) struct Sending(Mutex<LiteMap<u64, usize>>);

impl Sending {
    /// Retains the log after `index` until the guard is dropped.
    pub(super) fn hold(self: &Arc<Self>, index: u64) -> Arc<SendingGuard> {
        *self.0.lock().entry(index).or_default() += 1;
        Arc::new(SendingGuard {
            sending: Arc::clone(self),
            index,
        })
    }

    /// The lowest index that is held.
    pub fn lowest(&self) -> Option<u64> {
        self.0.lock().keys().next().copied()
    }
}

/// Holds the log; see `Sending`.
#[derive(Debug)]
pub(crate) struct SendingGuard {
    sending: Arc<Sending>,
    index: u64,
}

impl Drop for SendingGuard {
    fn drop(&mut self) {
        let mut held = self.sending.0.lock();
        if let Some(count) = held.get_mut(&self.index) {
            *count -= 1;
            if *count == 0 {
                held.remove(&self.index);
            }
        }
    }
}

/// Creates a source for a self-contained `state`.
pub fn memory_source(state: Bytes) -> Arc<dyn SnapshotSource> {
    Arc::new(MemorySource(state))
}

struct MemorySource(Bytes);

impl SnapshotSource for MemorySource {
    fn open(&self, _have: &[u8]) -> io::Result<Box<dyn SnapshotChunks>> {
        Ok(Box::new(MemoryChunks(self.0.clone())))
    }
}

struct MemoryChunks(Bytes);

impl SnapshotChunks for MemoryChunks {
    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let len = self.0.len().min(CHUNK_BYTES_MAX);
        Ok(Some(self.0.split_to(len)))
    }
}

/// Collects a self-contained state in memory. Its result is a [`Bytes`].
#[derive(Debug, Default)]
pub struct MemorySink(BytesMut);

impl SnapshotSink for MemorySink {
    fn have(&self) -> Bytes {
        Bytes::new()
    }

    fn chunk(&mut self, chunk: Bytes) -> io::Result<()> {
        if self.0.len() + chunk.len() > MEMORY_BYTES_MAX {
            return Err(io::Error::other("a snapshot exceeds 1 GiB"));
        }
        self.0.extend_from_slice(&chunk);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<Box<dyn Any + Send>> {
        Ok(Box::new(self.0.freeze()))
    }
}

/// Copies a snapshot from a source to a sink, without a network.
///
/// # Errors
/// The source or the sink fails.
pub fn copy(
    source: &dyn SnapshotSource,
    mut sink: Box<dyn SnapshotSink>,
) -> io::Result<Box<dyn Any + Send>> {
    let mut chunks = source.open(&sink.have())?;
    while let Some(chunk) = chunks.next_chunk()? {
        sink.chunk(chunk)?;
    }
    sink.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_snapshot_round_trips() {
        for len in [0, 1, CHUNK_BYTES_MAX, CHUNK_BYTES_MAX * 2 + 17] {
            let state: Bytes = (0..len).map(|i| (i % 251) as u8).collect();
            let source = memory_source(state.clone());
            let got = copy(&*source, Box::new(MemorySink::default())).expect("a copy");
            assert_eq!(got.downcast_ref::<Bytes>(), Some(&state));
        }
    }

    #[test]
    fn log_is_retained_from_lowest_outgoing_snapshot() {
        let sending = Arc::new(Sending::default());
        let (high, low) = (sending.hold(9), sending.hold(4));
        let again = sending.hold(4);
        assert_eq!(sending.lowest(), Some(4));
        drop(low);
        assert_eq!(sending.lowest(), Some(4));
        drop(again);
        assert_eq!(sending.lowest(), Some(9));
        drop(high);
        assert_eq!(sending.lowest(), None);
    }
}
