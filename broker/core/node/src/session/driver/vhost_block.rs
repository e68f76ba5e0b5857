//! Applies the block of a virtual host that is above `max-bytes` to one connection, as an alarm.
//!
//! A blocked publish stops the input, and with it the acks that would end the block. A connection
//! that has held an unacknowledged delivery during the block is therefore blocked only while it has
//! used up its allowance.

use std::sync::Arc;

use super::{ClientProtocol, Notice};
use crate::base::alarms::vhosts::{ALLOWANCE_BYTES, VhostBlock};
use crate::session::channels::each;
use crate::session::{ClientSession, SessionChannel};

/// A connection's state during one block of its virtual host.
#[derive(Debug)]
pub(super) struct BlockState {
    block: Arc<VhostBlock>,
    is_consumer: bool,
    /// The round of the last allowance.
    round: u64,
    /// The body bytes that are left of it.
    allowance: usize,
    is_woken_for_rounds: bool,
    /// Publishes pass. This changes only together with a notice to the protocol.
    is_spared: bool,
}

impl BlockState {
    fn new(block: Arc<VhostBlock>) -> Box<BlockState> {
        Box::new(BlockState {
            block,
            is_consumer: false,
            round: 0,
            allowance: 0,
            is_woken_for_rounds: false,
            is_spared: false,
        })
    }

    /// The reason, if the block applies to the connection's next publish.
    pub(super) fn reason(&self) -> Option<&str> {
        (!self.is_spared).then_some(&self.block.reason)
    }
}

impl ClientSession {
    /// Looks up the block of the session's virtual host. The HTTP API checks it by itself.
    pub(in crate::session) fn load_vhost_block(&mut self) {
        let blocks = &self.base.blocker.vhosts;
        self.driver.vhost_blocks_version = blocks.version();
        let block = blocks.get(&self.session.vhost);
        let block = block.filter(|_| !self.session.ignores_alarms);
        let known = self.driver.vhost_block.take();
        self.driver.vhost_block = block.map(|block| match known {
            Some(known) if Arc::ptr_eq(&known.block, &block) => known,
            _ => BlockState::new(block),
        });
    }

    /// Counts a published body. The rest of the current read passes even if no allowance is left.
    #[inline]
    pub(in crate::session) fn spend_allowance(&mut self, bytes: usize) {
        if let Some(state) = &mut self.driver.vhost_block {
            state.allowance = state.allowance.saturating_sub(bytes);
            if state.allowance == 0 {
                self.outbox.wake();
            }
        }
    }

    fn renew_allowance(&mut self, has_unacked: bool) {
        let Some(state) = &mut self.driver.vhost_block else {
            return;
        };
        let round = state.block.round();
        if round > state.round {
            (state.round, state.allowance) = (round, ALLOWANCE_BYTES);
        }
        state.is_consumer |= has_unacked;
        state.is_spared = state.is_consumer && state.allowance > 0;
        if state.is_consumer && !state.is_spared && !state.is_woken_for_rounds {
            state.is_woken_for_rounds = true;
            state.block.wake_for_rounds(&self.outbox);
        }
    }
}

/// Blocks or unblocks the connection, if its virtual host or its allowance has changed.
#[inline]
pub(super) fn follow(protocol: &mut impl ClientProtocol) {
    let client = protocol.parts().0;
    let is_outdated = client.driver.vhost_blocks_version != client.base.blocker.vhosts.version();
    if (is_outdated || client.driver.vhost_block.is_some()) && client.is_open() {
        review(protocol, is_outdated);
    }
}

#[cold]
fn review(protocol: &mut impl ClientProtocol, is_outdated: bool) {
    let has_unacked = each(protocol.parts().1).any(SessionChannel::has_unacked);
    let client = protocol.split().0;
    let had_alarm = client.alarm().is_some();
    if is_outdated {
        client.load_vhost_block();
    }
    client.renew_allowance(has_unacked);
    if client.alarm().is_some() != had_alarm {
        client.retry_blocked_publish();
        protocol.notify(Notice::Alarm);
    }
}
