//! Leader changes: reattaching consumers, and resending uncommitted batches and pending requests.

use leveret_queue::{Seq, Settle};
use parking_lot::MutexGuard;
use rustc_hash::FxHashSet;

use super::consumer::State;
use super::state::{Batch, Inner};
use super::{CONSUMER_CREDIT_BYTES, Leader, Session};
use crate::message::{Claim, ConsumerKey, ToLeader};

impl Session {
    /// Sets the group's leader, or `None` if it is unknown, and reattaches to a new one. Ignores a
    /// leader older than the last one followed.
    pub fn lead_by(&self, leader: Option<Leader>) {
        self.follow(self.inner.lock(), leader);
    }

    /// Clears the leader if it is on `node`. Returns whether it was.
    pub fn not_led_by(&self, node: u64) -> bool {
        let inner = self.inner.lock();
        let has_led = inner.leader.is_some_and(|leader| leader.node == node);
        if has_led {
            self.follow(inner, None);
        }
        has_led
    }

    fn follow<'a>(&'a self, mut inner: MutexGuard<'a, Inner>, leader: Option<Leader>) {
        if inner.leader == leader {
            return;
        }
        let reign = |leader: Leader| (leader.term, leader.era);
        let last = inner.followed.map(reign);
        if leader.is_some_and(|next| Some(reign(next)) < last) {
            // Two announcements crossed. The older leader steps down without notifying the session,
            // so following it would stall the session.
            return;
        }
        inner.forget_unheard();
        inner.leader = leader;
        inner.up.clear();
        inner.take_grants_back();
        let Some(next) = leader else {
            return self.pump(inner);
        };
        // A new era on the same node and in the same term is not a failover.
        let before = inner.followed.replace(next);
        let failover = before.is_some_and(|l| (l.node, l.term) != (next.node, next.term));
        let mut claims = Vec::new();
        let mut wakes = Vec::new();
        let mut again: FxHashSet<(ConsumerKey, Seq)> = FxHashSet::default();
        let gave_back = inner
            .uncommitted
            .iter()
            .flat_map(|batch| &batch.settles)
            .any(|settle| settle.how == Settle::Requeue);
        for (index, place) in inner.consumers.iter_mut().enumerate() {
            let Some(consumer) = place.as_mut().filter(|c| c.state != State::Attaching) else {
                continue;
            };
            if failover && consumer.cancel_on_failover && consumer.state == State::Attached {
                // `x-cancel-on-ha-failover`: its unacked messages are requeued as redelivered.
                consumer.spec.link.cancelled(consumer.spec.handle);
                if let Some(limiter) = &consumer.spec.limiter {
                    limiter.release(consumer.places());
                    wakes.extend(limiter.take_waiters());
                }
                *place = None;
                continue;
            }
            let key = (index as u64) << 32 | u64::from(consumer.generation);
            let mut number = 0;
            let mut held = Vec::new();
            for message in consumer.held.iter_mut() {
                if message.number > 0 {
                    number += 1;
                    message.number = number;
                    held.push(message.seq);
                    if gave_back {
                        again.insert((key, message.seq));
                    }
                }
            }
            consumer.next = number + 1;
            // The reattach withholds `owed` from the initial credit and returns it later, so it
            // must not exceed that credit.
            consumer.owed = consumer.owed.min(CONSUMER_CREDIT_BYTES);
            let attach = consumer.attach(key);
            claims.push(Claim { attach, held });
        }
        if gave_back {
            for batch in &mut inner.uncommitted {
                batch.keep_what_came_again(&again);
            }
        }
        let next = inner
            .uncommitted
            .front()
            .map_or(inner.last + 1, |b| b.number);
        let last = inner.last;
        let asked = u32::try_from(inner.requests.len()).unwrap_or(u32::MAX);
        inner.send(ToLeader::Claim {
            next,
            last,
            asked,
            claims,
        });
        let mut resent: Vec<ToLeader> = inner.uncommitted.iter().map(Batch::up).collect();
        // Resend requests under new ids. The same leader's reply to the first attempt may still
        // arrive. It would be taken for the reply to the second, and a message in the real reply
        // would have no holder.
        for mut open in std::mem::take(&mut inner.requests).into_values() {
            inner.last_request += 1;
            let request = inner.last_request;
            open.up.ask_as(request);
            resent.push(open.up.clone());
            inner.requests.insert(request, open);
        }
        for up in resent {
            inner.send(up);
        }
        inner.wakes.extend(wakes);
        self.pump(inner);
    }
}
