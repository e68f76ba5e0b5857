//! Direct access to a journal's files, for a reader that has checksums of its own.

use std::path::Path;
use std::sync::Arc;

use super::Journal;
use crate::disk::{Disk, DiskFile};

impl Journal {
    /// The journal's disk and directory. The journal ignores files with other names than its own.
    pub fn directory(&self) -> (&dyn Disk, &Path) {
        (&*self.shared.disk, &self.shared.config.dir)
    }

    /// Opens a segment to read parts of its records, with the kernel's read-ahead off. The caller
    /// must verify what it reads. Returns `None` if the file cannot be opened or has known damage.
    pub fn open_unverified(&self, id: u32) -> Option<Arc<dyn DiskFile>> {
        let segment = self.shared.segment(id).filter(|_| !self.damage().has(id))?;
        let file = self.shared.disk.open(&segment.path).ok()?;
        file.disable_read_ahead();
        Some(file)
    }
}
