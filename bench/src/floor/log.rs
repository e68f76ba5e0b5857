//! A node's log: a file that is written in a circle, and never read.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::error::{Context, Result};

const LOG_BYTES: u64 = 16 << 20;

pub struct Log {
    file: File,
    end: u64,
}

impl Log {
    /// The file has its blocks beforehand, so that a sync writes no metadata.
    pub fn create(folder: &Path) -> Result<Log> {
        let mut file = tempfile::tempfile_in(folder).context("floor: creating a log")?;
        // Large writes would give the file large folios, which a sync writes whole.
        for _ in 0..LOG_BYTES / 4096 {
            file.write_all(&[0; 4096]).context("floor: filling a log")?;
        }
        file.sync_all().context("floor: syncing a log")?;
        Ok(Log { file, end: 0 })
    }

    pub fn append(&mut self, entry: &[u8]) -> Result<()> {
        if self.end + entry.len() as u64 > LOG_BYTES {
            self.end = 0;
        }
        let written = self.file.write_all_at(entry, self.end);
        self.end += entry.len() as u64;
        written.context("floor: writing a log")
    }

    pub fn sync(&self) -> Result<()> {
        self.file.sync_data().context("floor: syncing a log")
    }
}
