//! Records what happens in a run, and ends the run's process with its [`Outcome`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::kernel::{self, Process};

/// The result of one seed. The seed's process prints it as its last line, in JSON.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) failure: Option<Failure>,
    /// A hash of every poll, note and byte on the network, with their times.
    pub(crate) digest: u64,
    pub(crate) steps: u64,
    pub(crate) simulated_ms: u64,
    pub(crate) cpu_ms: u64,
    pub(crate) reached: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Failure {
    /// The violated check. Failures are grouped by it.
    pub(crate) check: String,
    pub(crate) detail: String,
}

thread_local! {
    static WATCHERS: RefCell<Vec<oneshot::Sender<usize>>> = const { RefCell::new(Vec::new()) };
    static DIGEST: Cell<u64> = const { Cell::new(0) };
    static IS_PRINTED: Cell<bool> = const { Cell::new(false) };
    static REACHED: RefCell<BTreeMap<String, u64>> = const { RefCell::new(BTreeMap::new()) };
}

pub(crate) fn set_printed(is_printed: bool) {
    IS_PRINTED.set(is_printed);
}

pub(crate) fn digest(value: u64) {
    DIGEST.set((DIGEST.get().rotate_left(5) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15));
}

pub(crate) fn digest_bytes(bytes: &[u8]) {
    digest(crc32c::crc32c(bytes).into());
}

/// Prints a line with the simulated time in seconds.
pub(crate) fn print(text: impl Display) {
    let ms = kernel::now_ms();
    let line = format!("{:3}.{:03} {text}\n", ms / 1000, ms % 1000);
    eprint!("{line}");
}

/// Adds a line to the trace.
pub(crate) fn note(text: impl Display) {
    let text = text.to_string();
    digest_bytes(text.as_bytes());
    if IS_PRINTED.get() {
        print(text);
    }
}

/// Counts `name` for the coverage report.
pub(crate) fn reached(name: &str) {
    let count = REACHED.with_borrow_mut(|reached| {
        let Some(count) = reached.get_mut(name) else {
            return *reached.entry(name.to_owned()).or_insert(1);
        };
        *count += 1;
        *count
    });
    let is_of_node = name.starts_with("log: ") || name.starts_with("branch: ");
    if is_of_node && kernel::os::entropy().is_multiple_of(count.div_ceil(2) + 1) {
        for watcher in WATCHERS.take() {
            let _ = watcher.send(Process::current().machine);
        }
    }
}

pub(crate) fn has_reached(name: &str) -> bool {
    REACHED.with_borrow(|reached| reached.contains_key(name))
}

/// Waits until a node logs or reaches a branch, and returns its machine. The more often an event has
/// occurred, the more likely it is skipped.
pub(crate) async fn rare_event() -> usize {
    let (sender, receiver) = oneshot::channel();
    WATCHERS.with_borrow_mut(|watchers| watchers.push(sender));
    receiver.await.expect("each watcher is notified")
}

pub(crate) fn fail(check: &str, detail: impl Display) -> ! {
    finish(Some(Failure {
        check: check.to_owned(),
        detail: detail.to_string(),
    }))
}

pub(crate) fn finish(failure: Option<Failure>) -> ! {
    let outcome = Outcome {
        failure,
        digest: DIGEST.get(),
        steps: kernel::STEPS.load(Ordering::Relaxed),
        simulated_ms: kernel::now_ms(),
        cpu_ms: kernel::os::cpu_ms(),
        reached: REACHED.take(),
    };
    println!("\n{}", serde_json::json!(outcome));
    kernel::os::exit()
}
