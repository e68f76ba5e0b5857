//! A request in progress, and the thread-local scope through which its handler reaches it.

use std::cell::RefCell;

use crate::{Action, Origin, Trail, Verdict};

struct Scope {
    origin: Origin,
    notes: Action,
    is_recorded: bool,
}

thread_local! {
    /// The requests that this thread runs, outermost first. An HTTP request can run a CLI command.
    static SCOPES: RefCell<Vec<Scope>> = const { RefCell::new(Vec::new()) };
}

fn with_scope<R>(work: impl FnOnce(&mut Scope) -> R) -> Option<R> {
    SCOPES.with_borrow_mut(|scopes| scopes.last_mut().map(work))
}

/// Runs `work` with `origin` as the [`current_origin`]. Records nothing.
pub fn act_as<R>(origin: Origin, work: impl FnOnce() -> R) -> R {
    /// Ends the scope after a panic too, because the thread is reused.
    struct Leave;
    impl Drop for Leave {
        fn drop(&mut self) {
            SCOPES.with_borrow_mut(Vec::pop);
        }
    }
    let scope = Scope {
        origin,
        notes: Action::default(),
        is_recorded: false,
    };
    SCOPES.with_borrow_mut(|scopes| scopes.push(scope));
    let _leave = Leave;
    work()
}

/// The sender of the request that this thread runs.
pub fn current_origin() -> Option<Origin> {
    with_scope(|scope| scope.origin.clone())
}

/// Adds a text, which must hold no secret, to the details of the request that this thread runs.
pub fn note(text: &str) {
    with_scope(|scope| scope.notes.add_detail(text));
}

/// Notes one of the many objects that a request changes. The object also gets its own log line,
/// because the details of an entry are bounded.
pub fn log_part(object: &str) {
    if let Some(Origin { via, user, source }) = current_origin() {
        tracing::info!(user, via = via.as_str(), source, object, "audit: imported");
        note(&format!("{object};"));
    }
}

/// Drops the entry of the request that this thread runs, because another entry describes it.
pub fn recorded_elsewhere() {
    with_scope(|scope| scope.is_recorded = true);
}

/// A request without a result yet. Dropping it records [`Verdict::Unknown`].
#[derive(Debug)]
#[must_use]
pub struct Pending {
    trail: Trail,
    origin: Origin,
    /// `None` once the request is recorded or cancelled.
    action: Option<Action>,
    skips_success: bool,
}

impl Pending {
    /// Starts the entry of a request.
    pub fn new(trail: &Trail, origin: Origin, action: Action) -> Pending {
        Pending {
            trail: trail.clone(),
            origin,
            action: Some(action),
            skips_success: false,
        }
    }

    /// Records a success only if it has a note.
    pub fn skip_plain_success(&mut self) {
        self.skips_success = true;
    }

    /// Runs the request's handler.
    pub fn run<R>(&mut self, handler: impl FnOnce() -> R) -> R {
        recorded_elsewhere();
        act_as(self.origin.clone(), || {
            let result = handler();
            with_scope(|scope| {
                if scope.is_recorded {
                    self.action = None
                } else {
                    self.note(&scope.notes.details)
                }
            });
            result
        })
    }

    /// Adds a text, which must hold no secret, to the details.
    pub fn note(&mut self, text: &str) {
        if let Some(action) = &mut self.action {
            action.add_detail(text);
            self.skips_success &= text.is_empty();
        }
    }

    /// Records nothing.
    pub fn cancel(mut self) {
        self.action = None;
    }

    /// Records the result, with the error text if there is one. Does not block.
    pub fn finish(mut self, result: Verdict, reason: &str) {
        self.record(result, reason);
    }

    /// Like [`Pending::finish`], then blocks for up to a second until the entry would survive the
    /// end of the process.
    pub fn finish_and_wait(mut self, result: Verdict, reason: &str) {
        if self.record(result, reason) {
            self.trail.wait_written();
        }
    }

    fn record(&mut self, result: Verdict, reason: &str) -> bool {
        let is_skipped = self.skips_success && result == Verdict::Ok;
        let Some(action) = self.action.take().filter(|_| !is_skipped) else {
            return false;
        };
        self.trail
            .record(self.origin.clone(), action, result, reason);
        true
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.record(Verdict::Unknown, "the request was interrupted");
    }
}
