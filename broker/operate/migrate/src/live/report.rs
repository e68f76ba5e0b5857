//! The output of the bridge: clients at the source, traffic and problems.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use tokio::time::Instant;

/// The interval between traffic lines, and between repetitions of one warning.
const REPEAT: Duration = Duration::from_secs(60);

/// Prints a line without the control characters that names may hold. A closed output does not stop
/// the bridge.
pub fn line(text: &str) {
    let text: String = text.chars().filter(|c| !c.is_control()).collect();
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Remembers the output, to print only changes.
#[derive(Default)]
pub struct Report {
    warnings: RefCell<BTreeMap<String, Instant>>,
    clients: RefCell<Option<BTreeSet<String>>>,
    traffic_at: Cell<Option<Instant>>,
}

impl Report {
    pub fn warn(&self, text: String) {
        self.warnings
            .borrow_mut()
            .entry(text)
            .or_insert_with_key(|text| {
                line(&format!("Warning: {text}"));
                Instant::now()
            });
    }

    /// Turns the error of a step that will be retried into a warning.
    pub fn ok<T>(&self, result: Result<T, String>) -> Option<T> {
        result
            .map_err(|why| self.warn(format!("{why}; retrying")))
            .ok()
    }

    pub fn clients(&self, now: BTreeSet<String>) {
        let before = self.clients.take();
        if before.as_ref() != Some(&now) {
            let before = before.unwrap_or_default();
            line(&format!("Clients on the old broker: {}", now.len()));
            for client in now.difference(&before) {
                line(&format!("  connected: {client}"));
            }
            for client in before.difference(&now) {
                line(&format!("  left: {client}"));
            }
        }
        self.clients.replace(Some(now));
    }

    /// Ends a round: prints the totals if they are due, and forgets old warnings.
    pub fn traffic(&self, [to_new, to_old]: [u64; 2]) {
        self.warnings
            .borrow_mut()
            .retain(|_, at| at.elapsed() < REPEAT);
        if to_new + to_old > 0
            && self
                .traffic_at
                .get()
                .is_none_or(|at| at.elapsed() >= REPEAT)
        {
            self.traffic_at.set(Some(Instant::now()));
            line(&format!(
                "Messages forwarded: {to_new} to the new broker, {to_old} to the old one."
            ));
        }
    }
}
