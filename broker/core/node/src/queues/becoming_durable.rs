//! Follows the queues that become durable, until their messages survive a restart.
//!
//! In a cluster, such a queue moves to a durable group. On a standalone node it journals new
//! messages at once, and the maintenance thread copies its backlog and writes a checkpoint.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{GroupId, QueueId};
use leveret_host::Age;
use leveret_queue::{Seq, StoreError};
use leveret_topology::QueueInfo;
use parking_lot::Mutex;

use crate::Queues;
use crate::clients::pending_reply::{Answer, PendingReply};

/// How long a declare waits for its queue to become durable. A larger backlog follows later.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The slices of backlogs that one step copies. This bounds the bytes that wait for the journal.
const SLICES_MAX: usize = 128;

#[derive(Clone, Copy)]
struct Backlog {
    queue: QueueId,
    group: GroupId,
    /// The messages from this number on came to a durable queue.
    end: Seq,
}

/// The backlogs of local queues that no checkpoint has yet.
#[derive(Default)]
pub(super) struct Backlogs(Mutex<Vec<Backlog>>);

impl Queues {
    /// Notes that the machine of a local queue has become durable.
    pub(crate) fn add_backlog(&self, queue: &QueueInfo) {
        let group = self.group(queue.group);
        let end = group.and_then(|group| group.with_machine(|machine| machine.next_seq(queue.id)));
        self.backlogs.0.lock().extend(end.map(|end| Backlog {
            queue: queue.id,
            group: queue.group,
            end,
        }));
    }

    /// Whether a queue has been asked to become durable, and a restart could still lose messages.
    pub(crate) fn is_becoming_durable(&self, id: QueueId) -> bool {
        let has_backlog = self
            .backlogs
            .0
            .lock()
            .iter()
            .any(|backlog| backlog.queue == id);
        has_backlog || {
            let topology = self.base.topology();
            let queue = topology.queue_by_id(id);
            queue.is_some_and(|queue| topology.is_becoming_durable(queue))
        }
    }

    /// Answers `Ended` once a queue is durable with its messages, or after [`WAIT_TIMEOUT`].
    pub(crate) fn await_durable_for(self: &Arc<Self>, id: QueueId, reply: &Arc<PendingReply>) {
        let queues = Arc::clone(self);
        let reply = Arc::clone(reply);
        let begun = leveret_host::now();
        leveret_host::spawn(async move {
            while queues.is_becoming_durable(id) && begun.age() < WAIT_TIMEOUT {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if queues.is_becoming_durable(id) {
                let topology = queues.base.topology();
                let queue = topology.queue_by_id(id);
                tracing::warn!(
                    queue = queue.map(|queue| queue.resource().to_string()),
                    "a queue is not durable yet, although its declare has succeeded. Stop no node \
                     until it is, because a restart could lose its messages"
                );
            }
            reply.answer(Answer::Ended);
        });
    }

    /// Copies up to [`SLICES_MAX`] slices of the backlogs, and waits for the journal. Returns the
    /// queues that now need only a checkpoint, and whether another step has more to copy.
    pub(crate) fn journal_backlogs(&self) -> (Vec<QueueId>, bool) {
        let backlogs = self.backlogs.0.lock().clone();
        let mut copied = Vec::new();
        let mut slices = 0;
        // The latest come first, so that a long backlog holds up no later declare.
        for backlog in backlogs.iter().rev() {
            while slices < SLICES_MAX {
                match self.journal_slice(backlog) {
                    Ok(true) => slices += 1,
                    Ok(false) => {
                        copied.push(backlog.queue);
                        break;
                    }
                    Err(StoreError(error)) => {
                        tracing::debug!(%error, "a backlog was not copied to the journal");
                        break;
                    }
                }
            }
        }
        let journal = self.base.store.journal();
        let is_synced = slices == 0 || journal.wait_durable(journal.end()).is_ok();
        (copied, is_synced && slices == SLICES_MAX)
    }

    fn journal_slice(&self, backlog: &Backlog) -> Result<bool, StoreError> {
        let Some(group) = self.group(backlog.group) else {
            return Ok(false);
        };
        let has_alarm = self.base.alarms().disk();
        let (copied, follow_up) = group.journal_slice(backlog.queue, backlog.end, has_alarm);
        self.run_follow_up(follow_up, self.base.now_ms());
        copied
    }

    /// Forgets the backlogs that a checkpoint has.
    pub(crate) fn remove_backlogs(&self, queues: &[QueueId]) {
        let mut backlogs = self.backlogs.0.lock();
        backlogs.retain(|backlog| !queues.contains(&backlog.queue));
    }
}
