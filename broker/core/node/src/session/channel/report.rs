//! Snapshots of a channel for the management API and the CLI.

use std::sync::Arc;

use leveret_bytes::QueueId;

use super::SessionChannel;
use crate::clients::outbox::{ChannelReport, ConsumerReport};

impl SessionChannel {
    /// The queue and the node's uptime in seconds of each unacknowledged delivery, oldest first.
    pub(crate) fn delivery_times(&self) -> impl Iterator<Item = (QueueId, u32)> {
        self.tags.iter().map(|(_, it)| (it.queue, it.at_s))
    }

    /// Returns a snapshot of the channel. The connection supplies the number of unconfirmed
    /// publishes.
    pub fn report(&self, unconfirmed: u64) -> ChannelReport {
        let (consumers, totals) = (self.consumers.iter(), self.flow.totals());
        totals.edit_notes(|notes| notes.arguments = self.consumers.arguments());
        ChannelReport {
            number: self.number,
            confirm: self.confirm.is_some(),
            transactional: self.tx.is_some(),
            prefetch_count: self.prefetch,
            global_prefetch_count: self.limiter.as_ref().map_or(0, |window| window.limit()),
            unacknowledged: self.tags.len(),
            unconfirmed,
            uncommitted: self.tx.as_ref().map_or((0, 0), |tx| tx.uncommitted()),
            consumers: consumers
                .map(|consumer| ConsumerReport {
                    tag: consumer.tag.clone(),
                    queue: Arc::clone(&consumer.subscription.queue),
                    slot: consumer.subscription.slot,
                    no_ack: consumer.no_ack,
                })
                .collect(),
            flow: Arc::clone(totals),
        }
    }
}
