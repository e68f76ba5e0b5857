//! The installation's folder: which files were edited, and how a run's files are written together.
//!
//! The record `init.json` has the digest of each file as it was generated. A commit writes every
//! new file under a temporary name, and only then renames them. While it renames, the record
//! accepts both the old and the new digests, so a killed run leaves no file that looks edited.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use leveret_host::private;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::installation::Installation;

const RECORD_FILE: &str = "init.json";
/// Enough for a system's bundle of CAs.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Who may read a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Private,
    /// A copy of the file is for another program's user.
    Public,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Record {
    installation: Installation,
    /// The SHA-256 of each file as it was generated, by its path in the folder.
    files: BTreeMap<String, String>,
    /// The same for a run that has not finished.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pending: BTreeMap<String, String>,
}

/// What a commit has done.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// The files that were written or removed.
    pub changed: Vec<String>,
    /// One sentence for each edited file that lacks a change.
    pub notes: Vec<String>,
}

/// A locked folder, and the changes that are planned for it.
#[derive(Debug)]
pub(crate) struct Folder {
    root: PathBuf,
    replaces_edits: bool,
    record: Record,
    /// The digests after the commit.
    digests: BTreeMap<String, String>,
    writes: Vec<(String, String, Access)>,
    removals: Vec<String>,
    notes: Vec<String>,
    litter: Litter,
    /// The folder itself, which holds the lock. It is dropped after the litter.
    lock: File,
}

/// The temporary files and new directories that a failed run removes.
#[derive(Debug, Default)]
struct Litter {
    files: Vec<PathBuf>,
    directories: Vec<PathBuf>,
}

impl Litter {
    fn create_directory(&mut self, path: &Path, access: Access) -> io::Result<()> {
        let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
        let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
        for directory in missing.into_iter().rev() {
            private::directory().create(directory)?;
            self.directories.push(directory.to_owned());
            if access == Access::Public {
                fs::set_permissions(directory, Permissions::from_mode(0o755))?;
            }
        }
        Ok(())
    }
}

impl Drop for Litter {
    fn drop(&mut self) {
        // A renamed file is gone, and a directory that has files stays.
        for file in &self.files {
            let _ = fs::remove_file(file);
        }
        for directory in self.directories.iter().rev() {
            let _ = fs::remove_dir(directory);
        }
    }
}

impl Folder {
    /// Opens and locks `root`, which must be new, empty or the folder of an earlier run.
    pub fn open(root: &Path, replaces_edits: bool) -> Result<Folder, String> {
        let failed = |error: io::Error| format!("{}: {error}", root.display());
        let mut litter = Litter::default();
        litter
            .create_directory(root, Access::Private)
            .map_err(failed)?;
        let is_empty = fs::read_dir(root).map_err(failed)?.next().is_none();
        let lock = File::open(root).map_err(failed)?;
        // A file system without locks is no reason to refuse.
        if let Err(fs::TryLockError::WouldBlock) = lock.try_lock() {
            litter.directories.clear();
            return Err(format!(
                "another `leveret init` is writing {}",
                root.display()
            ));
        }
        let path = root.join(RECORD_FILE);
        let record = match read_bytes(&path)? {
            Some(bytes) => parse_record(&bytes).map_err(|reason| {
                format!(
                    "{} is damaged: {reason}. Restore it from a copy",
                    path.display()
                )
            })?,
            None if is_empty || temporary(&path).exists() => Record::default(),
            None => {
                return Err(format!(
                    "{} has other files, and no {RECORD_FILE}. Name a new folder with --dir",
                    root.display()
                ));
            }
        };
        Ok(Folder {
            root: root.to_owned(),
            replaces_edits,
            digests: record.files.clone(),
            record,
            writes: Vec::new(),
            removals: Vec::new(),
            notes: Vec::new(),
            litter,
            lock,
        })
    }

    /// The installation of the last finished run.
    pub fn installation(&self) -> &Installation {
        &self.record.installation
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// The text of a file as it is on the disk.
    pub fn read(&self, name: &str) -> Result<Option<String>, String> {
        read_text(&self.path(name))
    }

    /// Whether the file exists, and is not what a run has generated.
    pub fn is_edited(&self, name: &str) -> Result<bool, String> {
        let Some(found) = self.digest_of(name)? else {
            return Ok(false);
        };
        let generated = [&self.record.files, &self.record.pending];
        Ok(generated
            .iter()
            .all(|files| files.get(name) != Some(&found)))
    }

    /// Whether the file is edited, and the operator has not asked to replace it.
    pub fn is_protected(&self, name: &str) -> Result<bool, String> {
        Ok(!self.replaces_edits && self.is_edited(name)?)
    }

    fn digest_of(&self, name: &str) -> Result<Option<String>, String> {
        Ok(read_bytes(&self.path(name))?.map(|bytes| digest(&bytes)))
    }

    /// The text of a secret's file. `generate` is called only if the folder never had that file.
    pub fn secret(
        &mut self,
        name: &str,
        generate: impl FnOnce() -> Result<String, String>,
    ) -> Result<String, String> {
        let text = match self.read(name)? {
            Some(text) => text,
            None if self.record.files.contains_key(name) => {
                return Err(format!(
                    "{} is missing, and a new secret would not fit the installed hosts. Put the \
                     file back",
                    self.path(name).display()
                ));
            }
            None => {
                let text = generate()?;
                self.writes
                    .push((name.to_owned(), text.clone(), Access::Private));
                text
            }
        };
        // The record has no digest of a secret, which could be a weak password of the operator.
        self.digests.insert(name.to_owned(), String::new());
        Ok(text)
    }

    /// Plans a generated file. An edited one stays, and a new version goes to `NAME.new`.
    pub fn put(&mut self, name: &str, text: &str, access: Access) -> Result<(), String> {
        let wanted = digest(text.as_bytes());
        let target = match self.digest_of(name)? {
            Some(found) if found == wanted => None,
            _ if self.is_protected(name)? => {
                let is_news = self.record.files.get(name) != Some(&wanted);
                if is_news || self.path(&format!("{name}.new")).exists() {
                    self.notes.push(format!(
                        "{} was edited, so it is unchanged. Merge {name}.new into it and delete \
                         that before you copy it, or run again with --force to replace it.",
                        self.path(name).display()
                    ));
                }
                is_news.then(|| format!("{name}.new"))
            }
            _ => Some(name.to_owned()),
        };
        if let Some(target) = target {
            self.writes.push((target, text.to_owned(), access));
        }
        self.digests.insert(name.to_owned(), wanted);
        Ok(())
    }

    /// Leaves a generated file as it is, also if a killed run has written it.
    pub fn keep(&mut self, name: &str) -> Result<(), String> {
        if !self.is_edited(name)?
            && let Some(found) = self.digest_of(name)?
        {
            self.digests.insert(name.to_owned(), found);
        }
        Ok(())
    }

    /// Plans to remove the generated files whose paths begin with `prefix`. An edited one stays.
    pub fn remove_below(&mut self, prefix: &str) -> Result<(), String> {
        let names = self
            .digests
            .extract_if(.., |name, _| name.starts_with(prefix));
        let names: Vec<String> = names.map(|(name, _)| name).collect();
        for name in names {
            if self.is_protected(&name)? {
                let path = self.path(&name);
                self.notes
                    .push(format!("{} was edited, so it stays.", path.display()));
            } else {
                self.removals.push(name);
            }
        }
        self.litter.directories.push(self.path(prefix));
        Ok(())
    }

    /// Writes the planned files, and records `installation`.
    pub fn commit(mut self, installation: &Installation) -> Result<Outcome, String> {
        let mut unfinished = self.record.clone();
        unfinished.pending.extend(self.digests.clone());
        let finished = Record {
            installation: installation.clone(),
            files: std::mem::take(&mut self.digests),
            pending: BTreeMap::new(),
        };
        let json = |record: &Record| {
            serde_json::to_string_pretty(record).map_err(|error| format!("{RECORD_FILE}: {error}"))
        };
        let record = self.path(RECORD_FILE);
        let mut staged = vec![(temporary(&record), record.clone())];
        self.stage(&staged[0].0, &json(&unfinished)?, Access::Private)?;
        let mut changed = self.removals.clone();
        for (name, text, access) in std::mem::take(&mut self.writes) {
            let path = self.path(&name);
            self.stage(&temporary(&path), &text, access)?;
            staged.push((temporary(&path), path));
            changed.push(name);
        }
        let last = temporary(&record.with_extension("finished"));
        self.stage(&last, &json(&finished)?, Access::Private)?;

        let interrupted = |path: &Path, error: io::Error| {
            format!(
                "{}: {error}. Run the same command again to finish",
                path.display()
            )
        };
        for (from, to) in &staged {
            rename(from, to).map_err(|error| interrupted(to, error))?;
        }
        for path in self.removals.iter().map(|name| self.path(name)) {
            if let Err(error) = fs::remove_file(&path)
                && error.kind() != ErrorKind::NotFound
            {
                return Err(interrupted(&path, error));
            }
        }
        fs::rename(&last, &record)
            .and_then(|()| self.lock.sync_all())
            .map_err(|error| interrupted(&record, error))?;
        Ok(Outcome {
            changed,
            notes: self.notes,
        })
    }

    /// Writes a temporary file.
    fn stage(&mut self, path: &Path, text: &str, access: Access) -> Result<(), String> {
        let mut write = || {
            let directory = path.parent().unwrap_or(&self.root);
            self.litter.create_directory(directory, access)?;
            // A killed run may have left the file. A link of that name is not followed.
            let _ = fs::remove_file(path);
            let mut file = private::file().create_new(true).open(path)?;
            self.litter.files.push(path.to_owned());
            if access == Access::Public {
                file.set_permissions(Permissions::from_mode(0o644))?;
            }
            file.write_all(text.as_bytes())?;
            file.sync_all()
        };
        write().map_err(|error| format!("{}: {error}. Nothing was changed", path.display()))
    }
}

fn parse_record(bytes: &[u8]) -> Result<Record, String> {
    let record: Record = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
    let is_inside = |name: &&String| {
        let mut parts = Path::new(name).components();
        parts.all(|part| matches!(part, Component::Normal(_)))
    };
    if let Some(name) = record.files.keys().find(|name| !is_inside(name)) {
        return Err(format!("{name:?} is outside the folder"));
    }
    Ok(record)
}

fn temporary(path: &Path) -> PathBuf {
    path.with_added_extension("tmp")
}

/// Renames a file durably.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    to.parent()
        .map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Returns `None` if there is no such file.
fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>, String> {
    let read = || {
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        let mut bytes = Vec::new();
        File::open(path)?
            .take(FILE_BYTES_MAX + 1)
            .read_to_end(&mut bytes)?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(io::Error::other("larger than 4 MiB"));
        }
        Ok(bytes)
    };
    match read() {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

/// Reads a text file. Returns `None` if there is no such file.
pub(crate) fn read_text(path: &Path) -> Result<Option<String>, String> {
    let Some(bytes) = read_bytes(path)? else {
        return Ok(None);
    };
    match leveret_bytes::decode_text(&bytes) {
        Ok(text) => Ok(Some(text.into_owned())),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

fn digest(bytes: &[u8]) -> String {
    hex(&Sha256::digest(bytes))
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
