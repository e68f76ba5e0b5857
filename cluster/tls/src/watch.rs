//! Reloads files when they change and on SIGHUP, and reports what is wrong with them.
//!
//! One thread, `certificates`, serves the whole process. It starts with the first watched value.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once, Weak, mpsc};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io};

use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

use crate::revocation::files_at;
use crate::{Credentials, FileError, expiry};

/// The poll interval until [`poll_at_least_every`] is called.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);
/// The log warns of a certificate this many seconds before it expires.
const EXPIRY_WARNING_S: i64 = 28 * 86_400;
/// Interval between checks of the dates of unchanged files.
const REVIEW_INTERVAL: Duration = Duration::from_secs(3600);

static WATCHED: Mutex<Vec<Weak<dyn Watch>>> = Mutex::new(Vec::new());
static INTERVAL: Mutex<Option<Duration>> = Mutex::new(None);
static INTERVAL_CHANGED: Notify = Notify::const_new();
static HANDLES_SIGHUP: AtomicBool = AtomicBool::new(true);

/// A value that is built from files.
pub trait Loaded: Send + Sync + 'static {
    /// The certificates in the value, whose expiry is then watched.
    fn credentials(&self) -> Option<&Credentials> {
        None
    }

    /// Why peers would reject the value now, although it could be loaded.
    fn flaw(&self) -> Option<FileError> {
        self.credentials()?.date_flaw()
    }

    /// Why the value must not replace `current`. A flawed value may replace another one, so that
    /// an expired certificate does not hold up a new CA file or revocation list.
    fn objection(&self, current: &Self) -> Option<FileError> {
        let lost = || self.credentials()?.lost_issuers(current.credentials()?);
        let flaw = self.flaw().or_else(lost);
        flaw.filter(|_| current.flaw().is_none())
    }

    /// Called before the value replaces `current`, to log a risk that is no reason to refuse it.
    fn warn_of_change(&self, _current: &Self) {}
}

/// The modification time, length and inode of each file; `None` for a missing one.
type Fingerprint = Vec<Option<(SystemTime, u64, u64)>>;

fn fingerprint(paths: &[PathBuf]) -> Fingerprint {
    let of_file = |path: PathBuf| {
        let metadata = path.metadata().ok()?;
        Some((metadata.modified().ok()?, metadata.len(), metadata.ino()))
    };
    let files = paths.iter().flat_map(|it| files_at(it).unwrap_or_default());
    files.map(of_file).collect()
}

/// The last good value of some files. `E` is the error of loading them.
pub struct Watched<T, E = FileError> {
    /// Names the files in the log, in the plural.
    what: String,
    paths: Vec<PathBuf>,
    load: Box<dyn Fn() -> Result<T, E> + Send + Sync>,
    current: Mutex<Arc<T>>,
    /// The files as last read. It is locked during a reload.
    seen: Mutex<Fingerprint>,
    /// Why the last reload failed.
    failure: Mutex<Option<String>>,
    /// Whether that failure has yet to be logged.
    is_unlogged: AtomicBool,
    reviewed: Mutex<Instant>,
}

impl<T, E> fmt::Debug for Watched<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Watched").field(&self.paths).finish()
    }
}

impl<T: Loaded, E: From<FileError> + fmt::Display + 'static> Watched<T, E> {
    /// Calls `load`, which reads `paths`. `what` names them in the log, in the plural. Blocks.
    ///
    /// # Errors
    /// The error of `load`. A [flaw](Loaded::flaw) is no error, because there is no better value.
    pub fn load(
        what: impl Into<String>,
        paths: Vec<PathBuf>,
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, E> {
        // The fingerprint comes first, so that the next poll sees a change during the read.
        let seen = Mutex::new(fingerprint(&paths));
        Ok(Arc::new(Watched {
            what: what.into(),
            paths,
            current: Mutex::new(Arc::new(load()?)),
            load: Box::new(load),
            seen,
            failure: Mutex::new(None),
            is_unlogged: AtomicBool::new(false),
            reviewed: Mutex::new(Instant::now()),
        }))
    }

    /// The value for a new connection.
    pub fn current(&self) -> Arc<T> {
        Arc::clone(&self.current.lock())
    }

    /// Whether the files have changed, or could not be used when they were last read. Blocks.
    fn is_outdated(&self) -> bool {
        let has_failed = self.failure.lock().is_some();
        has_failed || *self.seen.lock() != fingerprint(&self.paths)
    }

    /// Reads the files again if they are outdated, or `always`. Returns `None` if there is no news:
    /// the files are unchanged, and work or fail as before. Blocks.
    pub fn reload(&self, always: bool) -> Option<Result<(), E>> {
        if !always && !self.is_outdated() {
            return None;
        }
        let mut seen = self.seen.lock();
        let before = std::mem::replace(&mut *seen, fingerprint(&self.paths));
        let result = (self.load)().and_then(|new| match new.objection(&self.current()) {
            Some(objection) => Err(objection.into()),
            None => Ok(Arc::new(new)),
        });
        let result = result.inspect(|new| new.warn_of_change(&self.current()));
        let result = result.map(|new| *self.current.lock() = new);
        let failure = result.as_ref().err().map(E::to_string);
        let is_same = std::mem::replace(&mut *self.failure.lock(), failure.clone()) == failure;
        (always || before != *seen || !is_same).then_some(result)
    }

    /// Has the files reloaded, and included in [`status`], until the value is dropped. From the
    /// first call on, SIGHUP does not end the process.
    pub fn watch(self: &Arc<Self>) {
        static THREAD: Once = Once::new();
        let weak = Arc::downgrade(self) as Weak<dyn Watch>;
        let mut all = WATCHED.lock();
        all.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&weak));
        all.push(weak);
        drop(all);
        self.review();
        THREAD.call_once(start_thread);
    }

    /// The problems with the value in use.
    fn flaws(&self) -> Vec<String> {
        let current = self.current();
        let lists = current.credentials().map(Credentials::overdue_lists);
        let all = current.flaw().into_iter().chain(lists.unwrap_or_default());
        all.map(|flaw| format!("the {} need replacing: {flaw}", self.what))
            .collect()
    }

    fn expiries(&self) -> Vec<(PathBuf, i64)> {
        let current = self.current();
        current
            .credentials()
            .map(Credentials::expiries)
            .unwrap_or_default()
    }

    /// Logs the flaws and near expiries of the value in use.
    fn review(&self) {
        *self.reviewed.lock() = Instant::now();
        for flaw in self.flaws() {
            tracing::error!("{flaw}");
        }
        for (path, end_s) in self.expiries() {
            if end_s - expiry::now_s() < EXPIRY_WARNING_S {
                tracing::warn!(
                    file = ?path,
                    "a certificate is valid only until {}; peers refuse it from then on. Renew it",
                    expiry::date(end_s)
                );
            }
        }
    }
}

/// A [`Watched`] of any type.
trait Watch: Send + Sync {
    fn poll(&self, always: bool);
    fn report(&self, status: &mut Status);
}

impl<T: Loaded, E: From<FileError> + fmt::Display + 'static> Watch for Watched<T, E> {
    fn poll(&self, always: bool) {
        let is_due = self.reviewed.lock().elapsed() >= REVIEW_INTERVAL;
        let reloaded = self.reload(always);
        // A certificate and its key are replaced one after the other. A failure is therefore logged
        // only if the next poll finds the same files, or if the operator has asked for the reload.
        let has_failed = matches!(reloaded, Some(Err(_)));
        let was_unlogged = self
            .is_unlogged
            .swap(has_failed && !always, Ordering::Relaxed);
        let is_final = (has_failed && always) || (was_unlogged && reloaded.is_none());
        let failure = self.failure.lock().clone();
        if let Some(error) = failure.filter(|_| is_final) {
            tracing::error!(
                "the changed {} cannot be used: {error}; keeping the previous ones. Fix the files \
                 before this node restarts",
                self.what
            );
        }
        match reloaded {
            Some(Ok(())) => {
                tracing::info!("reloaded the {}", self.what);
                self.review();
            }
            None if is_due => self.review(),
            Some(Err(_)) | None => {}
        }
    }

    fn report(&self, status: &mut Status) {
        let failure = self.failure.lock().clone();
        let refused = |why| format!("the changed {} cannot be used: {why}", self.what);
        status.problems.extend(failure.map(refused));
        status.problems.extend(self.flaws());
        status.expiries.extend(self.expiries());
    }
}

/// The state of all watched files.
#[derive(Debug, Default)]
pub struct Status {
    /// Each certificate file and CA file, with the expiry of what is in use, in seconds since 1970.
    pub expiries: Vec<(PathBuf, i64)>,
    /// The changes that were refused, and the flaws of what is in use. Each names its file.
    pub problems: Vec<String>,
}

fn watched() -> Vec<Arc<dyn Watch>> {
    WATCHED.lock().iter().filter_map(Weak::upgrade).collect()
}

/// Reloads the files that have changed, and reports on all that this process watches. Blocks.
pub fn status() -> Status {
    let mut status = Status::default();
    for one in watched() {
        one.poll(false);
        one.report(&mut status);
    }
    status.problems.sort();
    status.problems.dedup();
    status
}

/// Sets the poll interval of the process, unless an earlier call has set a shorter one.
pub fn poll_at_least_every(interval: Duration) {
    let mut shortest = INTERVAL.lock();
    *shortest = Some(shortest.map_or(interval, |other| other.min(interval)));
    INTERVAL_CHANGED.notify_one();
}

/// Keeps the first [`Watched::watch`] from installing a handler for SIGHUP. Files are still polled.
pub fn leave_sighup_to_program() {
    HANDLES_SIGHUP.store(false, Ordering::Relaxed);
}

/// Starts the thread, and waits until it handles SIGHUP.
fn start_thread() {
    let failed = |error: io::Error| {
        tracing::error!(%error, "cannot watch certificate files; restart the node to load new ones");
    };
    let (ready, is_ready) = mpsc::channel();
    let thread = std::thread::Builder::new().name("certificates".into());
    if let Err(error) = thread.spawn(move || poll_forever(ready).map_err(failed)) {
        failed(error);
    }
    let _ = is_ready.recv();
}

fn poll_forever(ready: mpsc::Sender<()>) -> io::Result<()> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build()?.block_on(async {
        let listen = || signal(SignalKind::hangup());
        let mut hangup = HANDLES_SIGHUP
            .load(Ordering::Relaxed)
            .then(listen)
            .transpose()?;
        drop(ready);
        loop {
            let interval = INTERVAL.lock().unwrap_or(DEFAULT_INTERVAL);
            let always = tokio::select! {
                () = tokio::time::sleep(interval) => false,
                () = INTERVAL_CHANGED.notified() => continue,
                Some(()) = async { hangup.as_mut()?.recv().await } => true,
            };
            watched().iter().for_each(|one| one.poll(always));
        }
    })
}
