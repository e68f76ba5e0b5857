//! Locator files: where each message of an interleaved queue lies within its record.
//!
//! A record's checksum covers the whole record, so a queue that shares its records with many others
//! would read all their messages with its own. A locator file covers one *stretch* of a segment. It
//! lists the position and a checksum of each message of such queues, which then read only these.
//!
//! The files are derived from durable records and are never synced. A read that finds no file, or a
//! checksum that does not match, walks the records instead.

mod build;
mod format;
mod read;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::Location;
use leveret_storage::Journal;
use parking_lot::RwLock;

pub use self::build::LocatorBuilder;
use self::format::Stretch;

/// The locator files of a journal or a pager.
pub(crate) struct Locators {
    journal: Arc<Journal>,
    /// The stretches that have a file, by their start.
    stretches: RwLock<BTreeMap<Location, Stretch>>,
}

impl Locators {
    pub fn new(journal: Arc<Journal>) -> Locators {
        Locators {
            journal,
            stretches: RwLock::default(),
        }
    }

    /// The stretch that contains `at`.
    fn stretch_at(&self, at: Location) -> Option<Stretch> {
        let stretches = self.stretches.read();
        let (_, stretch) = stretches.range(..=at).next_back()?;
        (at < stretch.end()).then_some(*stretch)
    }

    /// Adopts the files of an earlier run whose records are still there, and removes the others.
    fn load(&self, written: Location) {
        let (disk, dir) = self.journal.directory();
        for name in disk.list(dir).unwrap_or_default() {
            match Stretch::parse(&name) {
                Some(stretch) if stretch.end() <= written => self.add(stretch),
                Some(stretch) => self.remove(stretch),
                None => {}
            }
        }
        self.remove_orphans();
    }

    fn add(&self, stretch: Stretch) {
        self.stretches.write().insert(stretch.start, stretch);
    }

    fn remove(&self, stretch: Stretch) {
        self.stretches.write().remove(&stretch.start);
        let (disk, dir) = self.journal.directory();
        // The next start tries again if this fails.
        let _ = disk.remove(&dir.join(stretch.name()));
    }

    fn remove_where(&self, is_removed: impl Fn(&Stretch) -> bool) {
        let all: Vec<Stretch> = self.stretches.read().values().copied().collect();
        for stretch in all.into_iter().filter(is_removed) {
            self.remove(stretch);
        }
    }

    /// Removes the files of segments that are gone.
    fn remove_orphans(&self) {
        self.remove_where(|stretch| !self.journal.has_segment(stretch.start.segment()));
    }

    /// Removes all files, to free disk space.
    pub fn remove_all(&self) {
        self.remove_where(|_| true);
    }
}
