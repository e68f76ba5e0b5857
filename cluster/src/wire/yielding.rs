//! Keeps a connection between nodes from holding its worker thread while it moves bulk data.

use std::time::Duration;

use leveret_host::Age;

/// The bytes between two yields.
const SLICE_BYTES: u64 = 512 << 10;
/// The slice after a slow yield. On an overloaded worker, short slices would starve replication.
const LONG_SLICE_BYTES: u64 = 8 << 20;
const SLOW_YIELD: Duration = Duration::from_millis(5);

/// The byte count at which a reader or writer yields next.
pub(super) struct ByteSlice(u64);

impl ByteSlice {
    pub(super) const FIRST: ByteSlice = ByteSlice(SLICE_BYTES);

    /// Yields if `total`, the bytes moved so far, ends the slice. Cancel safe.
    pub(super) async fn yield_at(&mut self, total: u64) {
        if total < self.0 {
            return;
        }
        self.0 = total + SLICE_BYTES;
        let began = leveret_host::now();
        tokio::task::yield_now().await;
        if began.age() > SLOW_YIELD {
            self.0 = total + LONG_SLICE_BYTES;
        }
    }
}
