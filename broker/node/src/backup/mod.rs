//! The node's part in backup and restore: capturing all queues, and filling held queues.
//!
//! The crate `leveret-backup` has the file format and the commands. All functions here block, so
//! runtime threads must not call them.

mod capture;
mod fill;
mod replicas;

use std::time::Duration;

pub use capture::Capture;
pub use fill::{check_not_held, is_held};
pub use replicas::ReplicaCapture;

/// Timeout for the cluster to commit a batch.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `is_done` until it returns `true` or [`COMMIT_TIMEOUT`] has passed.
fn await_cluster(mut is_done: impl FnMut() -> bool) -> Result<(), String> {
    let deadline = leveret_host::now() + COMMIT_TIMEOUT;
    while !is_done() {
        if leveret_host::now() >= deadline {
            return Err(format!(
                "this node could not reach a majority of the cluster for {} s",
                COMMIT_TIMEOUT.as_secs()
            ));
        }
        leveret_host::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
