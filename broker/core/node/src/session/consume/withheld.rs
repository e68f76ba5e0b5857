//! Keeps a connection from sending what its node may have lost while it was paused or cut off.
//!
//! A delivery waits while the delivery lease of its queue group is not valid. It is then sent, or
//! dropped if its consumer has lost it. The deliveries of other groups pass it. A consumer's
//! cancellation waits until the node knows that it need not disconnect the client instead.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::{ConsumerSlot, Delivery, Settle, UnackedRange};
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;

use super::Deliveries;
use crate::clients::outbox::Outbox;
use crate::clients::pending_reply::{Answer, PendingReply, Question};
use crate::session::publish::moved::GROUPS_MAX;
use crate::session::{ClientSession, Fault};

/// The bytes of waiting deliveries that do not count against the outbox, so that a group without
/// a leader does not stop the others.
const UNCHARGED_BYTES_MAX: usize = 4 << 20;
/// How long the cancellation of a temporary queue's consumer waits for the queue's deletion.
const DELETION_TIMEOUT_MS: u64 = 1000;
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What one connection withholds.
#[derive(Debug, Default)]
pub(in crate::session) struct Withheld {
    deliveries: Vec<Delivery>,
    uncharged_bytes: usize,
    /// The groups of `deliveries`. Each reply is answered when the group's lease is valid.
    awaited: Vec<(GroupId, Arc<PendingReply>)>,
    /// The last group whose lease was found valid in the current run of deliveries.
    checked: Option<GroupId>,
    /// The groups of the deliveries that are encoded and may not be written yet.
    encoded: Vec<GroupId>,
    /// The message of the open `basic.get` must have the redelivered flag.
    pub(in crate::session) is_get_marked: bool,
    /// Answered when the waiting cancellations should be checked again.
    cancel_retry: Option<Arc<PendingReply>>,
    /// When a cancellation began to wait for the deletion of its queue.
    deletion_awaited_ms: Option<u64>,
    /// The version of the queues' moves when the current run of deliveries began.
    moves_version: u64,
    /// The groups whose leases the deliveries need. They stay the same while any delivery waits, so
    /// that no later one passes it.
    groups: FxHashMap<QueueId, GroupId>,
}

impl Withheld {
    /// Whether a delivery to the consumer with this handle waits.
    pub(in crate::session) fn has(&self, handle: u64) -> bool {
        self.deliveries
            .iter()
            .any(|delivery| delivery.handle == handle)
    }

    pub(super) fn mark_redelivered(&mut self) {
        self.is_get_marked = true;
        for delivery in &mut self.deliveries {
            delivery.redelivered = true;
        }
    }

    /// Records that no cancellation waits.
    pub(in crate::session) fn cancellations_sent(&mut self) {
        (self.cancel_retry, self.deletion_awaited_ms) = (None, None);
    }

    fn note_encoded(&mut self, group: GroupId) {
        if !self.encoded.contains(&group) {
            self.encoded.push(group);
        }
    }
}

impl Deliveries {
    /// Starts a run of deliveries. The withheld ones go first if a lease has become valid.
    #[inline]
    pub(in crate::session) fn begin_run(&mut self) {
        self.withheld.checked = None;
        self.follow_moves();
        if self
            .withheld
            .awaited
            .iter()
            .any(|(_, reply)| reply.is_answered())
        {
            self.recall_withheld();
        }
    }

    /// Looks the groups up again before a run of deliveries, if queues have moved.
    #[inline]
    fn follow_moves(&mut self) {
        let version = self.parts.queues.moves_version();
        if version != self.withheld.moves_version
            || self.withheld.groups.len() > GROUPS_MAX && self.withheld.deliveries.is_empty()
        {
            self.withheld.moves_version = version;
            self.withheld.groups.clear();
            self.recall_withheld();
        }
    }

    /// The group whose lease a delivery from `queue` needs.
    #[inline]
    fn delivering_group(&mut self, queue: &QueueInfo, slot: ConsumerSlot) -> GroupId {
        match self.withheld.moves_version {
            0 => queue.group,
            _ => self.present_group(queue, slot),
        }
    }

    fn present_group(&mut self, queue: &QueueInfo, slot: ConsumerSlot) -> GroupId {
        let present = || self.parts.queues.group_of_consumer(queue, slot);
        *self.withheld.groups.entry(queue.id).or_insert_with(present)
    }

    /// Puts the withheld deliveries back in front of the others.
    pub(in crate::session) fn recall_withheld(&mut self) {
        let withheld = &mut self.withheld;
        if !std::mem::take(&mut withheld.awaited).is_empty() {
            self.outbox
                .take_credit(std::mem::take(&mut withheld.uncharged_bytes));
            self.pending
                .splice(..0, std::mem::take(&mut withheld.deliveries));
            self.outbox.wake();
        }
    }

    /// Keeps a delivery for later unless the lease of its group is valid. Returns whether it did. The
    /// caller returns the delivery's credit in both cases.
    #[inline(always)]
    pub(in crate::session) fn withholds(
        &mut self,
        queue: &QueueInfo,
        slot: ConsumerSlot,
        delivery: &Delivery,
    ) -> bool {
        let group = self.delivering_group(queue, slot);
        self.withheld.checked != Some(group) && self.check_lease(group, delivery)
    }

    fn check_lease(&mut self, group: GroupId, delivery: &Delivery) -> bool {
        let withheld = &mut self.withheld;
        let Some(session) = self.parts.queues.session(group) else {
            withheld.checked = Some(group);
            return false;
        };
        if withheld.awaited.iter().all(|(other, _)| *other != group) {
            if session.has_lease(self.parts.base.now_ms()) {
                withheld.checked = Some(group);
                withheld.note_encoded(group);
                return false;
            }
            let reply = PendingReply::new(Question::Get, Arc::clone(&self.outbox));
            session.await_lease(reply.clone());
            withheld.awaited.push((group, reply));
        }
        leveret_host::reached("a delivery waits for the delivery lease");
        if withheld.uncharged_bytes < UNCHARGED_BYTES_MAX {
            withheld.uncharged_bytes += Outbox::weight(delivery)
        } else {
            self.outbox.take_credit(Outbox::weight(delivery))
        }
        withheld.deliveries.push(Delivery {
            message: delivery.message.clone(),
            ..*delivery
        });
        true
    }

    /// Whether the lease of a delivery in the output has expired. `has_leased` says that the output
    /// has any such delivery without the redelivered flag.
    #[inline]
    pub(super) fn has_encoded_lease_expired(&mut self, has_leased: bool) -> bool {
        if !has_leased {
            self.withheld.encoded.clear();
        }
        self.withheld.encoded.iter().any(|group| {
            let session = self.parts.queues.session(*group);
            session.is_some_and(|session| session.has_lease_expired(self.parts.base.now_ms()))
        })
    }

    /// Whether the cancellation of a consumer must wait. If so, the outbox wakes the connection to
    /// ask again. `deleted` is the consumer's queue, if its deletion is the likely cause.
    ///
    /// The cluster deletes the temporary queues of a node that it has marked down, and their
    /// leaders can report that before the node's metadata do. A client library would not restore a
    /// cancelled consumer after the disconnect that follows.
    pub(in crate::session) fn withholds_cancellation(
        &mut self,
        handle: u64,
        deleted: Option<QueueId>,
    ) -> bool {
        if !self.parts.queues.is_replicated() {
            return false;
        }
        let withheld = &mut self.withheld;
        if withheld.has(handle) {
            return true;
        }
        let now_ms = self.parts.base.now_ms();
        let is_current = self.parts.metadata.metadata_is_current(now_ms);
        if is_current {
            let topology = self.parts.base.topology();
            let is_temporary =
                deleted
                    .and_then(|id| topology.queue_by_id(id))
                    .is_some_and(|queue| {
                        queue.auto_delete
                            || queue.exclusive_owner.is_some()
                            || queue.settings.expires_ms.is_some()
                    });
            let since_ms = *withheld.deletion_awaited_ms.get_or_insert(now_ms);
            if !is_temporary || now_ms >= since_ms + DELETION_TIMEOUT_MS {
                return false;
            }
        }
        if withheld
            .cancel_retry
            .as_ref()
            .is_none_or(|reply| reply.is_answered())
        {
            let reply = PendingReply::new(Question::Metadata, Arc::clone(&self.outbox));
            withheld.cancel_retry = Some(Arc::clone(&reply));
            if is_current || self.parts.metadata.await_metadata(&reply).is_some() {
                leveret_host::spawn(async move {
                    tokio::time::sleep(DELETION_POLL_INTERVAL).await;
                    reply.answer(Answer::Ended);
                });
            }
        }
        true
    }
}

impl ClientSession {
    /// Makes the current request wait until the lease of `group` is valid.
    ///
    /// # Errors
    /// As [`ClientSession::ask`].
    pub(in crate::session) fn await_lease(&mut self, group: GroupId) -> Result<(), Fault> {
        while let Some(session) = self.parts.queues.session(group).cloned() {
            if session.has_lease(self.base.now_ms()) {
                self.deliveries.withheld.note_encoded(group);
                break;
            }
            self.ask(Question::Get, |_, reply| {
                session.await_lease(reply.clone());
                None
            })?;
        }
        Ok(())
    }

    /// Whether the consumer in `slot` still holds its delivery `number`. The lease must be valid.
    /// This settles a lost delivery, and one whose automatic ack has waited for the lease.
    pub(in crate::session) fn still_holds(
        &mut self,
        queue: &QueueInfo,
        slot: ConsumerSlot,
        number: u64,
        no_ack: bool,
    ) -> bool {
        // A delivery without a number is acked already.
        let Some(session) = self
            .parts
            .queues
            .session(queue.group)
            .filter(|_| number > 0)
        else {
            return true;
        };
        let is_held = session.unacked_seq(slot, number).is_some();
        if !is_held {
            leveret_host::reached("a lost delivery is not sent");
        }
        if no_ack || !is_held {
            // The ack of a lost delivery only frees its prefetch slot, and reaches no leader.
            let range = UnackedRange {
                slot,
                first: number,
                count: 1,
            };
            self.publisher
                .batch
                .settle(queue.group, queue.id, Settle::Ack, range);
            self.deliveries.has_filtered = true;
        }
        is_held
    }
}
