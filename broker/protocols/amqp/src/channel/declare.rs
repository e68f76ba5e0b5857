//! Handlers of the classes exchange and queue: declare, delete, bind, unbind, purge.

use leveret_amqp_codec::method::{
    ExchangeBind, ExchangeBindOk, ExchangeDeclare, ExchangeDeclareOk, ExchangeDelete,
    ExchangeDeleteOk, ExchangeUnbind, ExchangeUnbindOk, QueueBind, QueueBindOk, QueueDeclare,
    QueueDeclareOk, QueueDelete, QueueDeleteOk, QueuePurge, QueuePurgeOk, QueueUnbind,
    QueueUnbindOk,
};
use leveret_amqp_codec::{FieldTable, ReplyCode, ShortStr};
use leveret_node::session::{BindingSpec, ExchangeSpec, Fault, QueueSpec};
use leveret_topology::{Destination, Key, Name, strip_cr_lf};

use super::Channel;
use crate::connection::Core;

/// Converts a name to declare, delete or bind. Like RabbitMQ, strips CR and LF from it.
fn clean_name(text: &ShortStr) -> Name {
    Name::from(strip_cr_lf(&text.to_string_lossy()).as_ref())
}

impl Channel {
    pub(super) fn exchange_declare(
        &mut self,
        core: &mut Core,
        m: ExchangeDeclare,
    ) -> Result<(), Fault> {
        let name = clean_name(&m.exchange);
        let result = if m.passive {
            core.client.find_exchange(&name).map(|()| None)
        } else {
            core.client.declare_exchange(ExchangeSpec {
                name,
                kind: crate::connection::name(&m.kind),
                durable: m.durable,
                auto_delete: m.auto_delete,
                internal: m.internal,
                arguments: m.arguments,
            })
        };
        let mode = core.client.config().compatibility();
        let at = result.map_err(|fault| match fault.code {
            ReplyCode::CommandInvalid if mode.unknown_types_close_channels => {
                Fault::precondition(fault.text)
            }
            _ => fault,
        })?;
        self.reply(core, m.no_wait, ExchangeDeclareOk {}, at)
    }

    pub(super) fn exchange_delete(
        &mut self,
        core: &mut Core,
        m: ExchangeDelete,
    ) -> Result<(), Fault> {
        let name = clean_name(&m.exchange);
        let at = core.client.delete_exchange(name, m.if_unused)?;
        self.reply(core, m.no_wait, ExchangeDeleteOk {}, at)
    }

    /// Handles exchange.bind (RabbitMQ extension).
    pub(super) fn exchange_bind(&mut self, core: &mut Core, m: ExchangeBind) -> Result<(), Fault> {
        let destination = Destination::Exchange(clean_name(&m.destination));
        let change = binding(&m.source, destination, &m.routing_key, m.arguments);
        let at = core.client.bind(change)?;
        self.reply(core, m.no_wait, ExchangeBindOk {}, at)
    }

    /// Handles exchange.unbind (RabbitMQ extension).
    pub(super) fn exchange_unbind(
        &mut self,
        core: &mut Core,
        m: ExchangeUnbind,
    ) -> Result<(), Fault> {
        let destination = Destination::Exchange(clean_name(&m.destination));
        let change = binding(&m.source, destination, &m.routing_key, m.arguments);
        let at = core.client.unbind(change)?;
        self.reply(core, m.no_wait, ExchangeUnbindOk {}, at)
    }

    pub(super) fn queue_bind(&mut self, core: &mut Core, m: QueueBind) -> Result<(), Fault> {
        let queue = self.declared_name(&m.queue)?;
        let key = self.binding_key(&m.queue, &m.routing_key);
        let change = binding(&m.exchange, Destination::Queue(queue), &key, m.arguments);
        let at = core.client.bind(change)?;
        self.reply(core, m.no_wait, QueueBindOk {}, at)
    }

    pub(super) fn queue_unbind(&mut self, core: &mut Core, m: QueueUnbind) -> Result<(), Fault> {
        let queue = self.declared_name(&m.queue)?;
        let key = self.binding_key(&m.queue, &m.routing_key);
        let change = binding(&m.exchange, Destination::Queue(queue), &key, m.arguments);
        let at = core.client.unbind(change)?;
        self.reply(core, false, QueueUnbindOk {}, at)
    }

    /// Like [`Channel::queue_name`], but strips CR and LF.
    fn declared_name(&self, text: &ShortStr) -> Result<Name, Fault> {
        if text.is_empty() {
            self.queue_name(text)
        } else {
            Ok(clean_name(text))
        }
    }

    /// AMQP 0-9-1: if both queue name and routing key are empty, the key is the name of the last
    /// declared queue.
    fn binding_key(&self, queue: &ShortStr, key: &ShortStr) -> ShortStr {
        match &self.last_queue {
            Some(last) if queue.is_empty() && key.is_empty() => {
                ShortStr::truncated(last.as_bytes())
            }
            _ => key.clone(),
        }
    }

    pub(super) fn queue_declare(&mut self, core: &mut Core, m: QueueDeclare) -> Result<(), Fault> {
        let name = clean_name(&m.queue);
        let queue = if m.passive {
            core.client.find_queue(&name)?
        } else {
            core.client.declare_queue(QueueSpec {
                name: (!m.queue.is_empty()).then_some(name),
                durable: m.durable,
                exclusive: m.exclusive,
                auto_delete: m.auto_delete,
                arguments: m.arguments,
            })?
        };
        let reply = QueueDeclareOk {
            queue: ShortStr::truncated(queue.name.as_bytes()),
            message_count: u32::try_from(queue.messages).unwrap_or(u32::MAX),
            consumer_count: queue.consumers,
        };
        self.last_queue = Some(queue.name);
        self.reply(core, m.no_wait, reply, queue.at)
    }

    /// The named queue, or the one declared last on this channel if the name is empty.
    pub(super) fn queue_name(&self, name: &ShortStr) -> Result<Name, Fault> {
        if name.is_empty() {
            return self
                .last_queue
                .clone()
                .ok_or_else(|| Fault::new(ReplyCode::NotFound, "no previously declared queue"));
        }
        Ok(crate::connection::name(name))
    }

    pub(super) fn queue_delete(&mut self, core: &mut Core, m: QueueDelete) -> Result<(), Fault> {
        let queue = self.declared_name(&m.queue)?;
        let (messages, at) = core.client.delete_queue(&queue, m.if_empty, m.if_unused)?;
        let message_count = u32::try_from(messages).unwrap_or(u32::MAX);
        // delete-ok precedes the basic.cancel that the deletion causes, because that goes through
        // the outbox.
        self.reply(core, m.no_wait, QueueDeleteOk { message_count }, at)
    }

    pub(super) fn queue_purge(&mut self, core: &mut Core, m: QueuePurge) -> Result<(), Fault> {
        let purged = core.client.purge_queue(&self.queue_name(&m.queue)?)?;
        let message_count = u32::try_from(purged).unwrap_or(u32::MAX);
        self.reply(core, m.no_wait, QueuePurgeOk { message_count }, None)
    }
}

fn binding(
    source: &ShortStr,
    destination: Destination,
    key: &ShortStr,
    arguments: FieldTable,
) -> BindingSpec {
    BindingSpec {
        source: clean_name(source),
        destination,
        key: Key::from(key.as_bytes()),
        arguments,
    }
}
