//! The part of `config check` that finds the files which a node could not write.

#![allow(clippy::disallowed_methods, reason = "a command-line tool")]

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use leveret_config::{Config, NodeConfig};
use rustix::fs::Access;

use crate::logging;

/// The folders of a data directory without which no node starts. The operator may own others.
const STORE_FOLDERS: [&str; 5] = ["journal", "checkpoints", "paging", "cluster", "reserve"];
/// Limit on the examined files of one entry of the data directory.
const FILES_MAX: usize = 100_000;

/// The data directory, unless it is the default, which depends on where the node is started.
pub(super) fn data_dir(config: &Config) -> Option<&Path> {
    let dir = config.node.data_dir.as_path();
    (dir != NodeConfig::default().data_dir).then_some(dir)
}

/// Returns the reasons why a node of the current user would not start, and adds to the warnings.
/// With `creates_folders`, the node creates the folder of its pid file.
pub(super) fn check(config: &mut Config, creates_folders: bool) -> Vec<String> {
    let mut errors = Vec::new();
    if let Some(dir) = data_dir(config).map(Path::to_owned) {
        errors.extend(
            check_folder(&dir)
                .err()
                .map(|error| format!("data directory: {error}")),
        );
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            let (name, path) = (entry.file_name(), entry.path());
            if STORE_FOLDERS.iter().any(|folder| name == *folder) {
                errors.extend(
                    check_tree(path)
                        .err()
                        .map(|error| format!("data directory: {error}")),
                );
            } else if name != "lost+found" {
                let error = check_tree(path).err();
                config
                    .warnings
                    .extend(error.map(|error| format!("data directory: {error}")));
            }
        }
    }
    let main = logging::main_file(config);
    let categories = logging::category_files(config, main.as_deref()).into_keys();
    // A path such as /dev/stdout means another file in the node's process.
    for log in main
        .into_iter()
        .chain(categories)
        .filter(|log| !log.starts_with("/dev"))
    {
        errors.extend(
            check_log(&log)
                .err()
                .map(|error| format!("log file: {error}")),
        );
    }
    if let Some(folder) = config.node.pid_file.as_deref().map(parent) {
        let checked = if creates_folders {
            check_folder(folder)
        } else {
            may_write(folder, Access::EXEC_OK)
        };
        errors.extend(checked.err().map(|error| format!("pid file: {error}")));
    }
    errors
}

fn parent(path: &Path) -> &Path {
    let parent = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

fn cannot_write(path: &Path, error: impl Into<io::Error>) -> String {
    format!("cannot write to {}: {}", path.display(), error.into())
}

fn may_write(path: &Path, further: Access) -> Result<(), String> {
    rustix::fs::access(path, Access::WRITE_OK | further).map_err(|error| cannot_write(path, error))
}

/// Checks that files can be created in a folder, or that the folder can be created.
fn check_folder(folder: &Path) -> Result<(), String> {
    let whole = std::path::absolute(folder).map_err(|error| cannot_write(folder, error))?;
    for path in whole.ancestors() {
        match path.metadata() {
            Ok(found) if found.is_dir() => return may_write(path, Access::EXEC_OK),
            Ok(_) => return Err(cannot_write(path, ErrorKind::NotADirectory)),
            Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => {}
            Err(error) => return Err(cannot_write(path, error)),
        }
    }
    Ok(())
}

fn check_log(path: &Path) -> Result<(), String> {
    match path.metadata() {
        Ok(found) if found.is_dir() => Err(cannot_write(path, ErrorKind::IsADirectory)),
        Ok(_) => may_write(path, Access::EXISTS),
        Err(_) => check_folder(parent(path)),
    }
}

/// Checks that a file, or a folder with all that it holds, can be read and written.
fn check_tree(top: PathBuf) -> Result<(), String> {
    let mut pending = vec![top];
    for _ in 0..FILES_MAX {
        let Some(path) = pending.pop() else { break };
        let Ok(found) = path.metadata() else { continue };
        let checked = if found.is_dir() {
            let entries = path.read_dir().into_iter().flatten().flatten();
            let room = FILES_MAX.saturating_sub(pending.len());
            pending.extend(entries.map(|entry| entry.path()).take(room));
            may_write(&path, Access::READ_OK | Access::EXEC_OK)
        } else {
            may_write(&path, Access::READ_OK)
        };
        // A running node may just have deleted the file.
        if checked.is_err() && path.exists() {
            return checked;
        }
    }
    Ok(())
}
