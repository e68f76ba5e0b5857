//! Samples what the threads of this process are doing.
//!
//! Every thread counts, because the workers may be waiting for a lock that another thread holds.

use std::io;

pub(super) use leveret_host::Activity;

use super::THREAD_NAME;

/// The greatest activity among the threads of this process, without the watchdog's own.
pub(super) fn sample_activity() -> Activity {
    // Some file systems, such as those on FUSE, wait in the state of a sleeping thread.
    if leveret_storage::has_calls_in_flight() {
        return Activity::WaitingForDisk;
    }
    // An overloaded process may have no descriptor left with which to list its threads.
    of_threads().unwrap_or(Activity::Running)
}

fn of_threads() -> io::Result<Activity> {
    let mut activity = Activity::Sleeping;
    for thread in leveret_host::threads()? {
        let thread = thread?;
        if thread.name != THREAD_NAME {
            activity = activity.max(thread.activity);
        }
    }
    Ok(activity)
}
