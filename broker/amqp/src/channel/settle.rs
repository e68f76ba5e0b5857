//! basic.ack, basic.nack, basic.reject, basic.recover.

use leveret_cluster::GroupId;
use leveret_node::traffic::channel::Flow;
use leveret_queue::{ConsumerSlot, QueueId, Settle, UnackedRange};

use super::{Channel, tap};
use crate::connection::core::{Core, Fault};

/// A delivery that waits for acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unacked {
    /// The queue that it came from.
    pub queue: QueueId,
    /// Who holds it there.
    pub slot: ConsumerSlot,
    /// The holder's number for it.
    pub number: u64,
    /// The queue's group.
    pub group: GroupId,
    /// When it was delivered, seconds of the node's uptime.
    pub at_s: u32,
}

impl Channel {
    /// Settles one delivery, or all up to it.
    #[inline]
    pub(super) fn settle(
        &mut self,
        core: &mut Core,
        tag: u64,
        multiple: bool,
        how: Settle,
    ) -> Result<(), Fault> {
        if how != Settle::Ack {
            self.refuse_return(tag, multiple)?;
        }
        if let Some(tx) = &mut self.tx {
            return tx.settle(&mut self.tags, tag, multiple, how);
        }
        if !multiple {
            let Some(unacked) = self.tags.take(tag) else {
                return Err(unknown(tag));
            };
            put(core, &mut self.flow, self.number, how, &unacked);
            return Ok(());
        }
        // Zero means all there are, even none; any other tag must itself be waiting, as in RabbitMQ.
        let (number, flow) = (self.number, &mut self.flow);
        let known = self
            .tags
            .take_up_to(tag, |_, unacked| put(core, flow, number, how, &unacked));
        if known { Ok(()) } else { Err(unknown(tag)) }
    }

    /// basic.recover: everything unacknowledged returns to its queue. RabbitMQ knows only requeue=true.
    pub(super) fn recover(&mut self, core: &mut Core, requeue: bool) -> Result<(), Fault> {
        if !requeue {
            return Err(Fault::new(
                leveret_protocol::ReplyCode::NotImplemented,
                "requeue=false",
            ));
        }
        self.refuse_return(0, true)?;
        let (number, flow) = (self.number, &mut self.flow);
        self.tags.take_up_to(0, |_, unacked| {
            put(core, flow, number, Settle::Requeue, &unacked)
        });
        Ok(())
    }
}

#[inline]
fn put(core: &mut Core, flow: &mut Flow, channel: u16, how: Settle, unacked: &Unacked) {
    if how == Settle::Ack {
        count_ack(core, flow, channel, unacked.queue);
    }
    if core.tap.is_some() {
        tap::settled(core, channel, tap::word(how), unacked);
    }
    let range = UnackedRange {
        slot: unacked.slot,
        first: unacked.number,
        count: 1,
    };
    core.batch.settle(unacked.group, unacked.queue, how, range);
}

/// A message was acknowledged.
#[inline]
pub(super) fn count_ack(core: &mut Core, flow: &mut Flow, channel: u16, queue: QueueId) {
    core.counts.messages_acknowledged += 1;
    if flow.acked(queue) {
        core.counted.push(channel);
    }
}

#[cold]
pub(super) fn unknown(tag: u64) -> Fault {
    Fault::precondition(format!("unknown delivery tag {tag}"))
}
