//! What grows with the size of the host, and what must not.

use leveret_config::Config;

/// The most workers: as configured, or the cores less an eighth for the journal and the kernel.
///
/// Only as many are active as the load needs, so a high number costs a light load nothing. On two
/// cores, one worker moves more messages than two, and leaves a core to the journal writer.
pub fn worker_threads(config: &Config) -> usize {
    let default = || default_workers(leveret_host::machine::cores());
    config.node.worker_threads.unwrap_or_else(default).max(1)
}

fn default_workers(cores: usize) -> usize {
    (cores - (cores / 8).max(1)).clamp(1, 1024)
}

/// The workers that run tasks at present. Call this on a worker.
pub(crate) fn active_workers(config: &Config) -> usize {
    leveret_host::active_workers().unwrap_or_else(|| worker_threads(config))
}

/// The number of local groups that get new queues. A fanout is stored once for each group, so the
/// host has no say in it.
pub(crate) fn local_groups(config: &Config) -> u32 {
    const DEFAULT: u32 = 4;
    if config.explicit.queue_groups {
        DEFAULT.max(config.cluster.queue_groups.into())
    } else {
        DEFAULT
    }
}

/// Whether other threads relieve the journal's writer of checksums and long syncs. With few
/// workers, they are the bottleneck and the writer is not.
pub(crate) fn relieves_journal_writer(config: &Config) -> bool {
    worker_threads(config) >= 4
}

#[cfg(test)]
mod tests {
    #[test]
    fn default_workers_leave_an_eighth_of_the_cores() {
        let workers = [1, 2, 3, 4, 8, 16, 32, 64].map(super::default_workers);
        assert_eq!(workers, [1, 1, 2, 3, 7, 14, 28, 56]);
    }
}
