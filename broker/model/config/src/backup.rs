//! The settings of scheduled backups, and of a cluster that is rebuilt from one.

use std::path::PathBuf;

use crate::macros::settings;

settings! {
    /// Backup and restore.
    #[derive(Eq)]
    struct BackupConfig {
        /// Milliseconds from one scheduled backup to the next. 0 turns them off.
        pub interval_ms: u64,
        /// The number of scheduled backups that the node keeps.
        pub keep: u64 = 3,
        /// Their folder. A relative path starts at the data directory.
        pub dir: PathBuf = "backups".into(),
        /// A new node or cluster serves no client until a restore has ended.
        pub awaits_restore: bool,
    }
}
