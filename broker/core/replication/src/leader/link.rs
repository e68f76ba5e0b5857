//! The queue machine's link to a session's consumer.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use leveret_bytes::QueueId;
use leveret_queue::{
    ConsumerSlot, Delivery, Limiter, Link, MemberLink, Membership, Standing, Waiter,
};
use parking_lot::Mutex;

use super::LeaderEpoch;
use super::actions::{Action, SharedActions};
use super::pool::Member;
use crate::protocol::{ConsumerKey, FromLeader, SessionId};

/// The credit of a closed link, which no grant makes positive.
const CLOSED: i64 = i64::MIN / 2;

/// The [`Link`] through which the queue machine delivers to a session's consumer.
pub(super) struct ConsumerLink {
    pub(super) epoch: LeaderEpoch,
    pub(super) session: SessionId,
    pub(super) queue: QueueId,
    pub(super) is_stream: bool,
    pub(super) is_mover: bool,
    pub(super) key: ConsumerKey,
    pub(super) credit: AtomicI64,
    /// The credit that it shares with the other consumers of its connection.
    pub(super) pool: Option<Member>,
    pub(super) waiter: Mutex<Option<Waiter>>,
    pub(super) actions: SharedActions,
}

impl Link for ConsumerLink {
    fn is_mover(&self) -> bool {
        self.is_mover
    }

    fn room(&self) -> usize {
        let own = self.own_credit();
        self.pool
            .as_ref()
            .map_or(own, |pool| own.min(pool.credit()))
    }

    fn deliver(&self, deliveries: &mut Vec<Delivery>) {
        let sizes = deliveries.iter().map(|next| next.message.encoded_len());
        let bytes: usize = sizes.sum();
        self.credit.fetch_sub(bytes as i64, Ordering::AcqRel);
        if let Some(pool) = &self.pool {
            pool.charge(bytes);
        }
        self.actions.lock().run_for(self).add(self, deliveries);
    }

    fn wait_room(&self, waiter: Waiter) -> bool {
        // Credit is added under the group lock, which the caller holds, so no wakeup is lost.
        if self.room() > 0 {
            return false;
        }
        match &self.pool {
            Some(pool) if self.own_credit() > 0 => pool.wait(waiter),
            _ => *self.waiter.lock() = Some(waiter),
        }
        true
    }

    fn is_draining(&self) -> bool {
        self.credit.load(Ordering::Acquire) > CLOSED / 2
    }

    fn cancelled(&self, _: u64) {
        self.refund(usize::MAX);
        self.send(FromLeader::Cancelled { key: self.key });
    }

    fn stands(&self, _: u64, standing: Option<Standing>) {
        let key = self.key;
        self.send(FromLeader::Standing { key, standing });
    }
}

/// The link to a member of a consumer group.
pub(super) struct RemoteMember {
    pub(super) link: Arc<ConsumerLink>,
    pub(super) attached_as: Membership,
}

impl std::fmt::Debug for RemoteMember {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RemoteMember({})", self.link.key)
    }
}

impl MemberLink for RemoteMember {
    fn membership(&self) -> Membership {
        self.attached_as
    }

    fn set_membership(&self, membership: Membership) {
        let key = self.link.key;
        self.link.send(FromLeader::Membership { key, membership });
    }
}

impl ConsumerLink {
    /// The consumer's credit, with the loan of its pool.
    fn own_credit(&self) -> usize {
        let lent = self.pool.as_ref().map_or(0, Member::lent);
        usize::try_from(self.credit.load(Ordering::Acquire) + lent as i64).unwrap_or(0)
    }

    /// Gives up to `bytes` back to the connection's pool.
    pub(super) fn refund(&self, bytes: usize) {
        if let Some(pool) = &self.pool {
            pool.refund(bytes);
        }
    }

    /// Withdraws all credit, so that the consumer gets no more deliveries.
    pub(super) fn close(&self) {
        self.credit.store(CLOSED, Ordering::Release);
    }

    pub(super) fn send(&self, reply: FromLeader) {
        let action = Action::Send(self.epoch, self.session, reply);
        self.actions.lock().push_back(action);
    }
}

/// A consumer in the queue machine.
pub(super) struct Attached {
    pub(super) queue: QueueId,
    pub(super) slot: ConsumerSlot,
    pub(super) link: Arc<ConsumerLink>,
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.link.refund(usize::MAX);
    }
}

/// Creates a prefetch limiter that asks the consumer's session for slots.
pub(super) fn session_limiter(link: &Arc<ConsumerLink>) -> Arc<Limiter> {
    let weak = Arc::downgrade(link);
    Arc::new(Limiter::granted(Box::new(move || {
        if let Some(link) = weak.upgrade() {
            link.send(FromLeader::SlotsWanted { key: link.key });
        }
    })))
}
