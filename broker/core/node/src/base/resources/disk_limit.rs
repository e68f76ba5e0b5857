//! The threshold of the disk alarm that a node's configuration asks for.

use leveret_config::{Config, Limit, ResourcesConfig};

/// The segments that stay free by default. The journal, the pager and a compaction each allocate
/// whole segments, and publishers continue until the next check of the disk.
const FREE_SEGMENTS: u64 = 8;
/// The default is at most this fraction of the disk, so that a small disk starts without an alarm.
const DISK_DIVISOR: u64 = 8;

/// The configured limit, or else one that suits the segments and a disk of `disk_bytes`.
pub(crate) fn initial(config: &Config, disk_bytes: Option<u64>) -> Limit {
    let limit = config.resources.disk_free_limit;
    // Tests set the field without a key.
    let is_given =
        config.explicit.disk_free_limit || limit != ResourcesConfig::default().disk_free_limit;
    match limit {
        Limit::Absolute(least) if !is_given => {
            let wanted = least.max(FREE_SEGMENTS * config.journal.segment_size_bytes);
            // Some file systems report a size of 0.
            let most = disk_bytes.map(|bytes| bytes / DISK_DIVISOR);
            Limit::Absolute(wanted.min(most.filter(|most| *most > 0).unwrap_or(least)))
        }
        _ => limit,
    }
}
