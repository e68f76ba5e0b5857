//! Samples what the threads of this process are doing.
//!
//! Every thread counts, because the workers may be waiting for a lock that another thread holds.

use std::{fs, io};

use super::THREAD_NAME;

/// The activity of a thread. That of the process is the greatest among its threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    /// The thread waits for a lock or an event, or is stopped.
    Sleeping,
    /// The thread runs, or waits for a processor.
    Running,
    /// The thread is in a file operation or a page fault.
    WaitingForDisk,
}

impl Activity {
    /// The activity of this process, without the watchdog's own threads.
    pub(super) fn sample() -> Activity {
        // Some file systems, such as those on FUSE, wait in the state of a sleeping thread.
        if leveret_storage::internal::has_calls_in_flight() {
            return Activity::WaitingForDisk;
        }
        // An overloaded process may have no descriptor left with which to read `/proc`.
        Activity::of_threads().unwrap_or(Activity::Running)
    }

    fn of_threads() -> io::Result<Activity> {
        let mut activity = Activity::Sleeping;
        for thread in fs::read_dir("/proc/self/task")? {
            let stat = fs::read_to_string(thread?.path().join("stat"))?;
            activity = activity.max(Activity::parse(&stat).ok_or(io::ErrorKind::InvalidData)?);
        }
        Ok(activity)
    }

    /// Parses `ID (NAME) STATE ...`, as proc_pid_stat(5) describes it.
    fn parse(stat: &str) -> Option<Activity> {
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
        Some(match fields.chars().next()? {
            _ if name == THREAD_NAME => Activity::Sleeping,
            'R' => Activity::Running,
            'D' => Activity::WaitingForDisk,
            _ => Activity::Sleeping,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Activity::{self, *};

    #[test]
    fn thread_states_are_parsed() {
        for (stat, activity) in [
            ("7 (leveret) R 1 7", Some(Running)),
            ("7 (a) R (b) D 1 7", Some(WaitingForDisk)),
            ("7 (leveret) t 1 7", Some(Sleeping)),
            ("7 (watchdog) R 1 7", Some(Sleeping)),
            ("7 (leveret) ", None),
        ] {
            assert_eq!(Activity::parse(stat), activity, "{stat}");
        }
    }
}
