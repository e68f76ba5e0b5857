//! The pid file, which `rabbitmqctl wait` and init scripts read.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

use std::path::{Path, PathBuf};

/// Removes the pid file when dropped. A killed process leaves the file, and the next one overwrites
/// it.
#[derive(Debug)]
pub struct PidFile(PathBuf);

impl PidFile {
    /// Writes the pid file atomically, by renaming a temporary file.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(path: &Path) -> Result<PidFile, String> {
        let new = path.with_extension("new");
        let written = std::fs::write(&new, format!("{}\n", std::process::id()))
            .and_then(|()| std::fs::rename(&new, path));
        written.map_err(|e| format!("cannot write the pid file {}: {e}", path.display()))?;
        Ok(PidFile(path.to_path_buf()))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::debug!(%error, "the pid file was not removed");
        }
    }
}
