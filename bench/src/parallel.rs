//! Threads for the scenarios whose clients block.

use crate::error::{Error, Result};

/// Runs `work` for each item, on a thread of its own.
pub fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    let (work, panicked) = (&work, |_| Error::Failed("a thread panicked".into()));
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(
            items
                .into_iter()
                .map(|item| scope.spawn(move || work(item))),
        );
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(panicked)?)
            .collect()
    })
}
