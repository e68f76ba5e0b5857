//! Ctrl-C (SIGINT) and SIGTERM: the first asks a subcommand to end in good order, the second does not wait for that.
//!
//! One thread takes the signals in; whoever waits or works for long asks [`asked`] now and then.

use std::sync::atomic::{AtomicBool, AtomicI32, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::error::{Context, Error, Result};

/// Signals this soon after the first are the same request: `timeout` sends one to the process and one to its group.
const SAME: Duration = Duration::from_millis(50);
const LOOK_AGAIN: Duration = Duration::from_millis(10);
/// What shells add to a signal's number for the exit status of what it ended.
const SIGNALLED: i32 = 128;

/// Number of the first signal; 0: none came.
static FIRST: AtomicI32 = AtomicI32::new(0);
static AGAIN: AtomicBool = AtomicBool::new(false);

/// What a second signal does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Second {
    /// Ends the process at once.
    Exits,
    /// Makes [`hurried`] true, for who must not leave others behind.
    Hurries,
}

/// Takes signals from now on. Without this they end the process, as everywhere.
///
/// # Errors
/// The system refuses.
pub fn listen(second: Second) -> Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM]).context("waiting for signals")?;
    let take = move || {
        let mut first: Option<Instant> = None;
        for signal in signals.forever() {
            match first {
                None => {
                    FIRST.store(signal, Relaxed);
                    first = Some(Instant::now());
                }
                Some(at) if at.elapsed() < SAME => {}
                Some(_) if second == Second::Exits => std::process::exit(SIGNALLED + signal),
                Some(_) => AGAIN.store(true, Relaxed),
            }
        }
    };
    let thread = thread::Builder::new().name("signals".into()).spawn(take);
    thread.context("waiting for signals").map(drop)
}

/// Whether a signal came.
pub fn asked() -> bool {
    FIRST.load(Relaxed) != 0
}

/// Whether a second one came.
pub fn hurried() -> bool {
    AGAIN.load(Relaxed)
}

/// # Errors
/// A signal came.
pub fn check() -> Result<()> {
    if asked() {
        Err(Error::Failed("ended by a signal".into()))
    } else {
        Ok(())
    }
}

/// The exit status after a signal: 130 for SIGINT, 143 for SIGTERM.
pub fn exit_status() -> Option<u8> {
    let signal = FIRST.load(Relaxed);
    u8::try_from(SIGNALLED + signal)
        .ok()
        .filter(|_| signal != 0)
}

/// Sleeps so many seconds, or until a signal comes.
pub fn sleep(seconds: f64) {
    let begin = Instant::now();
    while !asked() {
        let left = seconds - begin.elapsed().as_secs_f64();
        if left <= 0.0 {
            return;
        }
        thread::sleep(LOOK_AGAIN.min(Duration::from_secs_f64(left)));
    }
}
