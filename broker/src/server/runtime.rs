//! The runtime that has a node's worker threads.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

use std::sync::Arc;
use std::time::Duration;

use leveret_config::Config;
use leveret_host::{Pacing, Workers};
use leveret_net::worker;
use tokio::runtime::{Builder, Handle, Runtime};

/// Tasks polled between checks of tokio's global queue, which takes the overflow of a worker's
/// local queue. With the default, overflowed tasks wait for the local queue to empty, which never
/// happens with thousands of busy connections. With 1 every task is polled in each round.
const GLOBAL_QUEUE_INTERVAL: u32 = 1;

pub(super) struct WorkerRuntime {
    // Declared first, because a runtime that is dropped waits for its suspended workers.
    pacing: Pacing,
    runtime: Runtime,
}

impl WorkerRuntime {
    pub(super) fn start(config: &Config) -> std::io::Result<WorkerRuntime> {
        let count = leveret_node::worker_threads(config);
        let workers = Workers::new(count, leveret_node::release_thread_pages);
        let [started, parked, unparked] = [(); 3].map(|()| Arc::clone(&workers));
        let busy_polls = config.node.busy_polls;
        let runtime = Builder::new_multi_thread()
            .worker_threads(count)
            .global_queue_interval(GLOBAL_QUEUE_INTERVAL)
            .thread_name("leveret")
            .on_thread_start(move || started.on_thread_start())
            .on_thread_park(move || {
                leveret_node::release_thread_pages();
                worker::on_park(busy_polls);
                let polled = busy_polls.then(leveret_net::worker::take_polled);
                parked.on_park(polled.unwrap_or_default());
            })
            .on_thread_unpark(move || unparked.on_unpark())
            .enable_all()
            .build()?;
        if busy_polls {
            runtime.spawn(worker::busy_poll());
        }
        if config.node.measures_serial_parts {
            leveret_host::measure_serial_parts();
        }
        let pacing = workers.pace(runtime.handle(), config.node.active_workers_min)?;
        Ok(WorkerRuntime { pacing, runtime })
    }

    pub(super) fn handle(&self) -> &Handle {
        self.runtime.handle()
    }

    /// Ends all tasks, and waits at most `timeout` for those that block.
    pub(super) fn shut_down(self, timeout: Duration) {
        drop(self.pacing);
        self.runtime.shutdown_timeout(timeout);
    }
}
