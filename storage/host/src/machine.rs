//! The machine's name, boot id, cores and memory.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::os;

/// The properties of a simulated machine.
#[derive(Clone, Debug)]
pub struct HostProperties {
    /// See [`host_name`].
    pub host_name: String,
    /// See [`boot_id`].
    pub boot_id: Vec<u8>,
    /// See [`uptime`].
    pub uptime: Duration,
    /// See [`cores`].
    pub cores: usize,
    /// See [`machine_memory_bytes`].
    pub memory_bytes: u64,
    /// The memory that the process uses now.
    pub used_memory_bytes: u64,
}

fn simulated() -> Option<HostProperties> {
    crate::current().map(|host| host.machine())
}

/// The full host name.
pub fn host_name() -> String {
    let real = || os::host_name().unwrap_or_else(|| "localhost".to_owned());
    simulated().map_or_else(real, |machine| machine.host_name)
}

/// The kernel's boot id, which changes with every reboot. Empty if the system provides none.
pub fn boot_id() -> Vec<u8> {
    let real = || os::boot_id().unwrap_or_default().into();
    simulated().map_or_else(real, |machine| machine.boot_id)
}

/// The monotonic time since the machine booted, which all of its processes share.
pub fn uptime() -> Duration {
    let real = || Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default();
    simulated().map_or_else(real, |machine| machine.uptime)
}

/// The number of cores that this process may use, at least one.
pub fn cores() -> usize {
    let real = || std::thread::available_parallelism().map_or(1, |n| n.get());
    simulated().map_or_else(real, |machine| machine.cores)
}

/// The memory use of this process. A value that the system does not report is 0.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessMemory {
    /// Resident memory that no file backs, which the kernel cannot reclaim.
    pub anonymous_bytes: u64,
    /// All resident memory, including mapped files.
    pub resident_bytes: u64,
}

/// Reads the current memory use of this process.
pub fn process_memory() -> ProcessMemory {
    if let Some(bytes) = simulated().map(|machine| machine.used_memory_bytes) {
        return ProcessMemory {
            anonymous_bytes: bytes,
            resident_bytes: bytes,
        };
    }
    os::process_memory()
}

/// The resident memory that no file backs.
pub fn anonymous_bytes() -> u64 {
    process_memory().anonymous_bytes
}

/// The host's memory, or the lowest cgroup limit on this process if that is less.
pub fn machine_memory_bytes() -> u64 {
    simulated().map_or_else(os::memory_bytes, |machine| machine.memory_bytes)
}
