//! Read buffers that are used again. A new buffer would have to be cleared first, and is not in the
//! CPU's cache; a backlog passes through thousands of them a second.

use std::ops::RangeInclusive;

use bytes::Bytes;
use parking_lot::Mutex;

/// The sizes of the buffers that are kept.
const KEPT_BYTES: RangeInclusive<usize> = 32 << 10..=2 << 20;
/// The most bytes of all kept buffers.
const SPARE_BYTES_MAX: usize = 2 << 20;
/// Sizes are rounded up to a multiple of this, so that a buffer fits similar records.
const STEP_BYTES: usize = 8 << 10;

/// The buffers that are not in use, the most recently used last.
static SPARE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// Frees the read buffers that are not in use.
pub fn release_read_buffers() {
    SPARE.lock().clear();
}

/// A buffer with arbitrary contents.
pub(super) struct ReadBuffer {
    bytes: Vec<u8>,
    len: usize,
}

impl ReadBuffer {
    pub(super) fn new(len: usize) -> ReadBuffer {
        if !KEPT_BYTES.contains(&len) {
            let bytes = vec![0; len];
            return ReadBuffer { bytes, len };
        }
        let mut spare = SPARE.lock();
        let fits = |bytes: &Vec<u8>| (len..=len + len / 2).contains(&bytes.len());
        let used = spare.iter().rposition(fits).map(|at| spare.remove(at));
        drop(spare);
        let bytes = used.unwrap_or_else(|| vec![0; len.next_multiple_of(STEP_BYTES)]);
        ReadBuffer { bytes, len }
    }

    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[..self.len]
    }

    pub(super) fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    pub(super) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for ReadBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        if KEPT_BYTES.contains(&self.bytes.len()) {
            let mut spare = SPARE.lock();
            spare.push(std::mem::take(&mut self.bytes));
            while spare.iter().map(Vec::len).sum::<usize>() > SPARE_BYTES_MAX {
                spare.remove(0);
            }
        }
    }
}
