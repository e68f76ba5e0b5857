//! Unpacks a large chunk on another thread, for a consumer that needs its single messages.

use super::{Stream, end_with_chunk};
use crate::{Store, StoreError, Stored};

impl Stream {
    /// Caches a chunk that another thread has finished. Its slice may be gone.
    #[inline]
    pub(super) fn take_unpacked(&mut self) {
        if let Some(first) = self
            .unpacking
            .take_if(|first| !first.message.is_slow_to_unpack())
        {
            let (from, mut messages) = (first.seq, vec![first]);
            end_with_chunk(&mut messages);
            self.keep(from, messages);
        }
    }

    /// Defers the read of a message that is slow to unpack. A stream unpacks one chunk at a time.
    #[cold]
    pub(super) fn unpack(&mut self, stored: &Stored, store: &dyn Store) -> Result<(), StoreError> {
        if !store.defer() {
            return Ok(());
        }
        if self.unpacking.is_none() {
            let message = stored.message.clone();
            self.unpacking = Some(stored.clone());
            store.spawn(Box::new(move || drop(message.unpacked())));
        }
        Err(StoreError::deferred())
    }
}
