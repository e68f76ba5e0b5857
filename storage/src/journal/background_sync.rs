//! Runs a long `fdatasync` on its own thread, so that the writer keeps writing.
//!
//! A non-durable Raft group commits once its entries are written. Without this thread, each of its
//! commits could wait for the sync of all that a bulk publisher has written.
//!
//! The writer starts one sync at a time and collects its result. Only the writer moves a watermark.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use leveret_host::Age;
use leveret_host::sync::Condvar;
use leveret_host::thread::Thread;
use parking_lot::Mutex;

use crate::disk::DiskFile;

#[derive(Default)]
struct State {
    request: Option<Arc<dyn DiskFile>>,
    /// The duration or the error of a sync that has ended.
    result: Option<io::Result<Duration>>,
    closing: bool,
}

/// The mailbox between the writer and the sync thread.
#[derive(Default)]
pub(super) struct BackgroundSync {
    state: Mutex<State>,
    changed: Condvar,
}

impl BackgroundSync {
    /// Starts a sync of `file`. The result of the previous one must have been taken.
    pub(super) fn start(&self, file: Arc<dyn DiskFile>) {
        let mut state = self.state.lock();
        debug_assert!(
            state.result.is_none(),
            "a sync starts before the result {:?} of the previous one is taken",
            state.result
        );
        state.request = Some(file);
        drop(state);
        self.changed.notify_all();
    }

    /// Takes the result of the started sync. Returns `None` if it is in flight and `blocks` is false.
    pub(super) fn take_result(&self, blocks: bool) -> Option<io::Result<Duration>> {
        let mut state = self.state.lock();
        while blocks && state.result.is_none() {
            self.changed.wait(&mut state);
        }
        state.result.take()
    }

    /// Ends the thread. The writer must start no further sync.
    pub(super) fn close(&self) {
        self.state.lock().closing = true;
        self.changed.notify_all();
    }

    /// Runs the thread until [`BackgroundSync::close`]. Unparks `writer` after each sync.
    pub(super) fn run(&self, writer: &Thread) {
        while let Some(file) = self.next_request() {
            let start = leveret_host::now();
            self.finish(file.sync_data().map(|()| start.age()));
            writer.unpark();
        }
    }

    /// Hands the result of a sync to the writer.
    pub(super) fn finish(&self, result: io::Result<Duration>) {
        self.state.lock().result = Some(result);
        self.changed.notify_all();
    }

    fn next_request(&self) -> Option<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        while state.request.is_none() && !state.closing {
            self.changed.wait(&mut state);
        }
        state.request.take()
    }
}
