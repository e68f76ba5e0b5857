//! Finds and reads the files that `load_definitions` names.

#![allow(clippy::disallowed_methods, reason = "the operator's files")]

use std::path::{Path, PathBuf};

use leveret_bytes::decode_text;

use crate::StartError;

/// Limit on the size of a directory's file whose name does not end in `.json`.
const OTHER_FILE_BYTES_MAX: u64 = 256 << 20;

/// The endings that editors, package managers and operators give to an inactive copy of a file.
const COPY_ENDINGS: &[&str] = &["~", ".bak", ".disabled", ".old", ".orig"];

pub(super) fn failed(path: &Path, reason: impl ToString) -> StartError {
    StartError::Definitions {
        path: path.to_path_buf(),
        reason: reason.to_string(),
    }
}

/// Whether an error in a file that [`read`] found at `path` is only a warning. Release 0.1.0
/// ignores a directory's files whose names do not end in `.json`, so they must not stop a start.
pub(crate) fn is_optional(path: &Path, file: &Path) -> bool {
    file != path && file.extension().is_none_or(|ending| ending != "json")
}

/// A path and its content.
type File = (PathBuf, Vec<u8>);

/// Reads a definitions file, or a directory's files in name order. Returns them, and whether a file
/// that may be meant for the import was skipped.
pub(crate) fn read(path: &Path) -> Result<(Vec<File>, bool), StartError> {
    if !path.is_dir() {
        let text = std::fs::read(path).map_err(|error| failed(path, error))?;
        return Ok((vec![(path.to_path_buf(), text)], false));
    }
    let entries = std::fs::read_dir(path).map_err(|error| failed(path, error))?;
    let paths: Result<Vec<_>, _> = entries.map(|entry| entry.map(|e| e.path())).collect();
    let mut paths = paths.map_err(|error| failed(path, error))?;
    paths.sort();
    let mut files = Vec::new();
    let mut has_skipped = false;
    for file in paths {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let text = if name.ends_with(".json") {
            std::fs::read(&file).map_err(|error| failed(&file, error))?
        } else if name.starts_with('.') && file.is_dir() {
            // Kubernetes keeps the versions of a mounted ConfigMap in hidden directories.
            continue;
        } else {
            match read_other(&file, &name) {
                Ok(text) => text,
                Err(reason) => {
                    has_skipped |= !is_inactive(&name) && file.is_file();
                    tracing::warn!(
                        file = %file.display(),
                        reason,
                        "skipped a file in the definitions directory; nothing of it is imported. \
                         If it holds definitions, give it a name that ends in .json"
                    );
                    continue;
                }
            }
        };
        files.push((file, text));
    }
    Ok((files, has_skipped))
}

fn is_inactive(name: &str) -> bool {
    name.starts_with('.')
        || name.contains(".json")
        || COPY_ENDINGS.iter().any(|end| name.ends_with(end))
}

/// Reads a file whose name does not end in `.json`, if it holds a JSON object.
///
/// # Errors
/// The reason for skipping the file. A backup is skipped because it could restore old passwords.
fn read_other(file: &Path, name: &str) -> Result<Vec<u8>, String> {
    if is_inactive(name) {
        return Err("it is named like a backup or a hidden file".to_owned());
    }
    let metadata = file.metadata().map_err(|error| error.to_string())?;
    if !metadata.is_file() || metadata.len() > OTHER_FILE_BYTES_MAX {
        return Err("it is not a regular file of at most 256 MiB".to_owned());
    }
    let bytes = std::fs::read(file).map_err(|error| error.to_string())?;
    let text = decode_text(&bytes).map_err(|error| error.to_string())?;
    let parsed = serde_json::from_str::<serde_json::Map<String, serde_json::Value>>(&text);
    parsed.map_err(|error| format!("it is not a JSON object: {error}"))?;
    Ok(bytes)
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
        std::fs::write(path("README"), "Definitions go here.").unwrap();
        std::os::unix::fs::symlink(path("..data/4.conf"), path("4.conf")).unwrap();
        let found: Vec<PathBuf> = read(dir.path())
            .unwrap()
            .0
            .into_iter()
            .map(|f| f.0)
            .collect();
        assert_eq!(found, ["1.json", "2-queues", "3.JSON", "4.conf"].map(path));
    }
}
