//! Declares, deletes, binds and purges exchanges and queues for a client, with its permissions.
//!
//! Each request first waits for the metadata lease.

use std::sync::Arc;

use leveret_amqp_codec::{FieldTable, ReplyCode};
use leveret_bytes::{ClusterFeature, Location};
use leveret_topology::{
    Arguments, Author, ChangeBinding, Command, DeclareExchange, DeclareQueue, DeleteExchange,
    DeleteQueue, Destination, Key, Name, Outcome, QueueInfo, QueueType, Resource, in_use,
    not_empty, setting,
};

use super::audit::Discard;
use crate::clients::pending_reply::{Answer, Question};
use crate::queues::group_choice::{QueueUse, is_reply_queue};
use crate::session::peers::OwnerStatus;
use crate::session::{ClientSession, Fault};

/// An exchange to declare.
#[derive(Clone, Debug, Default)]
pub struct ExchangeSpec {
    /// The name.
    pub name: Name,
    /// The type, such as `topic`.
    pub kind: Name,
    /// The exchange survives a restart.
    pub durable: bool,
    /// The exchange is deleted with its last binding.
    pub auto_delete: bool,
    /// Clients may not publish to the exchange.
    pub internal: bool,
    /// The optional arguments.
    pub arguments: FieldTable,
}

/// A queue to declare.
#[derive(Clone, Debug, Default)]
pub struct QueueSpec {
    /// The name; `None` lets the broker choose one.
    pub name: Option<Name>,
    /// The queue survives a restart, unless it is exclusive.
    pub durable: bool,
    /// The queue belongs to this session, and ends with it.
    pub exclusive: bool,
    /// The queue is deleted with its last consumer.
    pub auto_delete: bool,
    /// The optional arguments.
    pub arguments: FieldTable,
}

/// A binding to add or remove.
#[derive(Clone, Debug)]
pub struct BindingSpec {
    /// The source exchange.
    pub source: Name,
    /// The queue or exchange that gets the messages.
    pub destination: Destination,
    /// The binding key.
    pub key: Key,
    /// The optional arguments.
    pub arguments: FieldTable,
}

/// A queue that was declared or found.
#[derive(Debug)]
pub struct DeclaredQueue {
    /// The name.
    pub name: Name,
    /// The number of ready messages.
    pub messages: u64,
    /// The number of consumers.
    pub consumers: u32,
    /// The journal record that must be durable before the reply is sent.
    pub at: Option<Location>,
}

impl ClientSession {
    /// Checks that an exchange exists.
    pub fn find_exchange(&mut self, name: &str) -> Result<(), Fault> {
        self.await_metadata()?;
        leveret_topology::check_not_default(name)?;
        self.check_passive_declare(Resource::exchange(&self.principal.vhost.clone(), name))?;
        self.base
            .topology()
            .expect_exchange(&self.principal.vhost, name)?;
        self.await_propagation(None)
    }

    /// Declares an exchange, or checks that the existing one is equivalent.
    pub fn declare_exchange(&mut self, spec: ExchangeSpec) -> Result<Option<Location>, Fault> {
        self.await_metadata()?;
        let alternate = spec.arguments.get(setting::ALTERNATE_EXCHANGE.argument);
        let alternate = alternate.and_then(|value| value.as_text());
        let declare = DeclareExchange {
            alternate_takes_all_keys: alternate.is_some_and(|name| !self.has_limited_keys(name)),
            durable: spec.durable,
            auto_delete: spec.auto_delete,
            internal: spec.internal,
            arguments: Arguments::from_client(spec.arguments),
            user: Some(self.principal.user.clone()),
            ..DeclareExchange::new(&self.principal.vhost, &spec.name, &spec.kind)
        };
        loop {
            let result = self.find_or_declare_exchange(&declare);
            if !self.lost_durability_race(&result) {
                return result;
            }
            self.request.asked.clear();
        }
    }

    fn find_or_declare_exchange(
        &mut self,
        declare: &DeclareExchange,
    ) -> Result<Option<Location>, Fault> {
        let (is_new, as_existing) = if self.request.has_proposed() {
            (true, None)
        } else {
            self.authorized(|client| {
                let (topology, variables) = (client.base.topology(), client.variables());
                let as_existing = client.as_existing_exchange(&topology, declare);
                let checked = as_existing.as_ref().unwrap_or(declare);
                let actor = client.actor(&variables);
                let found = topology.check_declare_exchange(checked, Some(&actor))?;
                // The declare keeps an exchange that is about to be deleted.
                let is_new = found.is_none_or(|it| topology.is_ending_exchange(it));
                Ok((is_new, as_existing))
            })?
        };
        if is_new && !self.request.has_proposed() {
            self.check_exchange_share()?;
            if declare.own_queue().is_some() {
                self.check_queue_share(1)?;
            }
        }
        let command = if !is_new && as_existing.is_some() && declare.durable && self.is_oslo() {
            Command::MakeExchangeDurable {
                vhost: declare.vhost.clone(),
                name: declare.name.clone(),
            }
        } else if is_new {
            as_existing.unwrap_or_else(|| declare.clone()).into()
        } else {
            return self.propose_if(false, as_existing.unwrap_or_else(|| declare.clone()).into());
        };
        let (outcome, at) = self.propose_for_outcome(|| command)?;
        if outcome.exchange.is_none() {
            // The exchange was deleted before it could become durable.
            self.request.asked.clear();
            return self.find_or_declare_exchange(declare);
        }
        Ok(at)
    }

    /// Deletes an exchange if it exists.
    pub fn delete_exchange(
        &mut self,
        name: Name,
        if_unused: bool,
    ) -> Result<Option<Location>, Fault> {
        self.await_metadata()?;
        let delete = DeleteExchange {
            vhost: self.principal.vhost.clone(),
            name,
            if_unused,
        };
        if !self.request.has_proposed() {
            self.check(|topology, actor| topology.check_delete_exchange(&delete, Some(actor)))?;
        }
        self.propose_if(true, Command::DeleteExchange(delete))
    }

    /// Adds a binding unless it exists.
    pub fn bind(&mut self, spec: BindingSpec) -> Result<Option<Location>, Fault> {
        self.await_metadata()?;
        let mut change = self.binding(spec);
        let mut is_new = true;
        if !self.request.has_proposed() {
            (is_new, change.takes_over) = self.check(|topology, actor| {
                let exists = topology.check_bind(&change, Some(actor))?;
                Ok((!exists, topology.takes_binding_over(actor, &change)))
            })?;
        }
        let history = self
            .base
            .topology()
            .history_of(&change.vhost, &change.source);
        let source = change.source.clone();
        let destination = change.destination.clone();
        let key = change.routing_key.clone();
        let record = match history.filter(|_| is_new) {
            Some(history) => self.bind_with_history(change, history)?,
            None => self.propose_if(is_new || change.takes_over, Command::Bind(change))?,
        };
        self.login
            .remember_binding(&self.principal, source, destination, key);
        Ok(record)
    }

    /// Removes a binding if it exists.
    pub fn unbind(&mut self, spec: BindingSpec) -> Result<Option<Location>, Fault> {
        self.await_metadata()?;
        let change = self.binding(spec);
        let exists = self.request.has_proposed()
            || self.check(|topology, actor| topology.check_unbind(&change, Some(actor)))?;
        self.propose_if(exists, Command::Unbind(change))
    }

    /// The journal record that a reply must wait for if its change was already made.
    pub fn unsynced_change(&self) -> Option<Location> {
        self.parts.metadata.unsynced_change()
    }

    /// Whether stored topic permissions let the user write only some keys to `exchange`.
    fn has_limited_keys(&self, exchange: &str) -> bool {
        let topology = self.base.topology();
        let vhost = topology.vhost(&self.principal.vhost);
        vhost.is_some_and(|vhost| vhost.limits_writes(&self.principal.user, exchange))
    }

    pub(in crate::session) fn binding(&self, spec: BindingSpec) -> ChangeBinding {
        let author = Author {
            user: self.principal.user.clone(),
            had_limited_keys: matches!(&spec.destination, Destination::Exchange(name)
                if self.has_limited_keys(name)),
        };
        ChangeBinding {
            vhost: self.principal.vhost.clone(),
            source: spec.source,
            destination: spec.destination,
            routing_key: spec.key,
            arguments: Arguments::from(spec.arguments),
            connection: Some(self.id),
            author: Some(author),
            takes_over: false,
        }
    }

    /// Whether a queue exists. This asks no other node.
    pub fn has_queue(&mut self, name: &str) -> Result<bool, Fault> {
        self.await_metadata()?;
        Ok(self
            .base
            .topology()
            .queue(&self.principal.vhost, name)
            .is_some())
    }

    /// Looks a queue up, and restarts its `x-expires` timer. In the modes of RabbitMQ 4, that of a
    /// quorum queue runs on.
    pub fn find_queue(&mut self, name: &Name) -> Result<DeclaredQueue, Fault> {
        self.await_metadata_for_declare()?;
        if let Some(address) = self.find_reply_address(name)? {
            return Ok(address);
        }
        self.check_passive_declare(Resource::queue(&self.principal.vhost.clone(), name))?;
        let topology = self.base.topology();
        let queue = Arc::clone(topology.expect_queue(&self.principal.vhost, name)?);
        leveret_topology::check_exclusive_access(&queue, Some(self.id))?;
        // A passive declare must not keep an auto-delete queue that waits for its dead letters.
        let touch = if queue.settings.expires_ms.is_some() {
            let mode = self.base.compatibility();
            queue.kind != QueueType::Quorum || mode.passive_declares_renew_quorum_queues
        } else {
            !queue.auto_delete
        };
        if touch {
            self.parts.queues.touch(&queue, self.now_ms);
        }
        drop(topology);
        self.await_propagation(Some(queue.id.0))?;
        self.describe(&queue, touch, None)
    }

    /// Declares a queue, or checks that the existing one is equivalent.
    pub fn declare_queue(&mut self, spec: QueueSpec) -> Result<DeclaredQueue, Fault> {
        self.await_metadata_for_declare()?;
        let server_named = spec.name.is_none();
        let name = spec.name.clone().or_else(|| self.request.declaring.take());
        let name = name.unwrap_or_else(|| crate::base::random::name("amq.gen-").into());
        if let Some(address) = self.find_reply_address(&name)? {
            return Ok(address);
        }
        let mut placed = spec.clone();
        // A mover's consumer ends no auto-delete queue, and no later connection knows this name.
        placed.exclusive |= self.principal.is_mover && server_named && spec.auto_delete;
        let declare = self.placed_declare(&name, placed, false);
        let mut result = self.find_or_declare(&declare);
        while self.lost_durability_race(&result) {
            self.request.asked.clear();
            result = self.find_or_declare(&declare);
        }
        if server_named && result.as_ref().is_err_and(|fault| fault.waits) {
            self.request.declaring = Some(name);
        }
        if result.as_ref().is_err_and(|fault| {
            matches!(
                fault.code,
                ReplyCode::ResourceLocked | ReplyCode::PreconditionFailed
            ) && !fault.waits
        }) {
            self.await_auto_delete(&declare.name)?;
        }
        // The metadata leader may know of the queue before this node does.
        if let Err(fault) = &result
            && fault.code == ReplyCode::ResourceLocked
            && self.owner_has_left(&declare.name)?
        {
            self.request.asked.clear();
            return self.declare_queue(spec);
        }
        let (Some(mut queue), at) = result? else {
            // The queue was deleted before it could become durable.
            self.request.asked.clear();
            return self.declare_queue(spec);
        };
        if declare.durable && self.is_oslo() {
            self.await_durable_queue(queue.id)?;
            // The queue may be in another group now.
            let current = self.base.topology().queue_by_id(queue.id).cloned();
            queue = current.unwrap_or(queue);
        }
        let declared = self.describe(&queue, true, at)?;
        self.stats.counts.queues_declared += 1;
        Ok(declared)
    }

    /// Waits for the deletion of an auto-delete queue that has lost its last consumer. The leader
    /// answers after it, and the repeated declare then conflicts with nothing.
    fn await_auto_delete(&mut self, name: &str) -> Result<(), Fault> {
        let queue = self
            .base
            .topology()
            .queue(&self.principal.vhost, name)
            .cloned();
        match queue {
            Some(queue)
                if queue.auto_delete && !queue.is_exclusive() && !self.request.has_proposed() =>
            {
                // A touch also waits for a deletion that only this node has not applied, but it
                // would revive a queue that waits for its dead letters.
                let touch = queue.settings.dead_letter_exchange.is_none();
                self.counts_of(Some(&queue), touch).map(drop)
            }
            _ => Ok(()),
        }
    }

    /// The command that declares the queue `name`, in the group that suits it. The durable queues
    /// of stored sessions are spread like others, because they outlive their client's connection.
    pub(in crate::session) fn placed_declare(
        &self,
        name: &Name,
        spec: QueueSpec,
        is_of_session: bool,
    ) -> DeclareQueue {
        let server_named = spec.name.is_none();
        let durable = spec.durable && !spec.exclusive;
        let mut declare = DeclareQueue {
            server_named,
            durable,
            auto_delete: spec.auto_delete,
            exclusive_owner: spec.exclusive.then_some(self.id),
            arguments: Arguments::from_client(spec.arguments),
            user: Some(self.principal.user.clone()),
            ..DeclareQueue::new(&self.principal.vhost, name)
        };
        if self.base.compatibility().has_lenient_arguments {
            declare.accept_as_rabbitmq_4();
        }
        let usage = if durable && is_of_session {
            QueueUse::Bulk
        } else if is_reply_queue(name, spec.exclusive || spec.auto_delete, &declare.arguments) {
            QueueUse::Replies
        } else if self.is_oslo() {
            QueueUse::Requests
        } else {
            QueueUse::Unknown
        };
        self.parts.queues.place_for_client(&mut declare, usage);
        declare
    }

    /// Returns the existing or newly declared queue, and the journal record that must be durable
    /// before the reply is sent.
    fn find_or_declare(
        &mut self,
        declare: &DeclareQueue,
    ) -> Result<(Option<Arc<QueueInfo>>, Option<Location>), Fault> {
        if !self.request.has_proposed() {
            let found = self.authorized(|client| {
                let (topology, variables) = (client.base.topology(), client.variables());
                let actor = client.actor(&variables);
                let as_existing = client
                    .as_existing_quorum_queue(&topology, declare)
                    .or_else(|| client.as_existing_queue(&topology, declare));
                let checked = as_existing.as_ref().unwrap_or(declare);
                let found = topology.check_declare_queue(checked, Some(&actor))?;
                if let Some(found) = found {
                    leveret_topology::check_exclusive_access(found, actor.connection)?;
                    client.parts.queues.touch(found, client.now_ms);
                }
                Ok(found.cloned())
            })?;
            if let Some(found) = found {
                if declare.durable && !found.durable {
                    if self.is_oslo() {
                        let command = Command::MakeQueueDurable {
                            queue: found.id,
                            group: declare.placement.local,
                        };
                        let (outcome, at) = self.propose_for_outcome(|| command)?;
                        return Ok((outcome.queue, at));
                    }
                    self.warn_not_durable(found.resource());
                }
                self.await_propagation(Some(found.id.0))?;
                let survives = found.durable && declare.exclusive_owner.is_none();
                let at = survives.then(|| self.parts.metadata.unsynced_change());
                return Ok((Some(found), at.flatten()));
            }
            self.check_queue_share(1)?;
        }
        let (outcome, at) = self.propose_for_outcome(|| declare.clone().into())?;
        Ok((outcome.queue, at))
    }

    fn describe(
        &mut self,
        queue: &QueueInfo,
        touch: bool,
        at: Option<Location>,
    ) -> Result<DeclaredQueue, Fault> {
        let (messages, consumers) = self.counts_of(Some(queue), touch)?;
        Ok(DeclaredQueue {
            name: queue.name.clone(),
            messages,
            consumers,
            at,
        })
    }

    /// Like [`Self::await_metadata`], but a declare that has waited for its queue's leader starts
    /// again if the metadata has ceased to be current meanwhile. The queue may be deleted by now,
    /// and a leader counts a deleted queue as empty.
    fn await_metadata_for_declare(&mut self) -> Result<(), Fault> {
        if self.request.asked.was_asked(Question::Counts)
            && !self.request.has_proposed()
            && !self.parts.metadata.metadata_is_current(self.now_ms)
        {
            self.request.asked.clear();
        }
        self.await_metadata()
    }

    /// Deletes a queue if it exists, and returns the number of deleted messages.
    pub fn delete_queue(
        &mut self,
        name: &Name,
        if_empty: bool,
        if_unused: bool,
    ) -> Result<(u64, Option<Location>), Fault> {
        self.await_metadata()?;
        let deleted = self.delete(name.clone(), if_empty, if_unused);
        if deleted.as_ref().err().is_none_or(|fault| fault.waits) {
            self.note_deletion(name);
        }
        self.audit(Discard::Delete, name, deleted.as_ref().map(|it| it.0));
        deleted
    }

    /// Purges a queue, and returns the number of removed messages.
    pub fn purge_queue(&mut self, name: &str) -> Result<u64, Fault> {
        self.await_metadata()?;
        let purged = self.purge(name);
        self.audit(Discard::Purge, name, purged.as_ref().copied());
        purged
    }

    /// Proposes a command if it `is_needed`, and else waits until every node has the present state.
    fn propose_if(&mut self, is_needed: bool, command: Command) -> Result<Option<Location>, Fault> {
        if is_needed {
            return Ok(self.propose_for_outcome(|| command)?.1);
        }
        self.await_propagation(None)?;
        Ok(self.parts.metadata.unsynced_change_for(&command))
    }

    /// Proposes a metadata command. Returns its outcome and the journal record that must be durable
    /// before the reply is sent.
    pub(in crate::session) fn propose_for_outcome(
        &mut self,
        command: impl FnOnce() -> Command,
    ) -> Result<(Outcome, Option<Location>), Fault> {
        let user = self.principal.user.clone();
        match self.ask(Question::Proposal, |parts, reply| {
            parts
                .base
                .events()
                .on_behalf_of(&user, || parts.metadata.submit_for(&command(), reply))
        })? {
            Answer::Proposed(proposed) => Ok(proposed?),
            other => Err(Fault::unexpected_answer(&other)),
        }
    }

    /// Returns a queue's ready messages and consumers. `queue` may be `None` only if an earlier run
    /// has asked. `touch` restarts `x-expires`, as a declare does.
    fn counts_of(&mut self, queue: Option<&QueueInfo>, touch: bool) -> Result<(u64, u32), Fault> {
        let now_ms = self.now_ms;
        match self.ask(Question::Counts, |parts, reply| {
            parts.queues.counts_for(queue?, touch, now_ms, reply)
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
        if !self.base.connections().is_open(self.id) {
            return Ok(false);
        }
        let owner = match self
            .parts
            .peers
            .exclusive_owner_status(&self.principal.vhost, queue)
        {
            OwnerStatus::Connected => return Ok(false),
            OwnerStatus::Gone => return Ok(true),
            OwnerStatus::Unknown(owner) => owner,
        };
        let answer = self.ask(Question::Owner, |parts, reply| {
            parts.peers.find_owner_for(owner, reply)
        })?;
        match answer {
            Answer::Found(open) => Ok(!open),
            other => Err(Fault::unexpected_answer(&other)),
        }
    }

    /// Purges a queue without an audit entry.
    fn purge(&mut self, queue: &str) -> Result<u64, Fault> {
        let vhost = self.principal.vhost.clone();
        let queue = self
            .check(|topology, actor| topology.check_purge_queue(&vhost, queue, actor).cloned())?;
        crate::session::channel::stream::refuse("queue.purge", &queue)?;
        let now_ms = self.now_ms;
        match self.ask(Question::Purge, |parts, reply| {
            parts.queues.purge_for(&queue, now_ms, reply)
        })? {
            Answer::Purged(purged) => Ok(purged),
            other => Err(Fault::unexpected_answer(&other)),
        }
    }

    /// Deletes a queue without an audit entry.
    fn delete(
        &mut self,
        queue: Name,
        if_empty: bool,
        if_unused: bool,
    ) -> Result<(u64, Option<Location>), Fault> {
        let vhost = self.principal.vhost.clone();
        let mut found = None;
        // A rerun skips the checks, because its own proposal may have deleted the queue.
        if !self.request.has_proposed() {
            found = self.check(|topology, actor| {
                Ok(topology.check_delete_queue(&vhost, &queue, actor)?.cloned())
            })?;
            if found.is_none() {
                self.await_propagation(None)?;
                return Ok((0, self.parts.metadata.unsynced_change()));
            }
        }
        let resource = Resource::queue(&vhost, &queue);
        let check_conditions = |messages: u64, consumers: u32| {
            if if_empty && messages > 0 {
                return Err(not_empty(resource));
            }
            if if_unused && consumers > 0 {
                return Err(in_use(resource));
            }
            Ok(())
        };
        let delete = || {
            self.parts.metadata.try_delete_if(
                found.as_ref()?,
                if_empty || if_unused,
                check_conditions,
            )
        };
        if let Some(deleted) = self
            .base
            .events()
            .on_behalf_of(&self.principal.user, delete)
        {
            return Ok(deleted?);
        }
        let is_conditional = if_empty || if_unused;
        let keeps_letters = ClusterFeature::ForwardingDeletes.is_on(&self.base)
            && !self.request.asked.was_asked(Question::Counts);
        let messages = if is_conditional || keeps_letters {
            // The queue's leader checks the conditions and deletes, so that no publish or consumer
            // comes in between. Only it knows whether dead letters are pending.
            let decided = self.ask(Question::Delete, |parts, reply| {
                parts
                    .queues
                    .delete_for(found.as_deref()?, if_empty, if_unused, reply)
            })?;
            match decided {
                Answer::Purged(messages) => {
                    // A leader that finds the queue deleted answers at once. If this node still
                    // has the queue, a no-op gives it an index after the delete to wait for.
                    let is_behind = self.request.asked.was_asked(Question::Proposal)
                        || self.base.topology().queue(&vhost, &queue).is_some();
                    return Ok((messages, self.propose_if(is_behind, Command::NoOp)?));
                }
                Answer::Counts(messages, _) if !is_conditional => messages,
                Answer::Counts(messages, consumers) => {
                    check_conditions(messages, consumers)?;
                    let text = "the queue could not be deleted";
                    return Err(Fault::new(ReplyCode::InternalError, text));
                }
                other => return Err(Fault::unexpected_answer(&other)),
            }
        } else {
            self.counts_of(found.as_deref(), false)?.0
        };
        let (name, id) = (queue, found.map(|found| found.id));
        let (_, at) = self.propose_for_outcome(|| {
            Command::DeleteQueue(DeleteQueue {
                vhost,
                name,
                id,
                keeps_letters: false,
            })
        })?;
        Ok((messages, at))
    }
}
