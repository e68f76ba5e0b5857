//! Finds and reads the files that `load_definitions` names.

#![allow(clippy::disallowed_methods, reason = "the operator's files")]

use std::path::{Path, PathBuf};

use crate::StartError;

/// The endings that editors, package managers and operators give to an inactive copy of a file.
const COPY_ENDINGS: &[&str] = &["~", ".bak", ".disabled", ".old", ".orig"];

pub(super) fn failed(path: &Path, reason: impl ToString) -> StartError {
    StartError::Definitions {
        path: path.to_path_buf(),
        reason: reason.to_string(),
    }
}

/// A path and its content.
type File = (PathBuf, Vec<u8>);

/// Reads a definitions file, or a directory's files in name order.
pub(crate) fn read(path: &Path) -> Result<Vec<File>, StartError> {
    if !path.is_dir() {
        let text = std::fs::read(path).map_err(|error| failed(path, error))?;
        return Ok(vec![(path.to_path_buf(), text)]);
    }
    let entries = std::fs::read_dir(path).map_err(|error| failed(path, error))?;
    let paths: Result<Vec<_>, _> = entries.map(|entry| entry.map(|e| e.path())).collect();
    let mut paths = paths.map_err(|error| failed(path, error))?;
    paths.sort();
    let mut files = Vec::new();
    for file in paths {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(".json") || file.is_file() && !is_inactive(&name) {
            let text = std::fs::read(&file).map_err(|error| failed(&file, error))?;
            files.push((file, text));
        } else if name.starts_with('.') && file.is_dir() {
            // Kubernetes keeps the versions of a mounted ConfigMap in hidden directories.
        } else {
            tracing::warn!(
                file = %file.display(),
                "skipped a file in the definitions directory: it is hidden, named like a \
                 backup or not a regular file. If it holds definitions, give it a name that ends \
                 in .json"
            );
        }
    }
    Ok(files)
}

/// Whether a name that does not end in `.json` is that of a hidden file or of a backup, which could
/// restore old passwords.
fn is_inactive(name: &str) -> bool {
    name.starts_with('.')
        || name.contains(".json")
        || COPY_ENDINGS.iter().any(|end| name.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_yields_all_definitions_except_backups() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::create_dir(path("..data")).unwrap();
        for name in [
            "1.json",
            "2-queues",
            "3.JSON",
            "1.json.bak",
            "2-queues~",
            "..data/4.conf",
        ] {
            std::fs::write(path(name), "{}").unwrap();
        }
        std::os::unix::fs::symlink(path("..data/4.conf"), path("4.conf")).unwrap();
        let found: Vec<PathBuf> = read(dir.path()).unwrap().into_iter().map(|f| f.0).collect();
        assert_eq!(found, ["1.json", "2-queues", "3.JSON", "4.conf"].map(path));
    }
}
