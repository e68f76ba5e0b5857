//! The forms that work on any Unix system. `docs/reference/platforms.md` lists what they lack.

use std::fs::{self, DirBuilder, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::Socket;
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

use super::{ASSUMED_MEMORY_BYTES, ThreadSample};
use crate::machine::ProcessMemory;

static SYSTEM: LazyLock<Mutex<System>> = LazyLock::new(|| Mutex::new(System::new()));

pub(crate) fn host_name() -> Option<String> {
    System::host_name().filter(|name| !name.is_empty())
}

/// The time of the boot. A step of the clock can change it, and a crash then counts as a power cut.
pub(crate) fn boot_id() -> Option<String> {
    let seconds = System::boot_time();
    (seconds > 0).then(|| seconds.to_string())
}

/// Mapped files cannot be told from other memory, so all resident memory counts.
pub(crate) fn process_memory() -> ProcessMemory {
    let pid = Pid::from_u32(std::process::id());
    let wanted = ProcessRefreshKind::nothing().without_tasks().with_memory();
    let mut system = SYSTEM.lock();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, wanted);
    let resident_bytes = system.process(pid).map_or(0, Process::memory);
    ProcessMemory {
        anonymous_bytes: resident_bytes,
        resident_bytes,
    }
}

pub(crate) fn memory_bytes() -> u64 {
    let mut system = SYSTEM.lock();
    system.refresh_memory();
    match system.total_memory() {
        0 => ASSUMED_MEMORY_BYTES,
        bytes => bytes,
    }
}

/// The number of descriptors that this process has open.
pub fn open_descriptors() -> Option<u64> {
    Some(fs::read_dir("/dev/fd").ok()?.count() as u64)
}

/// Only Linux has cgroups.
pub fn control_groups() -> Option<String> {
    None
}

/// Only Linux shows the login of another process.
pub fn login_uid(_pid: i32) -> Option<u32> {
    None
}

/// Fails, because only Linux changes the user of one thread.
pub fn become_user(_uid: u32, _gid: u32, _groups: &[u32]) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

/// The path from which this process was started.
pub fn running_program() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// Fails, because no portable call shows the states of threads.
pub fn threads() -> io::Result<Vec<io::Result<ThreadSample>>> {
    Err(ErrorKind::Unsupported.into())
}

/// A path to `dir` that is short enough for a socket address. It is a link in a private directory
/// under `/tmp`, because `TMPDIR` is itself long on macOS. All processes of a user share the link.
pub fn short_path_of(dir: &Path) -> io::Result<(PathBuf, Option<File>)> {
    let dir = dir.canonicalize()?;
    let uid = rustix::process::geteuid().as_raw();
    let links = PathBuf::from(format!("/tmp/leveret-sockets-{uid}"));
    unless_present(DirBuilder::new().mode(0o700).create(&links))?;
    let found = fs::symlink_metadata(&links)?;
    if !found.is_dir() || found.uid() != uid || found.mode() & 0o077 != 0 {
        return Err(io::Error::other(format!(
            "{} is not a private directory of this user. Remove it, or use a data directory with \
             a shorter path",
            links.display()
        )));
    }
    let mut hasher = DefaultHasher::new();
    dir.hash(&mut hasher);
    let link = links.join(format!("{:016x}", hasher.finish()));
    unless_present(symlink(&dir, &link))?;
    Ok((link, None))
}

fn unless_present(created: io::Result<()>) -> io::Result<()> {
    match created {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Fails, because only Linux has sockets without a file.
pub fn abstract_socket_address(_name: &[u8]) -> io::Result<SocketAddr> {
    Err(ErrorKind::Unsupported.into())
}

/// Leaves the system's own retransmission timeout in force.
pub fn set_user_timeout(_socket: &Socket, _timeout: Option<Duration>) -> io::Result<()> {
    Ok(())
}

/// Does nothing, because no portable option ends the delay of an acknowledgement.
pub fn acknowledge_now(_socket: &Socket) -> io::Result<()> {
    Ok(())
}

/// Fails, because no portable option limits only the unsent bytes.
pub fn limit_unsent_bytes(_socket: &Socket, _bytes: u32) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}
