//! What grows with the size of the host, and what must not.

use leveret_cluster::GroupId;
use leveret_config::internal::Configuration;

/// The number of workers: as configured, or half of the cores and at least one.
///
/// Connections on the same thread wake each other without a system call. On two cores, one worker
/// moves more messages than two for a third of the CPU time, and leaves a core to the journal
/// writer.
pub fn worker_threads(config: &Configuration) -> usize {
    let half = || leveret_host::machine::cores() / 2;
    config.node.worker_threads.unwrap_or_else(half).max(1)
}

/// The number of local groups that get new queues. A fanout is stored once for each group, so the
/// host has no say in it.
pub(crate) fn local_groups(config: &Configuration) -> GroupId {
    const DEFAULT: GroupId = 4;
    match config.explicit.queue_groups {
        true => DEFAULT.max(config.cluster.queue_groups.into()),
        false => DEFAULT,
    }
}

/// Whether workers compute the journal's checksums. With few workers, they are the bottleneck and
/// the journal's thread is not.
pub(crate) fn workers_compute_checksums(config: &Configuration) -> bool {
    worker_threads(config) >= 4
}
