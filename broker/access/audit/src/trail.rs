//! The recent entries of a node and its peers.
//!
//! Recording never waits for the disk. A thread writes the file, and ends when it is idle. It does
//! not sync an append, so the journal stays the node's only stream of syncs.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use leveret_host::sync::Condvar;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::entry::{CLASS_ENTRIES_MAX, CLASSES};
use crate::{Action, Entry, Origin, Query, Verdict, file};

/// The file's name in the data directory.
pub(crate) const FILE: &str = "audit.jsonl";
/// The file is replaced by the kept entries before it exceeds this number of lines.
pub(crate) const LINES_MAX: usize = 2 * CLASSES * CLASS_ENTRIES_MAX;
/// How long a request waits for its entry to be written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the writer waits for more entries before it ends, and after a failure.
const WRITER_PAUSE: Duration = Duration::from_millis(500);

/// A node's audit trail. Clones share it.
#[derive(Clone)]
pub struct Trail(Arc<Shared>);

struct Shared {
    node: String,
    path: PathBuf,
    state: Mutex<State>,
    /// Signalled when `added` or `written` rises.
    changed: Condvar,
    recorded: Notify,
}

#[derive(Default)]
struct State {
    /// The entries of each class with their numbers, in the order of their arrival.
    classes: [VecDeque<(u64, Arc<Entry>)>; CLASSES],
    /// The number of the last entry.
    added: u64,
    /// The number of the last entry that the writer has handled.
    written: u64,
    /// The number of the last entry that [`Trail::next_recorded`] has handled.
    shared: u64,
    /// The lines in the file, or `None` if the file must be replaced.
    lines: Option<usize>,
    last_time_us: u64,
    has_writer: bool,
    is_failing: bool,
}

impl State {
    fn add(&mut self, entry: Entry) {
        let class = &mut self.classes[entry.class()];
        if class.len() == CLASS_ENTRIES_MAX {
            class.pop_front();
        }
        self.added += 1;
        class.push_back((self.added, Arc::new(entry)));
    }

    fn after(&self, number: u64) -> Vec<Arc<Entry>> {
        let classes = self.classes.iter();
        let newer = classes.flat_map(|it| it.range(it.partition_point(|(n, _)| *n <= number)..));
        newer.map(|(_, entry)| Arc::clone(entry)).collect()
    }
}

impl std::fmt::Debug for Trail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Trail({})", self.0.node)
    }
}

impl Trail {
    /// Reads the trail of `node` from its data directory.
    pub fn open(node: &str, dir: &Path) -> Trail {
        let (path, mut state) = (dir.join(FILE), State::default());
        match file::read(&path, |entry| state.add(entry.bounded())) {
            Ok(lines) => state.lines = Some(lines),
            Err(error) => tracing::warn!(
                file = %path.display(),
                %error,
                "cannot read the whole audit trail; this node keeps the readable entries. Look \
                 for the others in the log"
            ),
        }
        (state.written, state.shared) = (state.added, state.added);
        Trail(Arc::new(Shared {
            node: node.to_owned(),
            path,
            state: Mutex::new(state),
            changed: Condvar::default(),
            recorded: Notify::new(),
        }))
    }

    /// Logs and keeps a finished request. `reason` is its error text. Does not block.
    pub fn record(&self, origin: Origin, action: Action, result: Verdict, reason: &str) {
        let now = leveret_host::wall_time().duration_since(UNIX_EPOCH);
        let mut entry = Entry {
            time_us: now.map_or(0, |now| now.as_micros() as u64),
            node: self.0.node.clone(),
            origin,
            reason: action.safe_reason(reason),
            action: action.name,
            vhost: action.vhost,
            object: action.object,
            details: action.details,
            result,
            routine: action.routine,
        }
        .bounded();
        entry.log();
        let mut state = self.0.state.lock();
        // Times are unique, but follow a clock that is set back by more than a second.
        if (entry.time_us..entry.time_us + 1_000_000).contains(&state.last_time_us) {
            entry.time_us = state.last_time_us + 1;
        }
        state.last_time_us = entry.time_us;
        state.add(entry);
        drop(state);
        self.wake_writer();
        self.0.recorded.notify_one();
    }

    /// Keeps copies of a peer's entries.
    pub fn add_copies(&self, entries: Vec<Entry>) {
        for entry in entries.into_iter().map(Entry::bounded) {
            self.0.state.lock().add(entry);
        }
        self.wake_writer();
    }

    /// Waits for [`Trail::record`]. Returns this node's own entries since the previous call.
    pub async fn next_recorded(&self) -> Vec<Entry> {
        self.0.recorded.notified().await;
        let mut state = self.0.state.lock();
        let entries = state.after(state.shared);
        state.shared = state.added;
        drop(state);
        let own = entries.into_iter().filter(|it| it.node == self.0.node);
        own.map(Arc::unwrap_or_clone).collect()
    }

    /// The matching entries, oldest first.
    pub fn list(&self, query: &Query) -> Vec<Entry> {
        let entries = self.0.state.lock().after(0);
        query.select(entries.iter().map(|entry| &**entry))
    }

    /// Blocks until the present entries are written, for up to a second. Returns false after that.
    pub fn wait_written(&self) -> bool {
        self.wake_writer();
        let mut state = self.0.state.lock();
        let wanted = state.added;
        let waits = |it: &mut State| it.has_writer && !it.is_failing && it.written < wanted;
        self.0
            .changed
            .wait_while_for(&mut state, waits, WRITE_TIMEOUT)
    }

    fn wake_writer(&self) {
        let mut state = self.0.state.lock();
        if !state.has_writer && state.written < state.added {
            let shared = Arc::clone(&self.0);
            // After a failure, the next entry tries again.
            state.has_writer =
                leveret_host::thread::spawn("audit", move || shared.write_until_idle()).is_ok();
        }
        self.0.changed.notify_all();
    }
}

impl Shared {
    fn write_until_idle(&self) {
        let mut state = self.state.lock();
        while state.written < state.added {
            self.write(&mut state);
            self.changed.notify_all();
            let waits = |it: &mut State| it.is_failing || it.written == it.added;
            self.changed.wait_while_for(&mut state, waits, WRITER_PAUSE);
        }
        state.has_writer = false;
    }

    fn write(&self, state: &mut MutexGuard<'_, State>) {
        let (new, last) = (state.after(state.written), state.added);
        let result = match state.lines.map(|lines| lines + new.len()) {
            Some(lines @ ..=LINES_MAX) => {
                MutexGuard::unlocked(state, || file::append(&self.path, &new)).map(|()| lines)
            }
            _ => {
                let all = state.after(0);
                MutexGuard::unlocked(state, || file::replace(&self.path, &all)).map(|()| all.len())
            }
        };
        if let (Err(error), false) = (&result, state.is_failing) {
            tracing::warn!(
                file = %self.path.display(),
                %error,
                "cannot write the audit trail; the next entry retries, and until then a restart \
                 loses the new entries. Check the disk"
            );
        }
        state.is_failing = result.is_err();
        state.lines = result.ok();
        state.written = last;
    }
}
