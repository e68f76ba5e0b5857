//! The state file from which a later run resumes a migration.
//!
//! The file is replaced atomically by a rename, so a crash leaves it intact. Its message counts may
//! lag by [`SAVE`]. Only the source determines which messages remain to be moved.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use leveret_host::private;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// A binding, with its arguments as JSON.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Binding {
    pub source: String,
    pub destination: String,
    pub to_queue: bool,
    pub key: String,
    pub arguments: String,
}

/// The objects that a live migration created in one virtual host. Each is recorded before it is
/// declared.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Created {
    /// Queues at the source and at the destination.
    pub queues: [BTreeSet<String>; 2],
    /// Exchanges at the source.
    pub exchanges: BTreeSet<String>,
    /// Bindings at the source.
    pub bindings: BTreeSet<Binding>,
    /// The source's streams whose copy has begun. The finish must complete each of these copies.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub copies: BTreeSet<String>,
}

/// The interval between saves while messages move.
const SAVE: Duration = Duration::from_secs(1);
const VERSION: u32 = 1;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Entry {
    vhost: String,
    name: String,
    moved: u64,
    /// Messages may be in flight.
    open: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Content {
    version: u32,
    from: String,
    to: String,
    definitions: bool,
    queues: Vec<Entry>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    created: BTreeMap<String, Created>,
}

/// A migration's persistent progress.
#[derive(Debug)]
pub struct State {
    path: PathBuf,
    from: String,
    to: String,
    definitions: bool,
    queues: BTreeMap<(String, String), (u64, bool)>,
    created: BTreeMap<String, Created>,
    saved: Instant,
}

impl State {
    /// Loads an earlier run's state, or starts empty if the file is missing.
    ///
    /// # Errors
    /// The file cannot be read, or belongs to another migration.
    pub fn open(path: &Path, from: &str, to: &str) -> Result<State, String> {
        let wrong = |why: &str| format!("{}: {why}", path.display());
        let content = match std::fs::read(path) {
            Ok(bytes) => serde_json::from_slice::<Content>(&bytes)
                .map_err(|e| wrong(&format!("is not the state file of a migration: {e}")))?,
            Err(error) if error.kind() == ErrorKind::NotFound => Content {
                version: VERSION,
                from: from.to_owned(),
                to: to.to_owned(),
                ..Content::default()
            },
            Err(error) => return Err(wrong(&error.to_string())),
        };
        if content.version != VERSION {
            return Err(wrong("was written by another version"));
        }
        if content.from != from || content.to != to {
            let (from, to) = (content.from, content.to);
            let text = format!(
                "belongs to a migration from {from} to {to}: choose another file with --state"
            );
            return Err(wrong(&text));
        }
        let entries = content.queues.into_iter();
        Ok(State {
            path: path.to_owned(),
            from: content.from,
            to: content.to,
            definitions: content.definitions,
            queues: entries
                .map(|e| ((e.vhost, e.name), (e.moved, e.open)))
                .collect(),
            created: content.created,
            saved: Instant::now(),
        })
    }

    /// Writes the state file.
    ///
    /// # Errors
    /// The state file cannot be written.
    pub(crate) fn save(&mut self) -> Result<(), String> {
        self.saved = Instant::now();
        let entries = self.queues.iter();
        let content = Content {
            version: VERSION,
            from: self.from.clone(),
            to: self.to.clone(),
            definitions: self.definitions,
            created: self.created.clone(),
            queues: entries
                .map(|((vhost, name), (moved, open))| Entry {
                    vhost: vhost.clone(),
                    name: name.clone(),
                    moved: *moved,
                    open: *open,
                })
                .collect(),
        };
        let mut beside = self.path.clone().into_os_string();
        beside.push(".new");
        let written = || -> std::io::Result<()> {
            let mut file = private::overwrite(beside.as_ref())?;
            file.write_all(&serde_json::to_vec_pretty(&content)?)?;
            file.sync_all()?;
            std::fs::rename(&beside, &self.path)
        };
        written().map_err(|e| format!("{}: {e}", self.path.display()))
    }

    /// Checks that the file's directory takes a new file, and leaves none behind.
    ///
    /// # Errors
    /// The state file could not be written.
    pub(crate) fn check_writable(&self) -> Result<(), String> {
        let mut beside = self.path.clone().into_os_string();
        beside.push(format!(".{}", std::process::id()));
        let tried = private::file().create_new(true).open(&beside);
        let tried = tried.and_then(|_| std::fs::remove_file(&beside));
        tried.map_err(|e| format!("cannot write {}: {e}", self.path.display()))
    }

    /// Whether the definitions are imported.
    pub(crate) fn definitions_done(&self) -> bool {
        self.definitions
    }

    /// Records that the definitions are imported.
    ///
    /// # Errors
    /// The state file cannot be written.
    pub(crate) fn set_definitions_done(&mut self) -> Result<(), String> {
        self.definitions = true;
        self.save()
    }

    /// The objects that a live migration created in a virtual host.
    pub(crate) fn created(&self, vhost: &str) -> Created {
        self.created.get(vhost).cloned().unwrap_or_default()
    }

    /// Records the objects that a live migration created or is about to create.
    ///
    /// # Errors
    /// The state file cannot be written. The record is then unchanged.
    pub(crate) fn set_created(&mut self, vhost: &str, created: &Created) -> Result<(), String> {
        if self.created.get(vhost) == Some(created) {
            return Ok(());
        }
        let before = self.created.insert(vhost.to_owned(), created.clone());
        self.save().inspect_err(|_| {
            self.created
                .insert(vhost.to_owned(), before.unwrap_or_default());
        })
    }

    /// Whether any run has consumed from a queue.
    pub(crate) fn has_begun(&self, vhost: &str, name: &str) -> bool {
        self.queues
            .contains_key(&(vhost.to_owned(), name.to_owned()))
    }

    /// A queue that an earlier run was in the middle of.
    pub(crate) fn open_queue(&self) -> Option<String> {
        let found = self.queues.iter().find(|(_, (_, open))| *open)?;
        Some(format!("{}/{}", found.0.0, found.0.1))
    }

    fn entry(&mut self, vhost: &str, name: &str) -> &mut (u64, bool) {
        let key = (vhost.to_owned(), name.to_owned());
        self.queues.entry(key).or_default()
    }

    /// Records that a queue's messages are about to be in flight. Returns true if an earlier
    /// attempt was interrupted.
    ///
    /// # Errors
    /// The state file cannot be written.
    pub fn begin(&mut self, vhost: &str, name: &str) -> Result<bool, String> {
        let before = std::mem::replace(&mut self.entry(vhost, name).1, true);
        self.save()?;
        Ok(before)
    }

    /// Adds to a queue's count of moved messages.
    ///
    /// # Errors
    /// The state file cannot be written.
    pub fn add(&mut self, vhost: &str, name: &str, messages: u64) -> Result<(), String> {
        self.entry(vhost, name).0 += messages;
        if self.saved.elapsed() >= SAVE {
            self.save()
        } else {
            Ok(())
        }
    }

    /// Records that a queue has no messages in flight.
    ///
    /// # Errors
    /// The state file cannot be written.
    pub fn end(&mut self, vhost: &str, name: &str) -> Result<(), String> {
        self.entry(vhost, name).1 = false;
        self.save()
    }

    /// Messages of a queue that were moved, by all runs.
    pub fn moved(&self, vhost: &str, name: &str) -> u64 {
        let key = (vhost.to_owned(), name.to_owned());
        self.queues.get(&key).map_or(0, |(moved, _)| *moved)
    }
}
