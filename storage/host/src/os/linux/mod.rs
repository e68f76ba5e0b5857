//! The calls of Linux, and its `/proc`.

mod memory;

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use socket2::Socket;

use super::{Activity, ThreadSample};
pub(crate) use memory::{memory_bytes, process_memory};

fn kernel_value(name: &str) -> Option<String> {
    let text = fs::read_to_string(Path::new("/proc/sys/kernel").join(name)).ok()?;
    Some(text.trim().to_owned()).filter(|value| !value.is_empty())
}

pub(crate) fn host_name() -> Option<String> {
    kernel_value("hostname")
}

pub(crate) fn boot_id() -> Option<String> {
    kernel_value("random/boot_id")
}

/// The number of descriptors that this process has open.
pub fn open_descriptors() -> Option<u64> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64)
}

/// The cgroups of this process, in the format of cgroups(7).
pub fn control_groups() -> Option<String> {
    fs::read_to_string("/proc/self/cgroup").ok()
}

/// The user in whose login a process runs. `sudo` and `su` do not change it.
pub fn login_uid(pid: i32) -> Option<u32> {
    let text = fs::read_to_string(format!("/proc/{pid}/loginuid")).ok()?;
    text.trim().parse().ok().filter(|uid| *uid != u32::MAX)
}

/// A path that starts this build again, even if an upgrade has replaced its file.
pub fn running_program() -> io::Result<PathBuf> {
    let program = std::env::current_exe()?;
    Ok(if program.exists() {
        program
    } else {
        "/proc/self/exe".into()
    })
}

/// Samples the threads of this process. A thread that exits meanwhile gives an error.
pub fn threads() -> io::Result<Vec<io::Result<ThreadSample>>> {
    let sample = |thread: io::Result<fs::DirEntry>| {
        let stat = fs::read_to_string(thread?.path().join("stat"))?;
        Ok(parse_thread(&stat).ok_or(io::ErrorKind::InvalidData)?)
    };
    Ok(fs::read_dir("/proc/self/task")?.map(sample).collect())
}

/// Parses `ID (NAME) STATE ...`, as proc_pid_stat(5) describes it.
fn parse_thread(stat: &str) -> Option<ThreadSample> {
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
    let activity = match fields.chars().next()? {
        'R' => Activity::Running,
        'D' => Activity::WaitingForDisk,
        _ => Activity::Sleeping,
    };
    let name = name.to_owned();
    Some(ThreadSample { name, activity })
}

/// A path to `dir` that is short enough for a socket address. It is valid while the file is open.
pub fn short_path_of(dir: &Path) -> io::Result<(PathBuf, Option<File>)> {
    let dir = File::open(dir)?;
    Ok((
        format!("/proc/self/fd/{}", dir.as_raw_fd()).into(),
        Some(dir),
    ))
}

/// The address of a socket that has no file.
pub fn abstract_socket_address(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

/// Makes the connection fail once sent bytes stay unacknowledged for `timeout`.
pub fn set_user_timeout(socket: &Socket, timeout: Option<Duration>) -> io::Result<()> {
    socket.set_tcp_user_timeout(timeout)
}

/// Sends the acknowledgement that TCP would otherwise delay.
pub fn acknowledge_now(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_quickack(true)
}

/// Limits the bytes that the kernel takes before it can send them.
pub fn limit_unsent_bytes(socket: &Socket, bytes: u32) -> io::Result<()> {
    socket.set_tcp_notsent_lowat(bytes)
}

/// Makes the calling thread, and the threads that it starts, act as another user for good.
///
/// # Errors
/// The thread does not run as root.
pub fn become_user(uid: u32, gid: u32, groups: &[u32]) -> io::Result<()> {
    use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_groups, set_thread_uid};
    set_thread_groups(&Vec::from_iter(groups.iter().copied().map(Gid::from_raw)))?;
    set_thread_gid(Gid::from_raw(gid))?;
    Ok(set_thread_uid(Uid::from_raw(uid))?)
}

#[cfg(test)]
mod tests {
    use super::Activity::*;
    use super::parse_thread;

    #[test]
    fn thread_states_are_parsed() {
        for (stat, name, activity) in [
            ("7 (leveret) R 1 7", "leveret", Running),
            ("7 (a) R (b) D 1 7", "a) R (b", WaitingForDisk),
            ("7 (leveret) t 1 7", "leveret", Sleeping),
        ] {
            let thread = parse_thread(stat).unwrap();
            assert_eq!((&*thread.name, thread.activity), (name, activity));
        }
        assert_eq!(parse_thread("7 (leveret) "), None);
    }
}
