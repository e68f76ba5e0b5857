//! Handlers of basic.consume, basic.cancel and basic.get.

use leveret_amqp_codec::ShortStr;
use leveret_amqp_codec::method::{
    BasicCancel, BasicCancelOk, BasicConsume, BasicConsumeOk, BasicGet, BasicGetEmpty,
};
use leveret_node::session::{Fault, PSEUDO_QUEUE, Subscribe};

use super::Channel;
use crate::connection::Core;

impl Channel {
    pub(super) fn consume(&mut self, core: &mut Core, m: BasicConsume) -> Result<(), Fault> {
        let (client, tag) = (&mut core.client, m.consumer_tag.as_bytes());
        let tag = if m.queue.as_bytes() == PSEUDO_QUEUE {
            self.state.subscribe_replies(client, tag, m.no_ack)?
        } else {
            // An error about the consumer takes precedence over one about the queue.
            let refuse = |fault| self.state.admit_consumer(client, tag).and(Err(fault));
            let request = Subscribe {
                queue: self.queue_name(&m.queue).or_else(refuse)?,
                tag,
                no_ack: m.no_ack,
                exclusive: m.exclusive,
                arguments: &m.arguments,
            };
            self.state.subscribe(client, &request)?
        };
        let consumer_tag = ShortStr::truncated(&tag);
        self.reply(core, m.no_wait, BasicConsumeOk { consumer_tag }, None)
    }

    pub(super) fn cancel(&mut self, core: &mut Core, m: BasicCancel) -> Result<(), Fault> {
        let ((client, mut frames), consumer_tag) = (core.split(), m.consumer_tag);
        self.state
            .cancel(client, consumer_tag.as_bytes(), &mut frames)?;
        self.reply(core, m.no_wait, BasicCancelOk { consumer_tag }, None)
    }

    /// Removes a consumer that the broker has cancelled, and sends basic.cancel if the client
    /// accepts it (RabbitMQ extension).
    pub(crate) fn cancel_by_broker(&mut self, core: &mut Core, index: u32) {
        if let Some(tag) = self.state.cancel_by_broker(&core.client, index)
            && core.client.principal().cancel_notify
        {
            let cancel = BasicCancel {
                consumer_tag: ShortStr::truncated(&tag),
                no_wait: true,
            };
            core.send(self.state.number(), cancel);
        }
    }

    pub(super) fn get(&mut self, core: &mut Core, m: BasicGet) -> Result<(), Fault> {
        let ((client, mut frames), queue) = (core.split(), self.queue_name(&m.queue)?);
        if !self.state.get(client, &queue, m.no_ack, &mut frames)? {
            core.send(self.state.number(), BasicGetEmpty::default());
        }
        Ok(())
    }
}
