//! The state machine of an AMQP channel (AMQP 0-9-1 section 2.2.5).
//!
//! A connection owns its channels and passes each the frames with its number. A channel does no
//! I/O: it turns methods into requests to the session, and appends the replies to [`Core::out`].

mod consume;
mod content;
mod declare;

use std::borrow::{Borrow, BorrowMut};

use leveret_amqp_codec::method::{
    AccessRequestOk, BasicAck, BasicNack, BasicQosOk, BasicRecoverOk, BasicReject, ChannelFlowOk,
    ConfirmSelectOk, TxCommitOk, TxRollbackOk, TxSelectOk,
};
use leveret_amqp_codec::{Method, ReplyCode};
use leveret_bytes::Location;
use leveret_node::session::{Fault, Publish, SessionChannel};
use leveret_queue::Settle;

use crate::connection::Core;
use content::Incoming;

pub(crate) use content::METHOD_EXPECTED;

/// One channel of a connection.
#[derive(Debug)]
pub struct Channel {
    /// Its consumers, unacknowledged deliveries, and confirm or transaction state.
    pub(crate) state: SessionChannel,
    released: bool,
    incoming: Option<Box<Incoming>>,
    last_queue: Option<leveret_topology::Name>,
}

impl Borrow<SessionChannel> for Channel {
    #[inline]
    fn borrow(&self) -> &SessionChannel {
        &self.state
    }
}

impl BorrowMut<SessionChannel> for Channel {
    #[inline]
    fn borrow_mut(&mut self) -> &mut SessionChannel {
        &mut self.state
    }
}

impl Channel {
    pub(crate) fn of(state: SessionChannel) -> Channel {
        Channel {
            state,
            released: false,
            incoming: None,
            last_queue: None,
        }
    }

    /// Distinguishes this channel from earlier and later channels with the same number.
    pub(crate) fn generation(&self) -> u32 {
        self.state.generation()
    }

    /// Whether the broker has closed the channel and waits for close-ok.
    pub(crate) fn is_closing(&self) -> bool {
        self.state.is_closing()
    }

    /// Marks the channel as closed by the client.
    pub(crate) fn set_released(&mut self) {
        self.released = true;
    }

    /// Whether the client has closed the channel, which frees its number.
    pub(crate) fn is_released(&self) -> bool {
        self.released
    }

    /// Publishes a complete message.
    ///
    /// # Errors
    /// A channel or connection exception.
    #[inline]
    pub fn publish(&mut self, core: &mut Core, publish: &Publish<'_>) -> Result<(), Fault> {
        let (client, mut frames) = core.split();
        self.state.publish(client, publish, &mut frames)
    }

    /// Marks the channel as closed by the broker.
    pub(crate) fn set_closing(&mut self) {
        self.state.set_closing();
        self.incoming = None;
    }

    /// Handles a method other than publish, ack, nack and reject.
    ///
    /// # Errors
    /// A channel or connection exception. The caller closes the channel or the connection.
    pub fn handle(&mut self, core: &mut Core, method: Method) -> Result<(), Fault> {
        match method {
            Method::ChannelFlow(flow) => self.channel_flow(core, flow.active),
            Method::ChannelFlowOk(_) => Ok(()),
            Method::AccessRequest(_) => {
                self.reply(core, false, AccessRequestOk { ticket: 1 }, None)
            }
            Method::ExchangeDeclare(m) => self.exchange_declare(core, m),
            Method::ExchangeDelete(m) => self.exchange_delete(core, m),
            Method::ExchangeBind(m) => self.exchange_bind(core, m),
            Method::ExchangeUnbind(m) => self.exchange_unbind(core, m),
            Method::QueueDeclare(m) => self.queue_declare(core, m),
            Method::QueueDelete(m) => self.queue_delete(core, m),
            Method::QueueBind(m) => self.queue_bind(core, m),
            Method::QueueUnbind(m) => self.queue_unbind(core, m),
            Method::QueuePurge(m) => self.queue_purge(core, m),
            Method::BasicQos(m) => {
                self.qos(core, m.prefetch_size, m.prefetch_count, m.global)?;
                self.reply(core, false, BasicQosOk {}, None)
            }
            Method::BasicConsume(m) => self.consume(core, m),
            Method::BasicCancel(m) => self.cancel(core, m),
            Method::BasicGet(m) => self.get(core, m),
            Method::BasicRecover(m) => {
                self.recover(core, m.requeue)?;
                self.reply(core, false, BasicRecoverOk {}, None)
            }
            Method::BasicRecoverAsync(m) => self.recover(core, m.requeue),
            Method::ConfirmSelect(m) => {
                self.state.select_confirms()?;
                self.reply(core, m.no_wait, ConfirmSelectOk {}, None)
            }
            Method::TxSelect(_) => {
                self.state.tx_select(&core.client)?;
                self.reply(core, false, TxSelectOk {}, None)
            }
            Method::TxCommit(_) => {
                let (client, mut frames) = core.split();
                let at = self.state.tx_commit(client, &mut frames)?;
                self.reply(core, false, TxCommitOk {}, at)
            }
            Method::TxRollback(_) => {
                self.state.tx_rollback()?;
                self.reply(core, false, TxRollbackOk {}, None)
            }
            other => Err(Fault::new(
                ReplyCode::CommandInvalid,
                format!("unimplemented method {}", other.name()),
            )),
        }
    }

    /// Handles basic.ack.
    pub fn ack(&mut self, core: &mut Core, m: BasicAck) -> Result<(), Fault> {
        self.state
            .settle(&mut core.client, m.delivery_tag, m.multiple, Settle::Ack)
    }

    /// Handles basic.nack (RabbitMQ extension).
    pub fn nack(&mut self, core: &mut Core, m: BasicNack) -> Result<(), Fault> {
        self.state.settle(
            &mut core.client,
            m.delivery_tag,
            m.multiple,
            Self::rejection(m.requeue),
        )
    }

    /// Handles basic.reject.
    pub fn reject(&mut self, core: &mut Core, m: BasicReject) -> Result<(), Fault> {
        let (client, tag) = (&mut core.client, m.delivery_tag);
        if m.requeue {
            self.state.requeue_failed(client, tag)
        } else {
            self.state.settle(client, tag, false, Settle::Drop)
        }
    }

    fn rejection(requeue: bool) -> Settle {
        if requeue {
            Settle::Requeue
        } else {
            Settle::Drop
        }
    }

    /// Handles channel.flow. Like RabbitMQ, accepts active=true and refuses active=false.
    fn channel_flow(&mut self, core: &mut Core, active: bool) -> Result<(), Fault> {
        if !active {
            return Err(Fault::new(ReplyCode::NotImplemented, "active=false"));
        }
        self.reply(core, false, ChannelFlowOk { active: true }, None)
    }

    /// Handles basic.qos. Like RabbitMQ, supports no limit in bytes.
    fn qos(&mut self, core: &mut Core, size: u32, count: u16, global: bool) -> Result<(), Fault> {
        if size != 0 {
            return Err(Fault::new(
                ReplyCode::NotImplemented,
                format!("prefetch_size!=0 ({size})"),
            ));
        }
        self.state
            .set_prefetch(&mut core.client, count.into(), global);
        Ok(())
    }

    /// Handles basic.recover. Like RabbitMQ, supports only requeue=true.
    fn recover(&mut self, core: &mut Core, requeue: bool) -> Result<(), Fault> {
        if !requeue {
            return Err(Fault::new(ReplyCode::NotImplemented, "requeue=false"));
        }
        self.state.recover(&mut core.client)
    }

    /// Ends a method that has succeeded: sends its reply once the record at `at` is durable.
    fn reply(
        &self,
        core: &mut Core,
        no_wait: bool,
        reply: impl Into<Method>,
        at: Option<Location>,
    ) -> Result<(), Fault> {
        core.send_durably(self.state.number(), (!no_wait).then(|| reply.into()), at);
        Ok(())
    }

    /// Ends the channel: removes its consumers and requeues all unacknowledged deliveries.
    pub fn release(&mut self, core: &mut Core) {
        self.incoming = None;
        core.send_waiting_returns(self.state.number()..=self.state.number());
        self.state.release(&mut core.client);
    }
}
