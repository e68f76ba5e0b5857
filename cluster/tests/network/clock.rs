//! A clock that advances only while the nodes get to run, so that no lease expires on a busy host.

use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_blocking, yield_now};

const STEP: Duration = Duration::from_millis(5);

pub struct Clock {
    stepping: JoinHandle<()>,
    _paused: Sender<()>,
}

async fn step() {
    // The sleep shows that other threads, such as the journals' writers, run too.
    while spawn_blocking(|| std::thread::sleep(STEP)).await.is_ok() {
        tokio::time::advance(STEP).await;
        for _ in 0..10 {
            yield_now().await;
        }
    }
}

impl Clock {
    /// Takes over the clock of a runtime with one thread.
    pub fn start() -> Clock {
        // The first tick must not be later than the paused time.
        leveret_cluster::ticks::first_tick();
        tokio::time::pause();
        // A running blocking task keeps the paused clock from jumping.
        let (_paused, ended) = channel();
        spawn_blocking(move || ended.recv());
        Clock {
            stepping: tokio::spawn(step()),
            _paused,
        }
    }

    /// Leaves it to the test to advance the time.
    pub fn hold(&self) {
        self.stepping.abort();
    }

    pub fn resume(&mut self) {
        self.stepping = tokio::spawn(step());
    }
}
