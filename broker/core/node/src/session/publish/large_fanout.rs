//! Submits a large message to its queue groups in steps.
//!
//! Each group gets its own copy of a message. All copies at once would exceed the node's limit on
//! bytes in flight many times, and every other publisher would wait behind them. The connection
//! therefore takes no input while it submits a few copies, waits for their commit, and goes on.
//! The batch stays open meanwhile, so the confirm covers all copies. Any other flush of the batch,
//! as at a disconnect, submits the remaining copies at once.

use std::sync::Arc;

use leveret_bytes::GroupId;
use leveret_host::blocking::run_blocking;
use leveret_queue::{EntryBuilder, Message, NewMessage};
use leveret_topology::QueueInfo;

use super::ENTRY_BYTES_MAX;
use super::owned_body::OwnedBody;
use crate::session::ClientSession;
use crate::{DuplicateChecks, groups_of};

/// The body bytes that one step submits. A larger body is a step by itself.
const STEP_BYTES_MAX: usize = 4 << 20;

/// A message that has not been submitted to all of its groups.
#[derive(Debug)]
pub(in crate::session) struct LargeFanout {
    message: Message,
    queues: Vec<Arc<QueueInfo>>,
    checks: Option<Arc<DuplicateChecks>>,
    /// The groups that lack the message.
    groups: Vec<GroupId>,
    mark: Option<(u16, u64)>,
}

impl ClientSession {
    /// Like [`ClientSession::enqueue`], but a large message for several groups is left to
    /// [`ClientSession::continue_fanout`].
    #[inline(always)]
    pub(crate) fn enqueue_or_defer(
        &mut self,
        queues: &[Arc<QueueInfo>],
        checks: Option<Arc<DuplicateChecks>>,
        message: &NewMessage<'_>,
        mark: Option<(u16, u64)>,
    ) {
        if queues.len() > 1
            && let Some(mut fanout) = LargeFanout::new(queues, message, mark)
        {
            fanout.checks = checks;
            self.finish_fanout();
            self.publisher.large_fanout = Some(fanout);
        } else if let (OwnedBody::Offered, [queue], None) =
            (self.publisher.owned_body, queues, &checks)
        {
            self.enqueue_without_body(queue, message, mark);
        } else {
            self.enqueue_checked(queues, checks.as_deref(), message, mark);
        }
    }

    /// Submits the next step of a large message if the previous one has committed. Returns whether
    /// that was the last step.
    pub(super) fn continue_fanout(&mut self) -> bool {
        if !self.publisher.has_committed() {
            return false;
        }
        self.submit_copies(STEP_BYTES_MAX);
        if self.publisher.large_fanout.is_some() {
            self.publisher.wake_at_commit();
        }
        self.publisher.large_fanout.is_none()
    }

    /// Submits all remaining copies.
    #[inline]
    pub(super) fn finish_fanout(&mut self) {
        if self.publisher.large_fanout.is_some() {
            self.submit_copies(usize::MAX);
        }
    }

    /// Submits copies of up to `bytes_max` in all, and at least one.
    fn submit_copies(&mut self, bytes_max: usize) {
        let Some(mut fanout) = self.publisher.large_fanout.take() else {
            return;
        };
        let bytes = fanout.message.body_len() as usize;
        let count = (bytes_max / bytes.max(1)).max(1);
        for group in fanout.groups.drain(..count.min(fanout.groups.len())) {
            let owned = fanout.queues.extract_if(.., |queue| queue.group == group);
            let owned: Vec<_> = owned.collect();
            run_blocking(bytes, || {
                fanout.message.with_new(|message| {
                    let checks = fanout.checks.as_deref();
                    self.enqueue_part(&owned, checks, message, fanout.mark);
                });
                self.submit_full_entry(group);
            });
        }
        self.publisher.large_fanout = (!fanout.groups.is_empty()).then_some(fanout);
    }
}

impl LargeFanout {
    /// Returns `None` if the message needs only one step.
    fn new(
        queues: &[Arc<QueueInfo>],
        message: &NewMessage<'_>,
        mark: Option<(u16, u64)>,
    ) -> Option<Box<LargeFanout>> {
        let bytes: usize = message.body.iter().map(|part| part.len()).sum();
        if bytes < ENTRY_BYTES_MAX {
            return None;
        }
        let groups = groups_of(queues);
        if groups.len() < 2 || groups.len() * bytes <= STEP_BYTES_MAX {
            return None;
        }
        Some(Box::new(LargeFanout {
            message: EntryBuilder::single(message)?,
            queues: queues.to_vec(),
            checks: None,
            groups,
            mark,
        }))
    }
}
