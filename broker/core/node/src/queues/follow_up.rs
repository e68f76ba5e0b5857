//! Work that a local group leaves for after its lock is released, because it locks other groups or
//! the metadata: waking consumers, dead-lettering and deleting unused queues.

use leveret_bytes::QueueId;
use leveret_queue::{DeadLetter, Waiter};

use super::local::dead_letters::DEAD_LETTERS;
use crate::Queues;

/// Follow-up work that must run after the group's lock is released.
#[derive(Debug, Default)]
pub struct FollowUp {
    /// Messages to route to dead-letter exchanges. A node's own groups keep theirs in order, and
    /// add an item to `wakes` instead.
    pub dead: Vec<DeadLetter>,
    /// Queues to delete if they are still unused.
    pub unused: Vec<QueueId>,
    /// Consumers to resume.
    pub wakes: Vec<Waiter>,
    /// The group's next timer moved earlier.
    pub timer: bool,
}

impl FollowUp {
    /// Whether there is no follow-up work.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.dead.is_empty() && self.unused.is_empty() && self.wakes.is_empty() && !self.timer
    }

    /// Adds the follow-up work of another call.
    pub(crate) fn merge(&mut self, other: FollowUp) {
        self.dead.extend(other.dead);
        self.unused.extend(other.unused);
        self.wakes.extend(other.wakes);
        self.timer |= other.timer;
    }
}

impl Queues {
    /// Runs the follow-up work that a group returned, and any further work that it causes.
    #[inline]
    pub fn run_follow_up(&self, follow_up: FollowUp, now_ms: u64) {
        if !follow_up.is_empty() {
            self.run_follow_up_slow(follow_up, now_ms);
        }
    }

    fn run_follow_up_slow(&self, mut follow_up: FollowUp, now_ms: u64) {
        // Consumers that wake each other cannot loop forever: each wakeup moves a message.
        while !follow_up.is_empty() {
            if std::mem::take(&mut follow_up.timer) {
                self.base.timer.notify_one();
            }
            let mut more = FollowUp::default();
            for waiter in std::mem::take(&mut follow_up.wakes) {
                if let Some(group) = self.group(waiter.group) {
                    match waiter.queue {
                        DEAD_LETTERS => group.route_dead_letters(|dead| {
                            // The letter may come from a thread that read the clock later.
                            more.merge(self.dead_letters.dead_letter(
                                self,
                                dead,
                                now_ms.max(self.base.now_ms()),
                            ));
                        }),
                        _ => more.merge(group.resume(waiter, now_ms)),
                    }
                }
            }
            for dead in std::mem::take(&mut follow_up.dead) {
                more.merge(self.dead_letters.dead_letter(self, dead, now_ms));
            }
            for queue in std::mem::take(&mut follow_up.unused) {
                if let Some(unused) = self.unused.upgrade() {
                    unused.delete_unused(queue);
                }
            }
            follow_up = more;
        }
    }
}
