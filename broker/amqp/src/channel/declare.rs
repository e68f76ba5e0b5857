//! Handlers of the classes exchange and queue: declare, delete, bind, unbind, purge.

use std::sync::Arc;

use leveret_node::OwnerStatus;
use leveret_node::pending_reply::{Answer, Question};
use leveret_protocol::method::{
    ExchangeBind, ExchangeBindOk, ExchangeDeclare, ExchangeDeclareOk, ExchangeDelete,
    ExchangeDeleteOk, ExchangeUnbind, ExchangeUnbindOk, QueueBind, QueueBindOk, QueueDeclare,
    QueueDeclareOk, QueueDelete, QueueDeleteOk, QueuePurge, QueuePurgeOk, QueueUnbind,
    QueueUnbindOk,
};
use leveret_protocol::{FieldTable, Method, ReplyCode, ShortStr};
use leveret_storage::Location;
use leveret_topology::{
    Actor, Arguments, ChangeBinding, Command, DeclareExchange, DeclareQueue, DeleteExchange,
    DeleteQueue, Destination, Key, Name, Outcome, Permission, Placement, QueueInfo, Refusal,
    Resource, in_use, not_empty, strip_cr_lf,
};

use super::Channel;
use super::audit::Discard;
use crate::connection::{Core, Fault};

/// Converts a name to declare, delete or bind. Like RabbitMQ, strips CR and LF from it.
fn clean_name(text: &ShortStr) -> Name {
    Name::from(strip_cr_lf(&text.to_string_lossy()).as_ref())
}

/// Returns the reply to send, or `None` if the method had `no_wait` set.
fn unless_no_wait(no_wait: bool, method: impl Into<Method>) -> Option<Method> {
    (!no_wait).then(|| method.into())
}

impl Core {
    /// The client's identity for permission checks.
    fn actor<'a>(&'a self, variables: &'a [(&'a str, &'a str)]) -> Actor<'a> {
        Actor {
            user: &self.session.user,
            connection: Some(self.id),
            variables,
        }
    }

    fn variables(&self) -> Vec<(&str, &str)> {
        self.session
            .client_id
            .iter()
            .map(|id| ("client_id", id.as_str()))
            .collect()
    }

    /// Runs a check against the metadata with the user's permissions.
    fn check<R>(
        &mut self,
        check: impl FnOnce(&leveret_topology::Topology, &Actor<'_>) -> Result<R, Refusal>,
    ) -> Result<R, Fault> {
        self.authorized(|core| check(&core.node.topology(), &core.actor(&core.variables())))
    }

    /// Proposes a metadata command and sends the reply once the command is durable.
    fn propose(
        &mut self,
        channel: u16,
        command: &Command,
        answer: Option<Method>,
    ) -> Result<(), Fault> {
        let (_, at) = self.propose_for_outcome(|| command.clone())?;
        self.send_durably(channel, answer, at);
        Ok(())
    }

    /// Proposes a metadata command. Returns its outcome and the journal record that must be durable
    /// before the reply is sent.
    fn propose_for_outcome(
        &mut self,
        command: impl FnOnce() -> Command,
    ) -> Result<(Outcome, Option<Location>), Fault> {
        let user = self.session.user.clone();
        match self.ask(Question::Proposal, |node, reply| {
            node.events()
                .on_behalf_of(&user, || node.propose_for(&command(), reply))
        })? {
            Answer::Proposed(proposed) => Ok(proposed?),
            other => Err(Fault::unexpected_answer(&other)),
        }
    }

    /// Returns a queue's ready messages and consumers. `queue` may be `None` only if an earlier run
    /// has asked. `touch` restarts `x-expires`, as a declare does.
    fn counts_of(&mut self, queue: Option<&QueueInfo>, touch: bool) -> Result<(u64, u32), Fault> {
        let now_ms = self.now_ms;
        match self.ask(Question::Counts, |node, reply| {
            node.counts_for(queue?, touch, now_ms, reply)
        })? {
            Answer::Counts(ready, consumers) => Ok((ready, consumers)),
            other => Err(Fault::unexpected_answer(&other)),
        }
    }

    /// Whether an exclusive queue that was refused as locked is gone or about to go, because its
    /// owner has disconnected. The same client may have reconnected and be redeclaring it. Asking
    /// takes a moment, so the caller can retry at once.
    fn owner_has_left(&mut self, queue: &str) -> Result<bool, Fault> {
        // Do not wait on a connection whose own client has disconnected: that client may want the
        // queue on its next connection.
        if !self.node.connections().is_open(self.id) {
            return Ok(false);
        }
        let owner = match self.node.exclusive_owner_status(&self.session.vhost, queue) {
            OwnerStatus::Connected => return Ok(false),
            OwnerStatus::Gone => return Ok(true),
            OwnerStatus::Unknown(owner) => owner,
        };
        let answer = self.ask(Question::Owner, |node, reply| {
            node.find_owner_for(owner, reply)
        })?;
        match answer {
            Answer::Found(open) => Ok(!open),
            other => Err(Fault::unexpected_answer(&other)),
        }
    }

    /// Whether an earlier run of the handler has passed its checks and made its proposal, directly
    /// or through a queue's leader.
    fn has_proposed(&self) -> bool {
        self.asked.was_asked(Question::Proposal) || self.asked.was_asked(Question::Delete)
    }

    /// Purges a queue, and returns the number of removed messages.
    fn purge_queue(&mut self, queue: &str) -> Result<u64, Fault> {
        let vhost = self.session.vhost.clone();
        let queue = self.check(|topology, actor| {
            topology.check_permission(actor, Resource::queue(&vhost, queue), Permission::Read)?;
            let queue = topology.expect_queue(&vhost, queue)?;
            leveret_topology::check_exclusive_access(queue, actor.connection)?;
            Ok(queue.clone())
        })?;
        super::stream::refuse("queue.purge", &queue)?;
        let now_ms = self.now_ms;
        match self.ask(Question::Purge, |node, reply| {
            node.purge_for(&queue, now_ms, reply)
        })? {
            Answer::Purged(purged) => Ok(purged),
            other => Err(Fault::unexpected_answer(&other)),
        }
    }

    /// Deletes a queue if it exists. Returns the number of deleted messages and the journal record
    /// that must be durable before the reply is sent.
    fn delete_queue(
        &mut self,
        queue: Name,
        m: &QueueDelete,
    ) -> Result<(u64, Option<Location>), Fault> {
        let vhost = self.session.vhost.clone();
        let mut found = None;
        // A rerun skips the checks, because its own proposal may have deleted the queue.
        if !self.has_proposed() {
            found = self.check(|topology, actor| {
                Ok(topology.check_delete_queue(&vhost, &queue, actor)?.cloned())
            })?;
            if found.is_none() {
                self.await_propagation(None)?;
                return Ok((0, None));
            }
        }
        let resource = Resource::queue(&vhost, &queue);
        let check_conditions = |messages: u64, consumers: u32| {
            if m.if_empty && messages > 0 {
                return Err(not_empty(resource));
            }
            if m.if_unused && consumers > 0 {
                return Err(in_use(resource));
            }
            Ok(())
        };
        let delete = || self.node.try_delete_if(found.as_ref()?, check_conditions);
        if let Some(deleted) = self.node.events().on_behalf_of(&self.session.user, delete) {
            return Ok(deleted?);
        }
        if m.if_empty || m.if_unused {
            // The queue's leader checks the conditions and deletes, so that no publish or consumer
            // comes in between.
            let decided = self.ask(Question::Delete, |node, reply| {
                node.delete_for(found.as_deref()?, m.if_empty, m.if_unused, reply)
            })?;
            return match decided {
                Answer::Purged(messages) => Ok((messages, None)),
                Answer::Counts(messages, consumers) => {
                    check_conditions(messages, consumers)?;
                    let text = "the queue could not be deleted";
                    Err(Fault::new(ReplyCode::InternalError, text))
                }
                other => Err(Fault::unexpected_answer(&other)),
            };
        }
        let (messages, _) = self.counts_of(found.as_deref(), false)?;
        let (name, id) = (queue, found.map(|found| found.id));
        let (_, at) =
            self.propose_for_outcome(|| Command::DeleteQueue(DeleteQueue { vhost, name, id }))?;
        Ok((messages, at))
    }
}

impl Channel {
    pub(super) fn exchange_declare(
        &mut self,
        core: &mut Core,
        m: ExchangeDeclare,
    ) -> Result<(), Fault> {
        let vhost = core.session.vhost.clone();
        let exchange = clean_name(&m.exchange);
        if m.passive {
            core.check(|topology, _| {
                leveret_topology::check_not_default(&exchange)?;
                topology.expect_exchange(&vhost, &exchange).map(|_| ())
            })?;
            core.await_propagation(None)?;
            core.send_durably(
                self.number,
                unless_no_wait(m.no_wait, ExchangeDeclareOk {}),
                None,
            );
            return Ok(());
        }
        let declare = DeclareExchange {
            durable: m.durable,
            auto_delete: m.auto_delete,
            internal: m.internal,
            arguments: Arguments::from(m.arguments),
            user: Some(core.session.user.clone()),
            ..DeclareExchange::new(&vhost, &exchange, &m.kind.to_string_lossy())
        };
        let exists = !core.has_proposed()
            && core.check(|topology, actor| {
                topology
                    .check_declare_exchange(&declare, Some(actor))
                    .map(|found| found.is_some())
            })?;
        let reply = unless_no_wait(m.no_wait, ExchangeDeclareOk {});
        if exists {
            core.await_propagation(None)?;
            core.send_durably(self.number, reply, None);
            return Ok(());
        }
        core.propose(self.number, &Command::DeclareExchange(declare), reply)
    }

    pub(super) fn exchange_delete(
        &mut self,
        core: &mut Core,
        m: ExchangeDelete,
    ) -> Result<(), Fault> {
        let delete = DeleteExchange {
            vhost: core.session.vhost.clone(),
            name: clean_name(&m.exchange),
            if_unused: m.if_unused,
        };
        if !core.has_proposed() {
            core.check(|topology, actor| topology.check_delete_exchange(&delete, Some(actor)))?;
        }
        let reply = unless_no_wait(m.no_wait, ExchangeDeleteOk {});
        core.propose(self.number, &Command::DeleteExchange(delete), reply)
    }

    /// Handles exchange.bind (RabbitMQ extension).
    pub(super) fn exchange_bind(&mut self, core: &mut Core, m: ExchangeBind) -> Result<(), Fault> {
        let destination = Destination::Exchange(clean_name(&m.destination));
        let change = binding(core, &m.source, destination, &m.routing_key, m.arguments);
        self.bind(core, change, unless_no_wait(m.no_wait, ExchangeBindOk {}))
    }

    /// Handles exchange.unbind (RabbitMQ extension).
    pub(super) fn exchange_unbind(
        &mut self,
        core: &mut Core,
        m: ExchangeUnbind,
    ) -> Result<(), Fault> {
        let destination = Destination::Exchange(clean_name(&m.destination));
        let change = binding(core, &m.source, destination, &m.routing_key, m.arguments);
        self.unbind(core, change, unless_no_wait(m.no_wait, ExchangeUnbindOk {}))
    }

    pub(super) fn queue_bind(&mut self, core: &mut Core, m: QueueBind) -> Result<(), Fault> {
        let queue = self.declared_name(&m.queue)?;
        let key = self.binding_key(&m.queue, &m.routing_key);
        let change = binding(
            core,
            &m.exchange,
            Destination::Queue(queue),
            &key,
            m.arguments,
        );
        self.bind(core, change, unless_no_wait(m.no_wait, QueueBindOk {}))
    }

    pub(super) fn queue_unbind(&mut self, core: &mut Core, m: QueueUnbind) -> Result<(), Fault> {
        let queue = self.declared_name(&m.queue)?;
        let key = self.binding_key(&m.queue, &m.routing_key);
        let change = binding(
            core,
            &m.exchange,
            Destination::Queue(queue),
            &key,
            m.arguments,
        );
        self.unbind(core, change, unless_no_wait(false, QueueUnbindOk {}))
    }

    /// Like [`Channel::queue_name`], but strips CR and LF.
    fn declared_name(&self, text: &ShortStr) -> Result<Name, Fault> {
        match text.is_empty() {
            true => self.queue_name(text),
            false => Ok(clean_name(text)),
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

    fn bind(
        &mut self,
        core: &mut Core,
        change: ChangeBinding,
        reply: Option<Method>,
    ) -> Result<(), Fault> {
        let exists = !core.has_proposed()
            && core.check(|topology, actor| topology.check_bind(&change, Some(actor)))?;
        if exists {
            core.await_propagation(None)?;
            core.send_durably(self.number, reply, None);
            return Ok(());
        }
        core.propose(self.number, &Command::Bind(change), reply)
    }

    fn unbind(
        &mut self,
        core: &mut Core,
        change: ChangeBinding,
        reply: Option<Method>,
    ) -> Result<(), Fault> {
        let exists = core.has_proposed()
            || core.check(|topology, actor| topology.check_unbind(&change, Some(actor)))?;
        if !exists {
            core.await_propagation(None)?;
            core.send_durably(self.number, reply, None);
            return Ok(());
        }
        core.propose(self.number, &Command::Unbind(change), reply)
    }

    pub(super) fn queue_declare(
        &mut self,
        core: &mut Core,
        mut m: QueueDeclare,
    ) -> Result<(), Fault> {
        let asked = clean_name(&m.queue);
        if let Some(consumers) = Self::declare_reply_address(core, &asked) {
            let reply = QueueDeclareOk {
                queue: m.queue,
                message_count: 0,
                consumer_count: consumers?,
            };
            self.last_queue = Some(asked);
            core.send_durably(self.number, unless_no_wait(m.no_wait, reply), None);
            return Ok(());
        }
        if m.passive {
            return self.queue_declare_passive(core, &m);
        }
        let vhost = core.session.vhost.clone();
        let server_named = m.queue.is_empty();
        let queue = if server_named {
            let kept = self.declaring.take();
            kept.unwrap_or_else(|| Name::from(core.node.new_name("amq.gen-")))
        } else {
            clean_name(&m.queue)
        };
        let durable = m.durable && !m.exclusive;
        let is_for_replies = !durable && (m.exclusive || m.arguments.get("x-expires").is_some());
        let group = is_for_replies.then(|| core.node.reply_queue_group(&queue));
        let group = group
            .flatten()
            .unwrap_or_else(|| core.node.choose_group(&vhost, &queue, durable, true));
        let mut declare = DeclareQueue {
            server_named,
            // An exclusive queue is never durable, whatever the client asked for.
            durable,
            auto_delete: m.auto_delete,
            exclusive_owner: m.exclusive.then_some(core.id),
            arguments: Arguments::from(m.arguments),
            placement: Placement {
                local: group,
                mirrored: group,
            },
            user: Some(core.session.user.clone()),
            ..DeclareQueue::new(&vhost, &queue)
        };
        core.node.prefer_local_group(&mut declare, is_for_replies);
        let result = Self::find_or_declare(core, &declare);
        if server_named && result.as_ref().is_err_and(|fault| fault.waits) {
            self.declaring = Some(queue);
        }
        // The metadata leader may know of the queue before this node does.
        if let Err(fault) = &result
            && fault.code == ReplyCode::ResourceLocked
            && core.owner_has_left(&declare.name)?
        {
            core.asked.clear();
            m.arguments = declare.arguments.as_table().clone();
            return self.handle(core, m.into());
        }
        let (queue, at) = result?;
        let Some(queue) = queue else {
            return Err(Fault::new(ReplyCode::InternalError, "no queue"));
        };
        self.send_declare_ok(core, &queue, m.no_wait, at)?;
        core.counts.queues_declared += 1;
        Ok(())
    }

    /// Returns the existing or newly declared queue, and the journal record that must be durable
    /// before the reply is sent.
    fn find_or_declare(
        core: &mut Core,
        declare: &DeclareQueue,
    ) -> Result<(Option<Arc<QueueInfo>>, Option<Location>), Fault> {
        if !core.has_proposed() {
            let found = core.authorized(|core| {
                let (topology, variables) = (core.node.topology(), core.variables());
                let actor = core.actor(&variables);
                let found = topology.check_declare_queue(declare, Some(&actor))?;
                if let Some(found) = found {
                    leveret_topology::check_exclusive_access(found, actor.connection)?;
                    core.node.touch(found, core.now_ms);
                }
                Ok(found.cloned())
            })?;
            if let Some(found) = found {
                core.await_propagation(Some(found.id.0))?;
                return Ok((Some(found), None));
            }
        }
        let (outcome, at) = core.propose_for_outcome(|| Command::DeclareQueue(declare.clone()))?;
        Ok((outcome.queue, at))
    }

    fn queue_declare_passive(&mut self, core: &mut Core, m: &QueueDeclare) -> Result<(), Fault> {
        let queue = clean_name(&m.queue);
        let vhost = core.session.vhost.clone();
        let queue = core.authorized(|core| {
            let topology = core.node.topology();
            let queue = topology.expect_queue(&vhost, &queue)?;
            leveret_topology::check_exclusive_access(queue, Some(core.id))?;
            core.node.touch(queue, core.now_ms);
            Ok(queue.clone())
        })?;
        core.await_propagation(Some(queue.id.0))?;
        self.send_declare_ok(core, &queue, m.no_wait, None)
    }

    fn send_declare_ok(
        &mut self,
        core: &mut Core,
        queue: &QueueInfo,
        no_wait: bool,
        at: Option<Location>,
    ) -> Result<(), Fault> {
        let (messages, consumers) = core.counts_of(Some(queue), true)?;
        self.last_queue = Some(queue.name.clone());
        let reply = QueueDeclareOk {
            queue: ShortStr::truncated(queue.name.as_bytes()),
            message_count: u32::try_from(messages).unwrap_or(u32::MAX),
            consumer_count: consumers,
        };
        core.send_durably(self.number, unless_no_wait(no_wait, reply), at);
        Ok(())
    }

    pub(super) fn queue_delete(&mut self, core: &mut Core, m: QueueDelete) -> Result<(), Fault> {
        let queue = self.declared_name(&m.queue)?;
        let deleted = core.delete_queue(queue.clone(), &m);
        self.audit(
            core,
            Discard::Delete,
            &queue,
            deleted.as_ref().map(|it| it.0),
        );
        let (messages, at) = deleted?;
        let message_count = u32::try_from(messages).unwrap_or(u32::MAX);
        // delete-ok precedes the basic.cancel that the deletion causes, because that goes through
        // the outbox.
        let reply = unless_no_wait(m.no_wait, QueueDeleteOk { message_count });
        core.send_durably(self.number, reply, at);
        Ok(())
    }

    pub(super) fn queue_purge(&mut self, core: &mut Core, m: QueuePurge) -> Result<(), Fault> {
        let queue = self.queue_name(&m.queue)?;
        let purged = core.purge_queue(&queue);
        self.audit(core, Discard::Purge, &queue, purged.as_ref().copied());
        let purged = purged?;
        let reply = QueuePurgeOk {
            message_count: u32::try_from(purged).unwrap_or(u32::MAX),
        };
        core.send_durably(self.number, unless_no_wait(m.no_wait, reply), None);
        Ok(())
    }
}

fn binding(
    core: &Core,
    source: &ShortStr,
    destination: Destination,
    key: &ShortStr,
    arguments: FieldTable,
) -> ChangeBinding {
    ChangeBinding {
        vhost: core.session.vhost.clone(),
        source: clean_name(source),
        destination,
        routing_key: Key::from(key.as_bytes()),
        arguments: Arguments::from(arguments),
        connection: Some(core.id),
    }
}
