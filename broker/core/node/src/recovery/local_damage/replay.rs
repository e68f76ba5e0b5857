//! Tracks damage that a member's next start would still replay.
//!
//! A member replays its whole Raft logs, including the applied entries that it keeps for followers.
//! If the replay meets damage, the member may be unable to vote until all its peers have answered.
//! Checkpoint rounds therefore purge the logs up to the end of the damage.

use leveret_bytes::Location;
use leveret_storage::Journal;
use parking_lot::Mutex;

/// The end of the last damage in the journal, until the replay starts after it.
#[derive(Default)]
pub(crate) struct ReplayedDamage(Mutex<Option<Location>>);

impl ReplayedDamage {
    /// Records damage up to `end`, whose messages are all repaired or set aside.
    pub(super) fn add(&self, end: Location) {
        let mut known = self.0.lock();
        *known = known.max(Some(end));
    }

    pub(crate) fn end(&self) -> Option<Location> {
        *self.0.lock()
    }

    /// Forgets the damage if a replay that starts at `start` skips it.
    pub(crate) fn note_replay_start(&self, start: Location) {
        self.0.lock().take_if(|end| *end <= start);
    }

    /// The most bytes at the journal's end in which the logs may be kept.
    pub(crate) fn log_keep_bytes(&self, journal: &Journal) -> u64 {
        self.end().map_or(u64::MAX, |end| {
            let segments = journal.segments();
            let later = segments.iter().filter(|it| it.id >= end.segment());
            let bytes = later.map(|it| {
                if it.id == end.segment() {
                    it.bytes_used.saturating_sub(end.offset().into())
                } else {
                    it.bytes_used
                }
            });
            bytes.sum()
        })
    }
}
