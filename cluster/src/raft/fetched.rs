//! Copies from peers of the log entries that this node cannot read, and the ids of those that its
//! readers still wait for.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::types::LogId;

/// Interval at which a reader retries an entry that is being fetched.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Limit on the copies of one group, unless one fetch is larger. The lowest ids are dropped first.
const BYTES_MAX: usize = 8 << 20;

#[derive(Default)]
struct State {
    wanted: BTreeSet<LogId>,
    copies: BTreeMap<LogId, Bytes>,
    bytes: usize,
}

/// The fetched entries of one log.
#[derive(Default)]
pub(crate) struct Fetched {
    wake: OnceLock<Box<dyn Fn() + Send + Sync>>,
    is_closed: AtomicBool,
    state: Mutex<State>,
}

/// Whether a read failed at an entry that is being fetched, and is worth a retry.
pub(super) fn is_pending(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

impl Fetched {
    /// Makes readers wait for unreadable entries. `wake` is called when one is newly wanted.
    pub(crate) fn enable(&self, wake: Box<dyn Fn() + Send + Sync>) {
        let _ = self.wake.set(wake);
    }

    /// Makes readers fail instead of waiting, because the group stops.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// The payload of an entry whose read failed with `error`. Without a copy, requests one.
    #[cold]
    pub(super) fn get(&self, id: LogId, error: io::Error) -> io::Result<Bytes> {
        let mut state = self.state.lock();
        if let Some(copy) = state.copies.get(&id) {
            return Ok(copy.clone());
        }
        let is_open = !self.is_closed.load(Ordering::Acquire);
        let Some(wake) = self.wake.get().filter(|_| is_open) else {
            return Err(error);
        };
        let is_first = state.wanted.is_empty();
        state.wanted.insert(id);
        drop(state);
        if is_first {
            wake();
        }
        Err(io::Error::new(io::ErrorKind::WouldBlock, error))
    }

    /// Takes the ids that readers wanted since the last call and that have no copy.
    pub(crate) fn take_wanted(&self) -> BTreeSet<LogId> {
        let mut state = self.state.lock();
        let mut wanted = std::mem::take(&mut state.wanted);
        wanted.retain(|id| !state.copies.contains_key(id));
        wanted
    }

    /// Stores copies, and drops the others if there is no room for all.
    pub(crate) fn put(&self, copies: BTreeMap<LogId, Bytes>) {
        let mut state = self.state.lock();
        let bytes: usize = copies.values().map(Bytes::len).sum();
        while state.bytes + bytes > BYTES_MAX
            && let Some((_, dropped)) = state.copies.pop_first()
        {
            state.bytes -= dropped.len();
        }
        state.copies.extend(copies);
        state.bytes = state.copies.values().map(Bytes::len).sum();
    }

    /// Drops the copies of the entries up to `purged`.
    pub(super) fn purge(&self, purged: LogId) {
        let mut state = self.state.lock();
        state.copies.retain(|id, _| id.index > purged.index);
        state.bytes = state.copies.values().map(Bytes::len).sum();
    }
}
