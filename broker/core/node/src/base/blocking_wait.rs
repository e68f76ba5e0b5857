//! Blocks a thread until the cluster has answered.

use std::time::Duration;

/// Timeout for the cluster to commit a batch.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The cluster did not answer in time.
#[derive(Debug, thiserror::Error)]
#[error("this node could not reach a majority of the cluster for {} s", COMMIT_TIMEOUT.as_secs())]
pub struct NoMajority;

/// Polls `is_done` until it returns `true` or [`COMMIT_TIMEOUT`] has passed.
pub(crate) fn await_cluster(mut is_done: impl FnMut() -> bool) -> Result<(), NoMajority> {
    let deadline = leveret_host::now() + COMMIT_TIMEOUT;
    while !is_done() {
        if leveret_host::now() >= deadline {
            return Err(NoMajority);
        }
        leveret_host::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
