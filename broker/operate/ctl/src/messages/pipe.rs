//! Tells whether the program behind a pipe has read what was written to it.

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::fs::{FileType, fstat};
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;

/// Standard output, if it is a pipe.
pub(super) struct Pipe(Sender);

impl Pipe {
    pub fn of_stdout() -> io::Result<Option<Pipe>> {
        if FileType::from_raw_mode(fstat(io::stdout())?.st_mode) != FileType::Fifo {
            return Ok(None);
        }
        // The pipe stays blocking. The runtime only watches it for the exit of its reader.
        let fd = io::stdout().as_fd().try_clone_to_owned()?;
        Sender::from_owned_fd_unchecked(fd).map(|fd| Some(Pipe(fd)))
    }

    fn is_empty(&self) -> io::Result<bool> {
        Ok(rustix::io::ioctl_fionread(&self.0)? == 0)
    }

    /// Waits until the pipe is empty. Fails with `BrokenPipe` if its reader exits first.
    pub async fn drained(&self) -> io::Result<()> {
        // No event says that a pipe is empty, and the runtime's timer is too coarse for a fast reader.
        let started = Instant::now();
        while !self.is_empty()? {
            if started.elapsed() < Duration::from_millis(1) {
                std::thread::sleep(Duration::from_micros(10));
                continue;
            }
            let pause = (started.elapsed() / 4).min(Duration::from_millis(50));
            let is_closed = tokio::time::timeout(pause, self.0.ready(Interest::ERROR))
                .await
                .is_ok();
            if is_closed && !self.is_empty()? {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
        }
        Ok(())
    }
}
