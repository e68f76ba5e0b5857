//! Lets appending threads compute payload checksums, so that the one writer thread need not.
//!
//! A checksum is seeded by its segment, which is not known before the append. The caller assumes
//! the current one, and the writer computes the checksum again if the record went elsewhere.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;

use super::Journal;
use crate::record::{payload_crc, segment_seed};

/// Smaller payloads cost the writer little. Larger ones would hold the caller's locks too long.
const PAYLOAD_BYTES: RangeInclusive<usize> = 2 << 10..=4 << 20;

/// A payload's checksum, valid in the segment with this seed.
#[derive(Clone, Copy)]
pub(crate) struct Checksum {
    pub seed: u32,
    pub crc: u32,
}

impl Journal {
    /// Relieves the writer thread from now on: each append computes the checksums of its payloads,
    /// and large syncs run on another thread.
    pub fn checksum_in_callers(&self) {
        self.shared.callers_checksum.store(true, Relaxed);
    }

    /// Returns `None` if the checksum is left to the writer. The tail must not be locked.
    pub(super) fn checksum(&self, payload: &[u8]) -> Option<Checksum> {
        let is_own =
            PAYLOAD_BYTES.contains(&payload.len()) && self.shared.callers_checksum.load(Relaxed);
        is_own.then(|| {
            let seed = segment_seed(&self.uuid(), self.end().segment());
            Checksum {
                seed,
                crc: payload_crc(payload, seed),
            }
        })
    }
}
