//! One direction of a bridge. One forwarder consumes queues. Another polls the auto-delete queues,
//! on connections of its own, because a poll of a deleted queue closes the channel.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::broker::Broker;
use super::forwarder::{Forwarder, Phase, Shared};
use super::polls::Polls;
use super::report::Report;

/// Timeout for the last confirms when the link stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The queues whose messages a link forwards.
#[derive(Default)]
pub struct Forwarded {
    pub consumed: BTreeSet<String>,
    pub polled: BTreeSet<String>,
}

pub struct Link {
    consuming: Rc<Shared>,
    polling: Rc<Shared>,
    tasks: [JoinHandle<()>; 2],
}

impl Link {
    pub fn start(vhost: &str, from: &Rc<Broker>, to: &Rc<Broker>, report: &Rc<Report>) -> Link {
        let (consuming, polling) = (Rc::default(), Rc::default());
        let tasks =
            [(&consuming, None), (&polling, Some(Polls::default()))].map(|(shared, polls)| {
                tokio::task::spawn_local(
                    Forwarder::new(vhost, [from, to], report, shared, polls).run(),
                )
            });
        Link {
            consuming,
            polling,
            tasks,
        }
    }

    pub fn forward(&self, queues: Forwarded) {
        for (shared, queues) in [
            (&self.consuming, queues.consumed),
            (&self.polling, queues.polled),
        ] {
            shared.wanted.replace(queues);
            shared.changed.notify_one();
        }
    }

    /// The number of the link's consumers on a queue; `None` while it changes.
    pub fn consumers(&self, queue: &str) -> Option<u32> {
        match self.consuming.consumers.borrow().get(queue) {
            Some((_, phase)) => (*phase == Phase::Active).then_some(1),
            None => Some(0),
        }
    }

    /// An upper bound on the link's unacked messages of a queue; `None` if it cannot tell.
    pub fn in_flight(&self, queue: &str) -> Option<u64> {
        let held = |shared: &Shared| {
            let held = shared.held.borrow().get(queue.as_bytes()).copied();
            (!shared.is_stalled.get()).then_some(held.unwrap_or(0) as u64)
        };
        let sum = held(&self.consuming)? + held(&self.polling)?;
        self.is_connected().then_some(sum)
    }

    pub fn is_connected(&self) -> bool {
        self.consuming.is_connected.get()
            && (self.polling.is_connected.get() || self.polling.wanted.borrow().is_empty())
    }

    pub fn moved(&self) -> u64 {
        self.consuming.moved.get() + self.polling.moved.get()
    }

    /// Takes no more messages, and waits for those in flight.
    pub async fn stop(&mut self) {
        if self.consuming.stops.replace(true) {
            return;
        }
        self.polling.stops.set(true);
        self.forward(Forwarded::default());
        let deadline = Instant::now() + STOP_TIMEOUT;
        for task in &mut self.tasks {
            // After the timeout, the broker requeues the unacked messages.
            let _ = timeout_at(deadline, &mut *task).await;
            task.abort();
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}
