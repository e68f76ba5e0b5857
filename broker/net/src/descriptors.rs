//! Reserves file descriptors. Without one, a node cannot write a checkpoint or create a segment,
//! and stops.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors reserved for the store and peers, but at most a quarter of the limit.
const KEPT: u64 = 512;
/// Reserved descriptors that each listener may use, so that AMQP clients cannot lock out operators
/// and health checks.
pub(crate) const SHARE: u64 = 16;

/// Raises the open-file limit to its maximum, and returns the first reserved descriptor number.
pub(crate) fn for_connections() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "the limit of open files stays as it is");
    }
    most(getrlimit(Resource::Nofile).current)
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
