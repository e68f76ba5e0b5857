//! What `reset` and `force_reset` leave behind: a node without data, as one that was just installed.
//!
//! The file `reset` of the data says that all of it is to go. It is written when nothing can come in between any more: the cluster has let
//! the node go, or is not asked. The process begins anew then; a start that finds the file removes what a node writes, and the file last, so
//! a crash at any point goes on from there. That happens under the lock of the journal, before anything is read: another process that has these
//! data keeps them.
//!
//! Only files go whose names are those of a node's own, in the folders where it has them. So there is no way out of the data by a link, the
//! folders may be mount points, and what an operator keeps beside them stays: configuration, cookie, logs, traces.

use std::io;
use std::path::Path;

use leveret_storage::disk::{DirLock, Disk, RealDisk, small};

const FILE: &str = "reset";
/// What is in it: somebody else may have a file of this name.
const ORDER: &[u8] = b"leveret: all data of this node are to go\n";
/// Its lock is that of all data.
const JOURNAL: &str = "journal";
/// What is beside a small file that a crash kept from being replaced.
const UNFINISHED: &str = "-new";

/// A folder, and which files in it are the node's.
struct Part {
    folder: &'static str,
    is_own: fn(&str) -> bool,
}

/// What a node alone has.
const STORE: &[Part] = &[
    Part {
        folder: JOURNAL,
        is_own: is_segment,
    },
    Part {
        folder: "paging",
        is_own: is_segment,
    },
    Part {
        folder: "checkpoints",
        is_own: |name| {
            let name = name.strip_suffix(UNFINISHED).unwrap_or(name);
            name == "round" || name.ends_with(".checkpoint")
        },
    },
];
/// What one of a cluster has besides.
const CLUSTER: &[Part] = &[Part {
    folder: "cluster",
    is_own: |name| {
        let name = name.strip_suffix(UNFINISHED).unwrap_or(name);
        [
            "identity", "boot", "members", "power", "join", "alone", "replaced",
        ]
        .contains(&name)
    },
}];

fn is_segment(name: &str) -> bool {
    name.ends_with(".journal") || name.starts_with("spare-")
}

/// Why the data could not be removed as a whole; to be asked before the cluster is.
///
/// # Errors
/// The text names a folder that is a link to another one.
pub fn check(dir: &Path) -> Result<(), String> {
    for part in STORE.iter().chain(CLUSTER) {
        let path = dir.join(part.folder);
        match std::fs::symlink_metadata(&path) {
            Ok(found) if found.is_symlink() => {
                return Err(format!(
                    "{} is a symbolic link, which is not followed: stop the node, and empty what it names by hand",
                    path.display()
                ));
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(format!("{}: {error}", path.display()));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Notes that all of these data are to go; durable when this returns.
///
/// # Errors
/// The system's.
pub fn order(dir: &Path) -> io::Result<()> {
    small::replace(&RealDisk, &dir.join(FILE), ORDER)
}

fn is_ordered(dir: &Path) -> Result<bool, String> {
    let path = dir.join(FILE);
    let is_file = match std::fs::symlink_metadata(&path) {
        Ok(found) => found.is_file() && found.len() == ORDER.len() as u64,
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(format!("{}: {error}", path.display())),
    };
    if !is_file {
        return Ok(false);
    }
    let found = std::fs::read(&path).map_err(|e| format!("{}: {e}", path.display()))?;
    Ok(found == ORDER)
}

/// Removes what a node has, if that was ordered; answers whether it was.
///
/// # Errors
/// The text says what could not be removed, or that another process has the data.
pub fn apply(dir: &Path) -> Result<bool, String> {
    if !is_ordered(dir)? {
        return Ok(false);
    }
    let _lock = lock(dir)?;
    // Who had the lock may have done it.
    if !is_ordered(dir)? {
        return Ok(false);
    }
    tracing::warn!(data_dir = %dir.display(), "this node was reset: all that it had is removed");
    check(dir)?;
    remove(dir, STORE)?;
    remove(dir, CLUSTER)?;
    let ordered = dir.join(FILE);
    RealDisk
        .remove(&ordered)
        .and_then(|()| RealDisk.sync_dir(dir))
        .map_err(|e| format!("{}: {e}", ordered.display()))?;
    Ok(true)
}

/// Whether there are data of a node.
///
/// # Errors
/// The text names a folder that cannot be read.
pub fn has_store(dir: &Path) -> Result<bool, String> {
    for part in STORE {
        let path = dir.join(part.folder);
        let failed = |error| format!("{}: {error}", path.display());
        let files = match std::fs::read_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            files => files.map_err(failed)?,
        };
        for file in files {
            let name = file.map_err(failed)?.file_name();
            if name.to_str().is_some_and(part.is_own) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Removes what a node has that runs alone, but not what it knows of a cluster.
///
/// # Errors
/// As of [`apply`].
pub(crate) fn remove_store(dir: &Path) -> Result<(), String> {
    let _lock = lock(dir)?;
    check(dir)?;
    remove(dir, STORE)
}

/// Refuses data that another process uses. What else is wrong with them is told when they are opened.
///
/// # Errors
/// The text names them.
pub fn is_free(dir: &Path) -> Result<(), String> {
    match RealDisk.lock(&dir.join(JOURNAL)) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(in_use(dir)),
        _ => Ok(()),
    }
}

fn in_use(dir: &Path) -> String {
    format!("{}: another process uses it", dir.display())
}

/// The lock that a journal holds while it is open.
fn lock(dir: &Path) -> Result<Box<dyn DirLock>, String> {
    let journal = dir.join(JOURNAL);
    let locked = RealDisk
        .create_dir_all(&journal)
        .and_then(|()| RealDisk.lock(&journal));
    locked.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => in_use(dir),
        _ => format!("{}: {error}", journal.display()),
    })
}

fn remove(dir: &Path, parts: &[Part]) -> Result<(), String> {
    for part in parts {
        let folder = dir.join(part.folder);
        match remove_own(&folder, part.is_own) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(format!("{}: {error}", folder.display()));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The folder stays: it may be a mount point, and have what is not the node's.
fn remove_own(folder: &Path, is_own: fn(&str) -> bool) -> io::Result<()> {
    let mut own = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_str().is_some_and(is_own) && !entry.file_type()?.is_dir() {
            own.push(entry.path());
        }
    }
    for path in own {
        // Of a link, the link.
        std::fs::remove_file(path)?;
    }
    // Or a power cut would bring some of them back, without the file that says that they are to go.
    RealDisk.sync_dir(folder)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const OWN: &[&str] = &[
        "journal/0000000001.journal",
        "journal/spare-3",
        "paging/0000000001.journal",
        "checkpoints/group-0.checkpoint",
        "checkpoints/group-0.checkpoint-new",
        "checkpoints/round",
        "cluster/identity",
        "cluster/join",
        "cluster/power-new",
        "cluster/replaced",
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
    fn what_a_node_wrote_goes_once_and_nothing_else() {
        let dir = tempfile::tempdir().expect("a folder");
        let dir = dir.path();
        fill(dir);
        assert_eq!(apply(dir), Ok(false));
        fs::write(dir.join(FILE), "somebody's script").expect("written");
        assert_eq!(apply(dir), Ok(false));
        assert_eq!(there(dir, OWN), OWN.len());
        order(dir).expect("written");
        assert_eq!(apply(dir), Ok(true));
        assert_eq!((there(dir, OWN), there(dir, OTHERS)), (0, OTHERS.len()));
        fill(dir);
        assert_eq!(apply(dir), Ok(false));
        assert_eq!(there(dir, OWN), OWN.len());
        remove_store(dir).expect("removed");
        assert_eq!(
            there(dir, OWN),
            of_cluster(),
            "what it knows of a cluster stays"
        );
    }

    #[test]
    fn a_start_goes_on_where_another_one_ended() {
        let outer = tempfile::tempdir().expect("a folder");
        let (dir, aside) = (outer.path().join("data"), outer.path().join("aside"));
        fill(&dir);
        order(&dir).expect("written");
        // The last folder that is emptied cannot be read, so this start ends half way.
        let last = dir.join(CLUSTER[0].folder);
        fs::rename(&last, &aside).expect("moved");
        fs::write(&last, "no folder").expect("written");
        assert!(apply(&dir).is_err());
        assert_eq!(there(&dir, OWN), 0);
        fs::remove_file(&last).expect("removed");
        fs::rename(&aside, &last).expect("moved");
        assert_eq!(there(&dir, OWN), of_cluster());
        assert_eq!(apply(&dir), Ok(true));
        assert_eq!((there(&dir, OWN), there(&dir, OTHERS)), (0, OTHERS.len()));
    }

    #[test]
    fn data_that_another_process_uses_stay() {
        let dir = tempfile::tempdir().expect("a folder");
        let dir = dir.path();
        fill(dir);
        order(dir).expect("written");
        let used = RealDisk.lock(&dir.join(JOURNAL)).expect("free");
        assert!(apply(dir).is_err_and(|why| why.contains("another process")));
        assert_eq!(there(dir, OWN), OWN.len());
        drop(used);
        assert_eq!(apply(dir), Ok(true));
    }

    #[test]
    fn links_are_not_followed_but_for_the_data_themselves() {
        use std::os::unix::fs::symlink;
        let outer = tempfile::tempdir().expect("a folder");
        let (dir, other) = (outer.path().join("data"), outer.path().join("other"));
        fill(&dir);
        fill(&other);
        let inside = dir.join("journal/0000000009.journal");
        symlink(other.join(OWN[0]), &inside).expect("a link");
        symlink(&other, dir.join("journal/folder.journal")).expect("a link");
        // The data are a link: what is in them goes, and the link stays.
        let link = outer.path().join("link");
        symlink(&dir, &link).expect("a link");
        order(&link).expect("written");
        assert_eq!(apply(&link), Ok(true));
        assert!(link.is_symlink() && !inside.is_symlink());
        assert_eq!(there(&dir, OWN), 0);
        assert_eq!(there(&other, OWN), OWN.len());
        // One of the folders is: that is told, before anything is done.
        fs::rename(other.join("checkpoints"), outer.path().join("c")).expect("moved");
        symlink(outer.path().join("c"), other.join("checkpoints")).expect("a link");
        assert!(check(&other).is_err_and(|why| why.contains("symbolic link")));
        order(&other).expect("written");
        assert!(apply(&other).is_err());
        assert_eq!(there(&other, OWN), OWN.len());
    }
}
