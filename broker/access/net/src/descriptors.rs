//! Reserves file descriptors. Without one, a node cannot write a checkpoint or create a segment,
//! and stops.

use std::os::fd::{AsFd, AsRawFd};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors reserved for the store and peers, but at most a quarter of the limit.
const KEPT: u64 = 512;
/// Reserved descriptors that each listener may use, so that AMQP clients cannot lock out operators
/// and health checks.
pub(crate) const SHARE: u64 = 16;
/// The open-file limit that every version of macOS accepts.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Raises the open-file limit to its maximum.
pub(crate) fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        // macOS reports no maximum, but refuses an unlimited value.
        current: limit.maximum.or(limit.current.max(Some(MACOS_OPEN_MAX))),
        maximum: limit.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "the limit of open files stays as it is");
    }
}

/// The first reserved descriptor number. It follows a change of the limit with `prlimit`.
pub fn for_connections() -> u64 {
    most(getrlimit(Resource::Nofile).current)
}

/// Like [`for_connections`], for a node that starts with this process's limits and raises them.
pub fn connections_at_hard_limit() -> u64 {
    most(getrlimit(Resource::Nofile).maximum)
}

/// The descriptor that the next socket would get; `None` if the process can open none.
pub(crate) fn next() -> Option<u64> {
    if leveret_host::is_simulated() {
        return Some(0);
    }
    let copy = std::io::stderr().as_fd().try_clone_to_owned().ok()?;
    u64::try_from(copy.as_raw_fd()).ok()
}

fn most(descriptors: Option<u64>) -> u64 {
    descriptors.map_or(u64::MAX, |all| all - KEPT.min(all / 4))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_some() {
        let of = [Some(1024), Some(300_000), None].map(most);
        assert_eq!(of, [768, 299_488, u64::MAX]);
    }
}
