//! Applies the block of a virtual host that is above `max-bytes` to one connection, as an alarm.
//!
//! Only consumers end a block, and a consumer may wait for its own publish, or have its acks behind
//! one. Therefore two kinds of publishes pass:
//!
//! - A consumer's connection is *spared* while it has an allowance, or bytes that its deliveries
//!   have *earned*. The two connections of a shovel or link count as one.
//! - A publish is *exempt* if it adds to no backlog: it reaches no queue, or only drained ones.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use leveret_amqp_codec::PropertiesRef;
use leveret_queue::FIXED_OVERHEAD_BYTES;
use leveret_topology::{Budget, Name, OwnerId, Publication, QueueInfo, Routing};

use super::FlowControl;
use crate::Attributes;
use crate::base::alarms::vhosts::{ALLOWANCE_BYTES, VhostBlock};
use crate::session::channels::each;
use crate::session::driver::{ClientProtocol, Notice};
use crate::session::{Principal, SessionChannel};

/// A connection's state during one block of its virtual host.
#[derive(Debug)]
pub(super) struct BlockState {
    block: Arc<VhostBlock>,
    vhost: Name,
    connection: OwnerId,
    is_consumer: bool,
    /// The round of the last review; 0 before the first.
    round: u64,
    /// The round of the last allowance.
    allowance_round: u64,
    /// The bytes that are left of it. All amounts here are stored sizes.
    allowance: usize,
    /// The bytes that may still go to drained queues in this round.
    exempt_bytes: usize,
    /// The delivered bytes, less those that were published beyond the allowance.
    earned: Arc<AtomicI64>,
    /// A mover's connections share `earned`.
    is_paired: bool,
    /// Publishes pass. This changes only together with a notice to the protocol.
    is_spared: bool,
}

impl BlockState {
    fn new(block: Arc<VhostBlock>, vhost: &Name, connection: OwnerId) -> Box<BlockState> {
        Box::new(BlockState {
            block,
            vhost: vhost.clone(),
            connection,
            is_consumer: false,
            round: 0,
            allowance_round: 0,
            allowance: 0,
            exempt_bytes: ALLOWANCE_BYTES,
            earned: Arc::default(),
            is_paired: false,
            is_spared: false,
        })
    }

    fn may_publish(&self) -> bool {
        let has_earned = self.earned.load(Relaxed) > 0 && self.block.honours_earnings();
        self.is_consumer && self.allowance > 0 || has_earned
    }

    /// The block, unless the connection is spared.
    pub(super) fn applying_block(&self) -> Option<&VhostBlock> {
        (!self.is_spared).then_some(&self.block)
    }

    /// The reason, if the block applies to the connection's next publish.
    pub(super) fn reason(&self) -> Option<&str> {
        (!self.is_spared).then_some(&self.block.reason)
    }
}

impl FlowControl {
    /// Looks up the block of the session's virtual host. The HTTP API checks it by itself.
    pub(super) fn load_vhost_block(&mut self, principal: &Principal, connection: OwnerId) {
        let blocks = &self.parts.base.blocker.vhosts;
        self.vhost_blocks_version = blocks.version();
        let block = blocks.get(&principal.vhost);
        let block = block.filter(|_| !principal.ignores_alarms);
        let known = self.vhost_block.take();
        let current = known.as_ref().map(|known| Arc::as_ptr(&known.block));
        if current != block.as_ref().map(Arc::as_ptr) {
            self.read_ahead = None;
        }
        self.vhost_block = block.map(|block| match known {
            Some(known) if Arc::ptr_eq(&known.block, &block) => known,
            _ => BlockState::new(block, &principal.vhost, connection),
        });
    }

    /// The queues that a publish would reach, if they are known. The publish checks permissions.
    fn preview_route(
        &self,
        vhost: &str,
        exchange: &[u8],
        key: &[u8],
        properties: Option<&[u8]>,
    ) -> Option<Vec<Arc<QueueInfo>>> {
        let parsed = PropertiesRef::new(properties.unwrap_or(&[0, 0]));
        if let Some(headers) = parsed.headers()
            && (headers.get(b"CC").is_some() || headers.get(b"BCC").is_some())
        {
            return None;
        }
        let publication = Publication {
            routing_keys: &[key],
            attributes: &Attributes::new(&parsed),
        };
        let exchange = String::from_utf8_lossy(exchange);
        let mut routing = Routing::new(vhost, &exchange, publication);
        let is_complete = self
            .parts
            .base
            .complete_routing(&mut routing, &mut Budget::default());
        (is_complete && (routing.is_stable || properties.is_some())).then_some(routing.queues)
    }

    /// Counts a delivered message whose ack removes it from its queue. `content` is the size of its
    /// exchange name, routing key, properties and body.
    #[inline]
    pub(in crate::session) fn earn_allowance(&mut self, content: usize) {
        let bytes = content + FIXED_OVERHEAD_BYTES as usize;
        self.largest_delivery = self.largest_delivery.max(bytes);
        if let Some(state) = &self.vhost_block {
            state.earned.fetch_add(bytes as i64, Relaxed);
            if !state.is_spared {
                self.outbox.wake();
            }
        }
    }

    /// Counts published messages, whose `content` is as for [`Self::earn_allowance`]. The rest of
    /// the current read passes even if no allowance is left.
    #[inline]
    pub(in crate::session) fn spend_allowance(&mut self, messages: usize, content: usize) {
        let bytes = content + messages * FIXED_OVERHEAD_BYTES as usize;
        match &mut self.vhost_block {
            None => {}
            Some(state) if state.is_spared => {
                let beyond = bytes.saturating_sub(state.allowance);
                state.allowance -= bytes - beyond;
                state.earned.fetch_sub(beyond as i64, Relaxed);
                if !state.may_publish() {
                    self.outbox.wake();
                }
            }
            Some(state) => state.exempt_bytes = state.exempt_bytes.saturating_sub(bytes),
        }
    }

    /// Decides whether the connection is spared. Returns whether a new round has begun.
    /// `mover` is the connection name of a shovel, a link or a migration.
    fn renew_allowance(&mut self, unacked: usize, consumes: bool, mover: Option<&str>) -> bool {
        let Some(state) = &mut self.vhost_block else {
            return false;
        };
        // Channels keep no sizes, so the largest delivery stands for each one that is held.
        let held = |count: usize| count.saturating_mul(self.largest_delivery) as i64;
        if state.round == 0 {
            state.earned.fetch_max(held(unacked), Relaxed);
        }
        if !state.is_paired
            && let Some(name) = mover
            && let Some(shared) = state.block.mover_earnings(name, consumes)
        {
            shared.fetch_add(state.earned.load(Relaxed), Relaxed);
            (state.earned, state.is_paired) = (shared, true);
        }
        if !state.is_paired {
            // A consumer that acks first keeps the earnings of one delivery.
            state.earned.fetch_min(held(unacked.max(1)), Relaxed);
        }
        let (round, allowance_round) = (state.block.round(), state.block.allowance_round());
        let is_new_round = round > state.round;
        if is_new_round {
            (state.round, state.exempt_bytes) = (round, ALLOWANCE_BYTES);
        }
        state.is_consumer |= unacked > 0 || state.is_paired;
        if state.is_consumer && allowance_round > state.allowance_round {
            (state.allowance_round, state.allowance) = (allowance_round, ALLOWANCE_BYTES);
        }
        state.is_spared = state.may_publish();
        let may_be_spared = state.is_consumer || mover.is_some() || state.earned.load(Relaxed) > 0;
        if may_be_spared && !state.is_spared {
            state.block.wake_later(state.connection, &self.outbox, None);
        }
        is_new_round
    }

    /// Whether the virtual host is above `max-bytes`, even if this connection is spared.
    pub fn is_above_max_bytes(&self) -> bool {
        self.vhost_block.is_some()
    }

    /// Whether the virtual host is above `max-bytes`, and no resource alarm applies.
    pub fn has_exemptions(&self) -> bool {
        self.is_above_max_bytes() && self.alarm.is_none()
    }

    /// Whether a publish passes although `max-bytes` blocks the connection. If not, the driver asks
    /// again later. Without `properties`, a route that depends on them is not exempt.
    pub fn is_exempt(&self, exchange: &[u8], key: &[u8], properties: Option<&[u8]>) -> bool {
        let (Some(state), None) = (&self.vhost_block, &self.alarm) else {
            return false;
        };
        let Some(queues) = self.preview_route(&state.vhost, exchange, key, properties) else {
            return false;
        };
        let block = &state.block;
        let undrained = block.find_undrained(queues.iter().map(|queue| queue.id));
        let fits = undrained.is_none() && state.exempt_bytes > 0 && !block.is_overrun();
        let is_exempt = queues.is_empty() || fits;
        if !is_exempt {
            block.wake_later(state.connection, &self.outbox, undrained);
        }
        is_exempt
    }
}

/// Blocks or unblocks the connection, if its virtual host or its allowance has changed.
#[inline]
pub(in crate::session) fn follow(protocol: &mut impl ClientProtocol) {
    let client = protocol.parts().0;
    let is_outdated = client.flow.vhost_blocks_version != client.base.blocker.vhosts.version();
    if (is_outdated || client.flow.vhost_block.is_some()) && client.is_open() {
        review(protocol, is_outdated);
    }
}

#[cold]
fn review(protocol: &mut impl ClientProtocol, is_outdated: bool) {
    let unacked = each(protocol.parts().1)
        .map(SessionChannel::unacked_deliveries)
        .sum();
    let consumes = each(protocol.parts().1).any(SessionChannel::has_consumers_or_unacked);
    let client = protocol.split().0;
    let had_alarm = client.flow.alarm().is_some();
    if is_outdated {
        client.flow.load_vhost_block(&client.principal, client.id);
    }
    let mover = client.info.as_ref().filter(|_| client.principal.is_mover);
    let mover = mover.and_then(|info| info.client_name.as_deref());
    let is_new_round = client.flow.renew_allowance(unacked, consumes, mover);
    if client.flow.alarm().is_some() != had_alarm || had_alarm && is_new_round {
        client.flow.retry_blocked_publish();
        protocol.notify(Notice::Alarm);
    }
}
