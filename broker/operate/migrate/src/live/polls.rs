//! Schedules `basic.get` for auto-delete queues. A consumer of the bridge would delete such a queue,
//! with its messages, whenever it lost its connection. A get does not count as a consumer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// The interval between polls of an empty queue doubles from the first value to the second.
const INTERVAL: [Duration; 2] = [Duration::from_millis(4), Duration::from_millis(250)];
/// The unanswered gets from which each further queue of a sweep gets only one.
const BATCH_MAX: usize = 1000;

#[derive(Default)]
struct Queue {
    /// `None` means at once.
    due: Option<Instant>,
    interval: Duration,
    /// The messages that its last sweep found.
    found: usize,
}

#[derive(Default)]
pub struct Polls {
    queues: BTreeMap<String, Queue>,
    /// The queue of each unanswered get. Replies come in order.
    asked: VecDeque<String>,
    due: Option<Instant>,
}

impl Polls {
    /// The time of the next sweep. A sweep starts only when the previous one is answered.
    pub fn due(&self) -> Option<Instant> {
        self.due.filter(|_| self.asked.is_empty())
    }

    /// The queue of the oldest unanswered get.
    pub fn awaited(&self) -> Option<&String> {
        self.asked.front()
    }

    /// Returns a queue for each get to send now. `credit` bounds the gets of a queue.
    pub fn sweep(
        &mut self,
        wanted: &BTreeSet<String>,
        credit: impl Fn(&str) -> usize,
    ) -> Vec<String> {
        if !self.asked.is_empty() {
            return Vec::new();
        }
        let now = Instant::now();
        self.queues.retain(|name, _| wanted.contains(name));
        for name in wanted {
            let queue = self.queues.entry(name.clone()).or_default();
            if queue.due <= Some(now) {
                let room = BATCH_MAX.saturating_sub(self.asked.len()).max(1);
                let gets = (2 * queue.found + 1).min(credit(name)).min(room);
                self.asked.extend(std::iter::repeat_n(name, gets).cloned());
                queue.interval = (queue.interval * 2).clamp(INTERVAL[0], INTERVAL[1]);
                (queue.due, queue.found) = (Some(now + queue.interval), 0);
            }
        }
        let first = self.queues.values().filter_map(|it| it.due).min();
        self.due = first.map(|due| due.max(now + INTERVAL[0]));
        self.asked.clone().into()
    }

    /// Records the reply to the oldest get, and returns its queue.
    pub fn answered(&mut self, has_message: bool) -> String {
        let name = self.asked.pop_front().unwrap_or_default();
        if has_message && let Some(queue) = self.queues.get_mut(&name) {
            *queue = Queue {
                found: queue.found + 1,
                ..Queue::default()
            };
            self.due = Some(Instant::now());
        }
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweeps_of_a_backlog_grow_up_to_the_credit() {
        let (mut polls, wanted) = (Polls::default(), BTreeSet::from(["q".to_owned()]));
        for gets in [1, 3, 7, 10, 10] {
            assert_eq!(polls.sweep(&wanted, |_| 10).len(), gets);
            for _ in 0..gets {
                assert!(polls.due().is_none() && polls.sweep(&wanted, |_| 10).is_empty());
                assert_eq!(polls.answered(true), "q");
            }
        }
        assert!(polls.sweep(&BTreeSet::new(), |_| 10).is_empty());
        assert_eq!(polls.due(), None);
    }
}
