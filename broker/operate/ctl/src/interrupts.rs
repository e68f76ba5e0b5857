//! Lets a command clean up when it is interrupted.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::signal::unix::{SignalKind, signal};

use crate::protocol::{Failure, exit};

/// The exit code of a cancelled command, as shells report SIGINT.
pub(crate) const CANCELLED: u8 = 130;

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Makes the first SIGINT or SIGTERM only set [`is_interrupted`]. The second ends the process.
pub(crate) fn catch_interrupts() -> Result<(), Failure> {
    let watch = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()?;
        let context = runtime.enter();
        let (mut interrupts, mut ends) = (
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
        );
        drop(context);
        let mut next = move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupts.recv() => {}
                    _ = ends.recv() => {}
                }
            })
        };
        std::thread::Builder::new().spawn(move || {
            next();
            IS_INTERRUPTED.store(true, Ordering::Relaxed);
            next();
            std::process::exit(CANCELLED.into());
        })
    };
    watch()
        .map(drop)
        .map_err(|error| Failure::new(exit::SOFTWARE, format!("cannot handle signals: {error}")))
}

pub(crate) fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}
