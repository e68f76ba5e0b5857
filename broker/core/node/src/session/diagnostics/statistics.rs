//! Collects a connection's counts during a poll, so that it writes shared counters once.

use std::borrow::BorrowMut;
use std::sync::Arc;

use crate::session::channels::find_mut;
use crate::session::{Channels, SessionChannel};
use crate::{Counters, Counts};

/// The counts that are not yet in the node's counters or in their channels' statistics.
#[derive(Debug, Default)]
pub(in crate::session) struct Statistics {
    /// Counter increments, added to the node's counters at the end of the poll.
    pub counts: Counts,
    /// The counters of a protocol other than AMQP 0-9-1.
    pub counters: Option<Arc<Counters>>,
    /// Numbers of the channels whose statistics changed in this poll.
    pub changed_channels: Vec<u16>,
    /// Confirms that were sent, as (channel, count, true for ack or false for nack).
    pub sent_confirms: Vec<(u16, u64, bool)>,
    /// Direct replies that another node did not accept, as (channel, whether the reply was
    /// returned).
    pub missed_replies: Vec<(u16, bool)>,
}

impl Statistics {
    /// Adds the confirms and the unaccepted direct replies to their channels' statistics.
    pub fn update_channels<C: BorrowMut<SessionChannel>>(&mut self, channels: &mut Channels<C>) {
        for (number, count, ok) in self.sent_confirms.drain(..) {
            if let Some(channel) = find_mut(channels, number)
                && channel.stats_mut().answered(count, ok)
            {
                self.changed_channels.push(number);
            }
        }
        for (number, returned) in self.missed_replies.drain(..) {
            if let Some(channel) = find_mut(channels, number)
                && channel.stats_mut().unroutable(returned)
            {
                self.changed_channels.push(number);
            }
        }
    }
}
