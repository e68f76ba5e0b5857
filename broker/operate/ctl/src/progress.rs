//! Progress on standard error: one line that is rewritten on a terminal, separate lines elsewhere.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use leveret_host::Age;

use crate::format::escaped;

const TERMINAL_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Returns to the start of the line and erases it.
const ERASE: &str = "\r\x1b[K";

/// Reports the progress of a long command.
#[derive(Debug)]
pub struct Progress {
    is_quiet: bool,
    is_terminal: bool,
    /// The activity that was shown last, and when.
    shown: (&'static str, Instant),
}

impl Progress {
    /// With `is_quiet`, only errors are printed.
    pub fn new(is_quiet: bool) -> Progress {
        Progress {
            is_quiet,
            is_terminal: std::io::stderr().is_terminal(),
            shown: ("", leveret_host::now()),
        }
    }

    /// Shows that `done` of `total` messages are through, unless that was shown a moment ago.
    pub fn update(&mut self, activity: &'static str, done: u64, total: u64) {
        let (interval, end) = if self.is_terminal {
            (TERMINAL_INTERVAL, "")
        } else {
            (LOG_INTERVAL, "\n")
        };
        if self.is_quiet || self.shown.0 == activity && self.shown.1.age() < interval {
            return;
        }
        self.shown = (activity, leveret_host::now());
        let percent = u128::from(done) * 100 / u128::from(total.max(1));
        self.write(&format!(
            "{activity}: {done} of {total} messages ({percent} %){end}"
        ));
    }

    /// Prints a line in place of the progress.
    pub fn line(&self, text: &str) {
        if !self.is_quiet {
            self.error(text);
        }
    }

    /// Prints a line even under `--quiet`.
    pub fn error(&self, text: &str) {
        // Names from a file or a node must not control the terminal.
        let lines: Vec<String> = text.lines().map(escaped).collect();
        self.write(&(lines.join("\n") + "\n"));
    }

    /// Erases the progress, so that standard output can use the terminal.
    pub(crate) fn clear(&self) {
        self.write("");
    }

    fn write(&self, text: &str) {
        let erase = if self.is_terminal { ERASE } else { "" };
        // A closed standard error is no reason to stop.
        let _ = write!(std::io::stderr(), "{erase}{text}");
    }
}
