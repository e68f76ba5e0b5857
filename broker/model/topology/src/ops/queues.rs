//! queue.declare, queue.delete, and the deletion of a closed connection's exclusive queues.

use std::borrow::Cow;
use std::sync::Arc;

use leveret_amqp_codec::{FieldValue, ReplyCode};
use leveret_bytes::{GroupId, QueueId};

use crate::access::{Actor, Permission, Route};
use crate::codec::arguments::take_queue_choices;
use crate::command::{CloseConnection, DeclareQueue, DeleteQueue};
use crate::delay::check_not_of_exchange;
use crate::model::{
    Arguments, EffectiveQueueSettings, Marks, OwnerId, QueueInfo, QueueType, Resource,
};
use crate::ops::arguments::{
    check_equivalent_arguments, check_queue_arguments, inequivalent, queue_type,
};
use crate::ops::ending::is_ownerless;
use crate::outcome::{Outcome, QueueChange};
use crate::policy::Declared;
use crate::refusal::Refusal;
use crate::setting;
use crate::state::{Topology, VHost};

impl Topology {
    /// Validates a non-passive queue.declare without applying it. Returns the existing equivalent
    /// queue, or `None` if one would be created.
    ///
    /// Permissions are checked only if `actor` is given. `apply` passes `None`, because the
    /// proposer has checked them.
    ///
    /// # Errors
    /// In RabbitMQ's order:
    /// - 403 for a reserved name or a missing permission.
    /// - 405 for another connection's exclusive queue.
    /// - 406 for an inequivalent redeclaration, the queue limit or invalid arguments.
    pub fn check_declare_queue(
        &self,
        declare: &DeclareQueue,
        actor: Option<&Actor<'_>>,
    ) -> Result<Option<&Arc<QueueInfo>>, Refusal> {
        let vhost = self.expect_vhost(&declare.vhost)?;
        let resource = Resource::queue(&vhost.name, &declare.name);
        let kind = vhost.declared_type(declare);
        if declare.name.is_empty() {
            return Err(Refusal::new(
                ReplyCode::NotFound,
                "no previously declared queue",
            ));
        }
        if !declare.server_named {
            check_reserved(resource)?;
        }
        if let Some(actor) = actor {
            self.check_permission(actor, resource, Permission::Configure)?;
        }
        if let Some(queue) = vhost.queues.get(&declare.name) {
            if !declare.keep_existing {
                check_equivalent_queue(queue, declare, kind)?;
                // The state machine has no actor, and decides as in earlier releases.
                actor.map_or(Ok(()), |_| crate::dispatch::check_redeclare(queue, declare))?;
            }
            return Ok(Some(queue));
        }
        vhost.check_queue_limit(&declare.name)?;
        self.check_dead_letter_exchange(declare, actor)?;
        let arguments = vhost.declared_arguments(declare);
        let kind = queue_type(&arguments, resource)?;
        check_queue_arguments(&arguments, kind, resource)?;
        check_stream_properties(declare, kind, resource)?;
        Ok(None)
    }

    /// Checks that `x-dead-letter-exchange` is a string, and that the actor may read from the queue
    /// and write to that exchange, with the `x-dead-letter-routing-key` if there is one.
    fn check_dead_letter_exchange(
        &self,
        declare: &DeclareQueue,
        actor: Option<&Actor<'_>>,
    ) -> Result<(), Refusal> {
        let key = setting::DEAD_LETTER_EXCHANGE.argument;
        let queue = Resource::queue(&declare.vhost, &declare.name);
        let Some(value) = declare.arguments.get(key) else {
            return Ok(());
        };
        let exchange = exchange_argument(value, key, queue)?;
        let Some(actor) = actor else { return Ok(()) };
        self.check_permission(actor, queue, Permission::Read)?;
        let resource = Resource::exchange(&declare.vhost, &exchange);
        self.check_permission(actor, resource, Permission::Write)?;
        let routing_key = declare
            .arguments
            .get(setting::DEAD_LETTER_ROUTING_KEY.argument);
        let routing_key = routing_key.and_then(FieldValue::as_longstr);
        if let Some((key, info)) = routing_key.zip(self.exchange(&declare.vhost, &exchange)) {
            self.check_topic_permission(actor, info, key, Permission::Write)?;
        }
        let routing_key = routing_key.map(crate::Key::from);
        self.check_routes_of_letters(actor, resource, routing_key.as_ref())
    }

    pub(crate) fn apply_declare_queue(
        &mut self,
        index: u64,
        mut declare: Cow<'_, DeclareQueue>,
    ) -> Result<Outcome, Refusal> {
        let owner = declare.exclusive_owner;
        if owner.is_some_and(|owner| self.has_gone(owner)) {
            let text = "the connection has gone with its node";
            return Err(Refusal::new(ReplyCode::InternalError, text));
        }
        let existing = self.check_declare_queue(&declare, None)?.cloned();
        let mut outcome = Outcome {
            queue: existing,
            ..Outcome::default()
        };
        if outcome.queue.is_none() {
            let choices = take_queue_choices(&mut declare, self)?;
            let marks = choices.marks(self.expect_vhost(&declare.vhost)?.declared_type(&declare));
            let is_restored = choices.given.is_some();
            let given = choices.given.unwrap_or_default();
            let class = self.class_of(&declare, marks, &given);
            let kept = self.restored_group(&declare, class.as_ref().filter(|_| is_restored));
            let placed = kept.or_else(|| self.place_queue(index, &declare, class));
            let vhost = self.expect_vhost_mut(&declare.vhost)?;
            let mut queue = vhost.new_queue(QueueId(index), &declare, marks);
            queue.keep_priority(given.max_priority);
            queue.group = placed.unwrap_or(queue.group);
            let queue = Arc::new(queue);
            vhost.insert_queue(queue.clone(), &mut outcome);
            outcome.queue = Some(queue);
        }
        Ok(outcome)
    }

    /// Validates a queue.delete and returns the queue. For a missing queue it returns `None`, and
    /// RabbitMQ then reports zero deleted messages. The caller checks `if-unused` and `if-empty`;
    /// see [`in_use`] and [`not_empty`].
    ///
    /// # Errors
    /// 403 without the configure permission, and 405 for another connection's exclusive queue.
    pub fn check_delete_queue(
        &self,
        vhost: &str,
        name: &str,
        actor: &Actor<'_>,
    ) -> Result<Option<&Arc<QueueInfo>>, Refusal> {
        self.check_permission(actor, Resource::queue(vhost, name), Permission::Configure)?;
        let queue = self.queue(vhost, name);
        if let Some(queue) = queue {
            if !queue.is_ending() {
                check_exclusive_access(queue, actor.connection)?;
            }
            check_not_of_exchange(queue.resource())?;
            self.check_forwarder_deletion(actor, queue.resource())?;
        }
        Ok(queue)
    }

    /// Checks that a user may purge a queue, and returns it.
    ///
    /// # Errors
    /// 403 without the permission to read, 404 if it is missing, and 405 if another connection owns it.
    pub fn check_purge_queue(
        &self,
        vhost: &str,
        name: &str,
        actor: &Actor<'_>,
    ) -> Result<&Arc<QueueInfo>, Refusal> {
        self.check_permission(actor, Resource::queue(vhost, name), Permission::Read)?;
        let queue = self.expect_queue(vhost, name)?;
        check_exclusive_access(queue, actor.connection)?;
        Ok(queue)
    }

    pub(super) fn apply_delete_queue(&mut self, delete: &DeleteQueue) -> Result<Outcome, Refusal> {
        let mut outcome = Outcome::default();
        let Some(vhost) = self.vhosts.get_mut(&delete.vhost) else {
            return Ok(outcome);
        };
        let Some(queue) = vhost.queues.get(&delete.name) else {
            return Ok(outcome);
        };
        if let Some(exchange) = queue.delayed_exchange().map(str::to_owned)
            && queue.is_ending()
            && delete.id == Some(queue.id)
        {
            vhost.remove_exchange(&exchange, &mut outcome);
            return Ok(outcome);
        }
        check_not_of_exchange(queue.resource())?;
        if delete.id.is_some_and(|id| id != queue.id) {
            return Ok(outcome);
        }
        if delete.keeps_letters && queue.is_ending() {
            return Ok(outcome);
        }
        let queue = Arc::clone(queue);
        vhost.remove_queue(&delete.name, &mut outcome);
        if delete.keeps_letters {
            vhost.keep_as_ending(queue, vhost.version, &mut outcome);
        }
        Ok(outcome)
    }

    pub(super) fn apply_close_connection(
        &mut self,
        close: &CloseConnection,
    ) -> Result<Outcome, Refusal> {
        let mut outcome = Outcome::default();
        if !self.queues_of_owner(close.connection).is_empty() {
            outcome.connection_closed = Some(close.connection);
        }
        self.end_queues_of(close.connection, &mut outcome)?;
        Ok(outcome)
    }
}

impl VHost {
    /// The settings that a restored queue would get from its arguments and the vhost's policies.
    pub fn declared_settings(&self, new: &DeclareQueue) -> EffectiveQueueSettings {
        let given = new.choices.given.as_ref();
        let marks = Marks {
            has_strict_policies: new.choices.strict_policies
                || given.is_some_and(|given| given.strict_policies),
            ..Marks::default()
        };
        let queue = self.declared(new, marks);
        let policies = self.queue_policies(queue);
        policies.queue_settings(queue.kind, queue.arguments, marks)
    }

    fn declared<'q>(&self, declare: &'q DeclareQueue, marks: Marks) -> Declared<'q> {
        Declared {
            name: &declare.name,
            kind: self.declared_type(declare),
            is_durable: declare.durable && declare.exclusive_owner.is_none(),
            arguments: &declare.arguments,
            marks,
        }
    }

    /// The declared queue type, or else the vhost's default. An unknown type counts as classic
    /// here, and is refused later.
    pub fn declared_type(&self, declare: &DeclareQueue) -> QueueType {
        match declare.arguments.get(setting::QUEUE_TYPE.argument) {
            Some(value) => value
                .as_text()
                .and_then(QueueType::from_name)
                .unwrap_or_default(),
            None => self.default_type(declare).unwrap_or_default(),
        }
    }

    /// The vhost's default type, if it applies. As in RabbitMQ, a default of quorum or stream
    /// applies only to durable queues that are neither exclusive nor auto-delete. With an explicit
    /// argument, any queue can be quorum.
    fn default_type(&self, declare: &DeclareQueue) -> Option<QueueType> {
        let fits = declare.durable && !declare.auto_delete && declare.exclusive_owner.is_none();
        self.default_queue_type
            .filter(|kind| *kind == QueueType::Classic || fits)
    }

    /// The arguments of a new queue, with the type that the vhost adds.
    fn declared_arguments(&self, declare: &DeclareQueue) -> Arguments {
        let mut arguments = declare.arguments.clone();
        if !arguments.contains(setting::QUEUE_TYPE.argument)
            && let Some(kind) = self.default_type(declare)
        {
            arguments.insert(setting::QUEUE_TYPE.argument, kind.as_str());
        }
        arguments
    }

    fn new_queue(&mut self, id: QueueId, declare: &DeclareQueue, marks: Marks) -> QueueInfo {
        let declared = self.declared(declare, marks);
        let kind = declared.kind;
        let policies = self.queue_policies(declared);
        let partial_policies = policies.partial_names();
        let (policy, operator_policy) = policies.names();
        let settings = self.queue_settings(&declare.name, declared, policies);
        let queue = QueueInfo {
            id,
            vhost: self.name.clone(),
            name: declare.name.clone(),
            kind,
            durable: declare.durable && declare.exclusive_owner.is_none(),
            auto_delete: declare.auto_delete,
            exclusive_owner: declare.exclusive_owner,
            mirrored: is_mirrored(kind, &declare.arguments, &settings),
            group: GroupId(0),
            arguments: self.declared_arguments(declare),
            marks,
            declared_by: declare.user.clone(),
            policy,
            operator_policy,
            partial_policies,
            settings: self.share_settings(settings),
        };
        let group = if queue.mirrored {
            declare.placement.mirrored
        } else {
            declare.placement.local
        };
        QueueInfo { group, ..queue }
    }

    /// Wraps `settings` in an `Arc`, reusing the previous one if it is equal.
    pub(crate) fn share_settings(
        &mut self,
        settings: EffectiveQueueSettings,
    ) -> Arc<EffectiveQueueSettings> {
        if *self.recent_settings != settings {
            self.recent_settings = Arc::new(settings);
        }
        self.recent_settings.clone()
    }

    /// Replaces a queue's record, and reports the change in `outcome`.
    pub(crate) fn replace_queue(
        &mut self,
        before: Arc<QueueInfo>,
        after: QueueInfo,
        outcome: &mut Outcome,
    ) {
        let after = Arc::new(after);
        // A queue that becomes an ending one has already lost its name and its route.
        let listed = self.queues.get(&after.name);
        let route = listed.and_then(|queue| Route::of_queue(queue));
        self.routes.replace(route, Route::of_queue(&after));
        self.queues.insert(after.name.clone(), after.clone());
        self.index_dedup(&after);
        outcome.queues_changed.push(QueueChange { before, after });
        outcome.changed = true;
    }
}

/// Whether a queue asks for replication: by `x-ha-policy` (`all` or `nodes`), by a policy with
/// `ha-mode`, or by `x-queue-type: quorum`.
pub(crate) fn is_mirrored(
    kind: QueueType,
    arguments: &Arguments,
    settings: &EffectiveQueueSettings,
) -> bool {
    match kind {
        QueueType::Quorum => true,
        QueueType::Stream => false,
        QueueType::Classic => {
            settings.ha_mode.is_some()
                || arguments
                    .text(setting::HA_POLICY.argument)
                    .is_some_and(|policy| setting::HA_POLICY.accepts_text(policy))
        }
    }
}

/// Refuses names with the reserved prefix `amq.`.
pub(super) fn check_reserved(resource: Resource<'_>) -> Result<(), Refusal> {
    let Resource { kind, name, .. } = resource;
    if !name.starts_with("amq.") {
        Ok(())
    } else {
        let text = format!("{kind} name '{name}' contains reserved prefix 'amq.*'");
        Err(Refusal::access(text))
    }
}

/// The name of an exchange in an argument of `resource`.
pub(super) fn exchange_argument(
    value: &FieldValue,
    key: &str,
    resource: Resource<'_>,
) -> Result<String, Refusal> {
    let octets = value.as_longstr().ok_or_else(|| {
        let kind = value.type_name();
        Refusal::precondition(format!(
            "invalid type '{kind}' for arg '{key}' in {resource}"
        ))
    })?;
    Ok(String::from_utf8_lossy(octets).into_owned())
}

fn check_equivalent_queue(
    queue: &QueueInfo,
    declare: &DeclareQueue,
    kind: QueueType,
) -> Result<(), Refusal> {
    let resource = queue.resource();
    if queue.exclusive_owner != declare.exclusive_owner {
        return Err(Refusal::locked(resource));
    }
    let durable = declare.durable && declare.exclusive_owner.is_none();
    check_equal("durable", resource, durable, queue.durable)?;
    check_equal(
        "auto_delete",
        resource,
        declare.auto_delete,
        queue.auto_delete,
    )?;
    check_equivalent_arguments(queue, &declare.arguments, kind)
}

/// Compares a property of an entity with that of a repeated declaration.
pub(super) fn check_equal<T: PartialEq + std::fmt::Display>(
    name: &str,
    resource: Resource<'_>,
    received: T,
    current: T,
) -> Result<(), Refusal> {
    if received == current {
        return Ok(());
    }
    Err(inequivalent(
        name,
        resource,
        &format!("'{received}'"),
        &format!("'{current}'"),
    ))
}

fn check_stream_properties(
    declare: &DeclareQueue,
    kind: QueueType,
    resource: Resource<'_>,
) -> Result<(), Refusal> {
    if kind != QueueType::Stream {
        return Ok(());
    }
    let property = if declare.auto_delete {
        "auto-delete"
    } else if declare.exclusive_owner.is_some() {
        "exclusive-owner"
    } else if !declare.durable {
        "non-durable"
    } else {
        return Ok(());
    };
    Err(Refusal::precondition(format!(
        "invalid property '{property}' for {resource}"
    )))
}

/// Checks that a queue is not exclusive to another connection, and has not lost its owner.
///
/// # Errors
/// 405 RESOURCE_LOCKED.
pub fn check_exclusive_access(
    queue: &QueueInfo,
    connection: Option<OwnerId>,
) -> Result<(), Refusal> {
    match queue.exclusive_owner {
        None if !(is_ownerless(&queue.name) && queue.is_ending()) => Ok(()),
        Some(owner) if Some(owner) == connection => Ok(()),
        _ => Err(Refusal::locked(queue.resource())),
    }
}

/// 406 for a delete with if-unused of a queue or exchange that is used.
pub fn in_use(resource: Resource<'_>) -> Refusal {
    Refusal::precondition(format!("{resource} in use"))
}

/// 406 for a delete with if-empty of a queue that has messages.
pub fn not_empty(queue: Resource<'_>) -> Refusal {
    Refusal::precondition(format!("{queue} not empty"))
}
