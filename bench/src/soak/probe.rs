//! The control of a soak run: it measures how long the machine itself stalls, without a broker.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(20);

/// Sleeps and syncs a block in turn until `done` is set. `longest_us` gets the most by which a
/// turn exceeded the sleep.
pub(super) fn run(file: &File, longest_us: &AtomicU64, done: &AtomicBool) -> io::Result<()> {
    while !done.load(Relaxed) {
        let began = Instant::now();
        thread::sleep(PAUSE);
        file.write_all_at(&[0; 4096], 0)?;
        file.sync_data()?;
        let late = began.elapsed().saturating_sub(PAUSE);
        longest_us.fetch_max(late.as_micros() as u64, Relaxed);
    }
    Ok(())
}
