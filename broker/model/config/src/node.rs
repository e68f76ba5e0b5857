//! The settings of a node's process and of its journal.

use std::path::PathBuf;

use crate::Named;
use crate::macros::settings;

settings! {
    /// The names, the files and the threads of this node.
    #[derive(Eq)]
    struct NodeConfig {
        /// The node's name in the form `name@host`; `None` is `leveret@` and the host's name.
        pub name: Option<String>,
        /// The cluster's name; `None` is the node's name.
        pub cluster_name: Option<String>,
        /// The data directory.
        pub data_dir: PathBuf = "./leveret-data".into(),
        /// Threads that serve connections; `None` is one per core.
        pub worker_threads: Option<usize>,
        /// The PID file.
        pub pid_file: Option<PathBuf>,
        /// How long a shutdown waits for clients to acknowledge the close, in milliseconds.
        pub shutdown_timeout_ms: u64 = 5_000,
        /// The workers that stay active without a load.
        pub active_workers_min: usize = 1,
        /// A worker may busy-poll between closely spaced inputs.
        pub busy_polls: bool = true,
        /// The node measures the processor time of its locks and peer connections.
        pub measures_serial_parts: bool,
        /// How long the host's clock may take to be corrected after a reboot, in milliseconds.
        pub clock_settle_ms: u64 = 60_000,
        /// The labels of this node, which reports show.
        pub tags: Named<String>,
    }

    /// The journal.
    #[derive(Eq)]
    struct JournalConfig {
        /// Size of a segment in bytes.
        pub segment_size_bytes: u64 = 64 << 20,
        /// The longest delay of an fsync that no confirm waits for, in milliseconds.
        pub sync_interval_ms: u64 = 200,
        /// How often groups are checkpointed when they changed, in milliseconds.
        pub checkpoint_interval_ms: u64 = 30_000,
        /// The scrubber.
        pub scrub: ScrubSettings,
    }

    /// How often and how fast a node verifies its stored data.
    #[derive(Copy, Eq)]
    struct ScrubSettings {
        /// Milliseconds from the end of one scrub to the start of the next. 0 turns periodic scrubs
        /// off.
        pub interval_ms: u64 = 24 * 60 * 60 * 1000,
        /// The limit on the bytes that a scrub reads per second.
        pub bytes_per_second: u64 = 32 << 20,
    }
}
