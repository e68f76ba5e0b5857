//! Deletes a node's data for `reset` and `force_reset`, leaving it as if newly installed.
//!
//! The marker file `reset` in the data directory orders the deletion. It is written once the reset
//! cannot fail any more: the cluster has removed the node, or is not consulted. The process then
//! restarts. A start that finds the marker deletes the node's files and the marker last, so the
//! deletion resumes after a crash. It runs under the journal's lock before anything is read, so
//! data that another process uses is never deleted.
//!
//! A node that has served standalone in place of a member sets its store aside instead: the
//! operator resets it to rejoin, not to drop what its clients have published meanwhile.
//!
//! Only files with the node's own names, in the node's own folders, are deleted. Symbolic links are
//! not followed, the folders may be mount points, and an operator's files stay: configuration,
//! cookie, logs, traces.

use std::io;
use std::path::Path;

use leveret_storage::disk::{DirLock, Disk, EntryKind, HostDisk, small};

use crate::base::data_dir::{DataDirError, replaced_file, set_aside};

const FILE: &str = "reset";
/// The marker's content, which distinguishes it from an unrelated file of the same name.
const MARKER_CONTENT: &[u8] = b"leveret: all data of this node are to go\n";
/// The journal folder. Its lock guards the whole data directory.
const JOURNAL: &str = "journal";
/// Suffix of the temporary file that a crash during an atomic replace leaves behind.
const TEMPORARY_SUFFIX: &str = "-new";

/// A folder, and a test for which files in it belong to the node.
pub(crate) struct Part {
    pub(crate) folder: &'static str,
    pub(crate) is_own: fn(&str) -> bool,
}

/// The files that every node has.
pub(crate) const STORE: &[Part] = &[
    Part {
        folder: JOURNAL,
        is_own: |name| is_segment(name) || ["watermark", "watermark-new"].contains(&name),
    },
    Part {
        folder: "paging",
        is_own: is_segment,
    },
    Part {
        folder: "checkpoints",
        is_own: |name| {
            let name = name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(name);
            name == "round" || name.ends_with(".checkpoint")
        },
    },
];
/// The additional files of a cluster member.
const CLUSTER: &[Part] = &[Part {
    folder: "cluster",
    is_own: |name| {
        let name = name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(name);
        [
            "identity", "boot", "members", "power", "join", "alone", "replaced", "progress",
            "rejoin",
        ]
        .contains(&name)
    },
}];

/// The saved queue time.
pub(crate) const CLOCK: &[Part] = &[Part {
    folder: ".",
    is_own: |name| {
        name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(name) == crate::base::clock::file::FILE
    },
}];

fn is_segment(name: &str) -> bool {
    name.ends_with(".journal") || name.ends_with(".locator") || name.starts_with("spare-")
}

/// Checks that the data can be deleted completely. Call before leaving the cluster.
///
/// # Errors
/// Returns an error if a data folder is a symbolic link or cannot be inspected.
pub fn check(dir: &Path) -> Result<(), DataDirError> {
    for part in STORE.iter().chain(CLUSTER) {
        let path = dir.join(part.folder);
        match HostDisk.kind(&path) {
            Ok(Some(EntryKind::Link)) => {
                return Err(DataDirError::Symlink(path));
            }
            Err(error) => return Err(DataDirError::io(&path, error)),
            _ => {}
        }
    }
    Ok(())
}

/// Durably writes the marker that makes the next start delete the data.
///
/// # Errors
/// Returns the I/O error if the marker cannot be written.
pub fn order(dir: &Path) -> io::Result<()> {
    small::replace(&HostDisk, &dir.join(FILE), MARKER_CONTENT)
}

fn is_ordered(dir: &Path) -> Result<bool, DataDirError> {
    let path = dir.join(FILE);
    let failed = |error| DataDirError::io(&path, error);
    let length = MARKER_CONTENT.len();
    if HostDisk.kind(&path).map_err(failed)? != Some(EntryKind::File(length as u64)) {
        return Ok(false);
    }
    let found = small::read(&HostDisk, &path, length).map_err(failed)?;
    Ok(found.as_deref() == Some(MARKER_CONTENT))
}

/// Deletes the node's data if the marker exists. Returns whether it did.
///
/// # Errors
/// Returns an error if a file cannot be removed or another process uses the data.
pub fn apply(dir: &Path) -> Result<bool, DataDirError> {
    if !is_ordered(dir)? {
        return Ok(false);
    }
    let _lock = lock(dir)?;
    // The previous holder of the lock may have finished the reset.
    if !is_ordered(dir)? {
        return Ok(false);
    }
    if replaced_file::read(dir)?.is_some() {
        let moved = set_aside::standalone_store(dir, has_store(dir)?);
        if let Some(folder) = moved.map_err(|e| DataDirError::SetAside(dir.into(), e.into()))? {
            tracing::warn!(
                folder = %folder.display(),
                "set aside the messages that this node accepted outside its cluster; they are not \
                 in the cluster. Start the folder as a separate broker to recover them"
            );
        }
    }
    tracing::warn!(data_dir = %dir.display(), "this node was reset; erasing its queues, messages, users and cluster membership");
    delete_ordered(dir).map(|()| true)
}

/// Deletes the data of a node whose store is closed. The next start resumes after a crash.
pub(crate) fn erase(dir: &Path) -> Result<(), DataDirError> {
    let _lock = lock(dir)?;
    check(dir)?;
    order(dir).map_err(|e| DataDirError::io(dir, e))?;
    delete_ordered(dir)
}

/// Deletes the data and then the marker. The caller holds the lock.
fn delete_ordered(dir: &Path) -> Result<(), DataDirError> {
    check(dir)?;
    remove(dir, STORE)?;
    remove(dir, CLUSTER)?;
    remove(dir, CLOCK)?;
    let ordered = dir.join(FILE);
    HostDisk
        .remove(&ordered)
        .and_then(|()| HostDisk.sync_dir(dir))
        .map_err(|e| DataDirError::io(&ordered, e))
}

/// Whether `dir` contains a node's data.
///
/// # Errors
/// Returns an error if a folder cannot be read.
pub fn has_store(dir: &Path) -> Result<bool, DataDirError> {
    for part in STORE {
        let path = dir.join(part.folder);
        let failed = |error| DataDirError::io(&path, error);
        let files = match HostDisk.list_with_links(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            files => files.map_err(failed)?,
        };
        if files.iter().any(|name| (part.is_own)(name)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Deletes the journal, paging files and checkpoints, but keeps the `cluster` folder.
///
/// # Errors
/// Returns an error if a file cannot be removed or another process uses the data.
pub(crate) fn remove_store(dir: &Path) -> Result<(), DataDirError> {
    let _lock = lock(dir)?;
    check(dir)?;
    remove(dir, STORE)
}

/// Checks that no other process uses the data. Other problems are reported when the data is opened.
///
/// # Errors
/// Returns an error that names the directory if it is locked.
pub fn check_unlocked(dir: &Path) -> Result<(), DataDirError> {
    match HostDisk.lock(&dir.join(JOURNAL)) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(DataDirError::InUse(dir.into()))
        }
        _ => Ok(()),
    }
}

/// Takes the lock that an open journal holds.
pub(crate) fn lock(dir: &Path) -> Result<Box<dyn DirLock>, DataDirError> {
    let journal = dir.join(JOURNAL);
    let locked = HostDisk
        .create_dir_all(&journal)
        .and_then(|()| HostDisk.lock(&journal));
    locked.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => DataDirError::InUse(dir.into()),
        _ => DataDirError::io(&journal, error),
    })
}

fn remove(dir: &Path, parts: &[Part]) -> Result<(), DataDirError> {
    for part in parts {
        let folder = dir.join(part.folder);
        match remove_own(&folder, part.is_own) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(DataDirError::io(&folder, error));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Deletes the node's files in `folder`. The folder stays: it may be a mount point or hold other
/// files.
fn remove_own(folder: &Path, is_own: fn(&str) -> bool) -> io::Result<()> {
    let names = HostDisk.list_with_links(folder)?;
    for name in names.iter().filter(|name| is_own(name)) {
        // For a symbolic link, this removes the link and not its target.
        HostDisk.remove(&folder.join(name))?;
    }
    // Without the sync, a power cut could restore some files after the marker is gone.
    HostDisk.sync_dir(folder)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const OWN: &[&str] = &[
        "journal/0000000001.journal",
        "journal/spare-3",
        "journal/watermark",
        "journal/0000000001-0-8192-3.locator",
        "paging/0000000001.journal",
        "checkpoints/group-0.checkpoint",
        "checkpoints/group-0.checkpoint-new",
        "checkpoints/index-1-0000000100000000.checkpoint",
        "checkpoints/round",
        "cluster/identity",
        "cluster/join",
        "cluster/power-new",
    ];
    const OTHERS: &[&str] = &[
        "cookie",
        "cluster/cookie",
        "log/a.log",
        "traces/a",
        "journal/x",
    ];

    fn fill(dir: &Path) {
        for name in OWN.iter().chain(OTHERS) {
            let path = dir.join(name);
            fs::create_dir_all(path.parent().expect("a folder")).expect("made");
            fs::write(path, name).expect("written");
        }
    }

    fn there(dir: &Path, names: &[&str]) -> usize {
        names.iter().filter(|name| dir.join(name).exists()).count()
    }

    fn of_cluster() -> usize {
        let names = OWN.iter().filter(|name| name.starts_with("cluster/"));
        names.count()
    }

    #[test]
    fn reset_deletes_only_node_files_and_only_once() {
        let dir = tempfile::tempdir().expect("a folder");
        let dir = dir.path();
        fill(dir);
        assert_eq!(apply(dir).ok(), Some(false));
        fs::write(dir.join(FILE), "somebody's script").expect("written");
        assert_eq!(apply(dir).ok(), Some(false));
        assert_eq!(there(dir, OWN), OWN.len());
        order(dir).expect("written");
        assert_eq!(apply(dir).ok(), Some(true));
        assert_eq!((there(dir, OWN), there(dir, OTHERS)), (0, OTHERS.len()));
        fill(dir);
        assert_eq!(apply(dir).ok(), Some(false));
        assert_eq!(there(dir, OWN), OWN.len());
        remove_store(dir).expect("removed");
        assert_eq!(
            there(dir, OWN),
            of_cluster(),
            "what it knows of a cluster stays"
        );
    }

    #[test]
    fn interrupted_reset_resumes_at_next_start() {
        let outer = tempfile::tempdir().expect("a folder");
        let (dir, aside) = (outer.path().join("data"), outer.path().join("aside"));
        fill(&dir);
        order(&dir).expect("written");
        // The store's last folder cannot be read, so this start fails halfway.
        let last = dir.join("checkpoints");
        fs::rename(&last, &aside).expect("moved");
        fs::write(&last, "no folder").expect("written");
        assert!(apply(&dir).is_err());
        assert_eq!(there(&dir, OWN), of_cluster());
        fs::remove_file(&last).expect("removed");
        fs::rename(&aside, &last).expect("moved");
        assert!(there(&dir, OWN) > of_cluster());
        assert_eq!(apply(&dir).ok(), Some(true));
        assert_eq!((there(&dir, OWN), there(&dir, OTHERS)), (0, OTHERS.len()));
    }

    #[test]
    fn data_locked_by_another_process_is_kept() {
        let dir = tempfile::tempdir().expect("a folder");
        let dir = dir.path();
        fill(dir);
        order(dir).expect("written");
        let used = HostDisk.lock(&dir.join(JOURNAL)).expect("free");
        assert!(apply(dir).is_err_and(|why| why.to_string().contains("another process")));
        assert_eq!(there(dir, OWN), OWN.len());
        drop(used);
        assert_eq!(apply(dir).ok(), Some(true));
    }

    #[test]
    fn symlinks_are_not_followed_except_for_data_directory() {
        use std::os::unix::fs::symlink;
        let outer = tempfile::tempdir().expect("a folder");
        let (dir, other) = (outer.path().join("data"), outer.path().join("other"));
        fill(&dir);
        fill(&other);
        let inside = dir.join("journal/0000000009.journal");
        symlink(other.join(OWN[0]), &inside).expect("a link");
        symlink(&other, dir.join("journal/folder.journal")).expect("a link");
        // The data directory is a link: its content is deleted and the link stays.
        let link = outer.path().join("link");
        symlink(&dir, &link).expect("a link");
        order(&link).expect("written");
        assert_eq!(apply(&link).ok(), Some(true));
        assert!(link.is_symlink() && !inside.is_symlink());
        assert_eq!(there(&dir, OWN), 0);
        assert_eq!(there(&other, OWN), OWN.len());
        // A folder inside is a link: that is reported before anything is deleted.
        fs::rename(other.join("checkpoints"), outer.path().join("c")).expect("moved");
        symlink(outer.path().join("c"), other.join("checkpoints")).expect("a link");
        assert!(check(&other).is_err_and(|why| why.to_string().contains("symbolic link")));
        order(&other).expect("written");
        assert!(apply(&other).is_err());
        assert_eq!(there(&other, OWN), OWN.len());
    }
}
