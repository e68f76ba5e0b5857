//! Unpacks a large chunk on another thread, for a consumer that needs its single messages.

use super::{Stream, end_with_chunk};
use crate::{Seq, Store, StoreError, Stored};

impl Stream {
    /// Caches the chunk that has been unpacked for a consumer at `next`. Its slice may be gone.
    pub(super) fn take_unpacked(&mut self, next: Seq) {
        let is_ready = |first: &mut Stored| first.seq == next && !first.message.is_slow_to_unpack();
        if let Some(first) = self.unpacking.take_if(is_ready) {
            let mut messages = vec![first];
            end_with_chunk(&mut messages);
            self.keep(next, messages);
        }
    }

    /// Defers the read of a message that is slow to unpack. A stream unpacks one chunk at a time.
    #[cold]
    pub(super) fn unpack(&mut self, stored: &Stored, store: &dyn Store) -> Result<(), StoreError> {
        if !store.defer() {
            return Ok(());
        }
        // The consumer of an unpacked chunk may have left.
        let is_awaited = |first: &Stored| {
            let mut cursors = self.cursors.iter().flatten();
            first.message.is_slow_to_unpack() || cursors.any(|cursor| cursor.next == first.seq)
        };
        if !self.unpacking.as_ref().is_some_and(is_awaited) {
            let message = stored.message.clone();
            self.unpacking = Some(stored.clone());
            store.spawn(Box::new(move || drop(message.unpacked())));
        }
        Err(StoreError::deferred())
    }
}
