//! Read-ahead for a backlog that is in the page cache.
//!
//! Copying and verifying records is about a quarter of the work of a drain. After a large read, a
//! reader thread does that for the following records while the queue delivers. It never waits for
//! the disk: a queue names its cold runs itself.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_bytes::Location;

use super::piece::{Mode, Wanted};
use super::{Reader, Shared, Walked};

/// A read with at least these bytes and messages is part of a drain, and pays for a wakeup.
const BYTES_MIN: usize = 128 << 10;
const MESSAGES_MIN: usize = 16;
/// How far the reader thread goes past the end of the read, in the journal and in the queue.
const AHEAD_BYTES: u32 = 1 << 20;
const AHEAD_MESSAGES: u64 = 16 * 1024;

impl Reader {
    /// Loads the records after a read that found `count` messages, for one queue at a time.
    pub(super) fn continue_read(&self, wanted: Wanted, walked: &Walked, count: usize) {
        let is_large = walked.bytes >= BYTES_MIN && count >= MESSAGES_MIN;
        if !is_large || self.shared.is_tight.load(Ordering::Relaxed) {
            return;
        }
        if self.shared.is_continuing.swap(true, Ordering::Acquire) {
            return;
        }
        let (shared, next) = (Arc::downgrade(&self.shared), walked.next);
        let first = wanted.seqs.start + count as u64;
        let seqs = first..first + AHEAD_MESSAGES;
        self.spawn(Box::new(move || {
            if let Some(shared) = shared.upgrade() {
                shared.load_following(&Wanted { seqs, ..wanted }, next);
                shared.is_continuing.store(false, Ordering::Release);
            }
        }));
    }
}

impl Shared {
    /// Caches the pieces from `start` on. An error is left for the queue's own read to report.
    fn load_following(&self, wanted: &Wanted, start: Location) {
        let (queue, mut position) = (wanted.queue, start);
        // The queue may have overtaken the previous call.
        let behind = wanted.from.offset().min(4 * AHEAD_BYTES);
        let passed = Location(wanted.from.0 - u64::from(behind))..wanted.from;
        self.cache.lock().remove_passed(queue, passed);
        let load = |position| {
            let has_room = self.cache.lock().has_room_ahead(queue);
            let piece = has_room.then(|| self.load(wanted, position, Mode::Cached))?;
            let piece = piece
                .ok()?
                .filter(|piece| piece.reaches(wanted.seqs.start))?;
            Some(self.keep(queue, piece, true))
        };
        while position.offset().saturating_sub(start.offset()) < AHEAD_BYTES
            && let Some(piece) = self
                .cached(wanted, position, false)
                .or_else(|| load(position))
        {
            position = piece.next;
        }
    }
}
