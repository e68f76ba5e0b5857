//! The calls that differ between operating systems, apart from those on data files.
//!
//! `linux` and `portable` have the same functions. Other systems use `portable`, and the feature
//! of that name selects it on Linux, so that it can be tested there. A simulated host replaces none
//! of these functions.

#[cfg_attr(
    all(target_os = "linux", not(feature = "portable")),
    path = "linux/mod.rs"
)]
#[cfg_attr(
    any(not(target_os = "linux"), feature = "portable"),
    path = "portable.rs"
)]
mod system;

use rustix::io::Errno;
use rustix::process::{Pid, Resource, geteuid, getrlimit, test_kill_process};

pub use system::{
    abstract_socket_address, acknowledge_now, become_user, control_groups, limit_unsent_bytes,
    login_uid, open_descriptors, running_program, set_user_timeout, short_path_of, threads,
};
pub(crate) use system::{boot_id, host_name, memory_bytes, process_memory};

/// The memory of a machine that does not report it.
const ASSUMED_MEMORY_BYTES: u64 = 4 << 30;

/// What a thread is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    /// The thread waits for a lock or an event, or is stopped.
    Sleeping,
    /// The thread runs, or waits for a processor.
    Running,
    /// The thread is in a file operation or a page fault.
    WaitingForDisk,
}

/// A thread of this process.
#[derive(Debug, PartialEq, Eq)]
pub struct ThreadSample {
    /// The name, which the system may have shortened.
    pub name: String,
    /// What the thread was doing.
    pub activity: Activity,
}

/// Whether this process runs as root.
pub fn is_root() -> bool {
    geteuid().is_root()
}

/// Whether a process of any user has this id.
pub fn process_exists(pid: u32) -> bool {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH))
}

/// The most descriptors that this process may have open, if there is a limit.
pub fn descriptor_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn machine_and_process_are_described() {
        assert!(host_name().is_some_and(|name| !name.is_empty()));
        assert!(boot_id().is_some());
        assert!((1..memory_bytes()).contains(&process_memory().anonymous_bytes));
        assert!(open_descriptors().is_some_and(|open| open >= 3));
    }

    #[test]
    fn only_the_id_of_a_process_exists() {
        let ids = [1, std::process::id(), 0, i32::MAX as u32, u32::MAX];
        assert_eq!(ids.map(process_exists), [true, true, false, false, false]);
    }

    #[test]
    fn socket_in_a_deep_directory_is_reached_by_a_short_path() {
        let top = tempfile::tempdir().unwrap();
        let deep = top.path().join("d".repeat(200));
        std::fs::create_dir(&deep).unwrap();
        let (short, _open) = short_path_of(&deep).unwrap();
        let _listener = UnixListener::bind(short.join("socket")).unwrap();
        assert!(deep.join("socket").exists());
        let (short, _open) = short_path_of(&deep).unwrap();
        UnixStream::connect(short.join("socket")).unwrap();
    }
}
