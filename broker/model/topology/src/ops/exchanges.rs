//! exchange.declare and exchange.delete.

use std::sync::Arc;

use leveret_amqp_codec::{FieldValue, ReplyCode};
use leveret_bytes::ClusterFeature;

use crate::access::{Actor, Permission};
use crate::command::{DeclareExchange, DeleteExchange};
use crate::model::{ExchangeInfo, ExchangePlugin, ExchangeType, PluginRecord, Resource};
use crate::ops::arguments::check_equivalent;
use crate::ops::queues::{check_equal, check_reserved, exchange_argument, in_use};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::{Topology, VHost};
use crate::{codec, delay, setting};

/// Properties of a message that `hash-property` may name.
const HASH_PROPERTIES: &[&[u8]] = &[b"correlation_id", b"message_id", b"timestamp"];

/// The exchange to which the broker publishes its events. Only the broker declares and deletes it.
pub const EVENT_EXCHANGE: &str = "amq.rabbitmq.event";
/// The exchange to which the broker publishes its log. Only the broker declares it.
pub const LOG_EXCHANGE: &str = "amq.rabbitmq.log";

impl Topology {
    /// Whether the broker itself changes the event exchange or the log exchange. A standalone node has
    /// no version in its metadata.
    fn switches_events(&self, exchange: &str, actor: Option<&Actor<'_>>) -> bool {
        let feature = match exchange {
            EVENT_EXCHANGE => ClusterFeature::EventExchange,
            LOG_EXCHANGE => ClusterFeature::LogExchange,
            _ => return false,
        };
        actor.is_none() && (self.nodes.is_empty() || feature.is_on(self))
    }

    /// Validates a non-passive exchange.declare without applying it. Returns the existing
    /// equivalent exchange, or `None` if one would be created.
    ///
    /// # Errors
    /// In RabbitMQ's order:
    /// - 503 for an unknown type.
    /// - 403 for the default exchange, a missing permission or a reserved name.
    /// - 406 for an inequivalent redeclaration or invalid arguments.
    pub fn check_declare_exchange(
        &self,
        declare: &DeclareExchange,
        actor: Option<&Actor<'_>>,
    ) -> Result<Option<&Arc<ExchangeInfo>>, Refusal> {
        let vhost = self.expect_vhost(&declare.vhost)?;
        let plugin = ExchangePlugin::from_name(&declare.kind);
        if plugin.is_none() {
            exchange_type(&declare.kind)?;
        }
        let resource = Resource::exchange(&vhost.name, &declare.name);
        check_not_default(&declare.name)?;
        if let Some(actor) = actor {
            self.check_permission(actor, resource, Permission::Configure)?;
        }
        if let Some(entry) = vhost.exchanges.get(&declare.name) {
            if !declare.keep_existing {
                check_equivalent_exchange(&entry.info, declare)?;
            }
            return Ok(Some(&entry.info));
        }
        let is_own = declare.user.as_deref() == Some(crate::INTERNAL_USER);
        if !(is_own && self.switches_events(&declare.name, actor)) {
            check_reserved(resource)?;
        }
        self.check_alternate_exchange(declare, actor)?;
        check_hash_arguments(declare, routing_type(declare)?)?;
        if plugin == Some(ExchangePlugin::Delayed) {
            delay::check_name(resource)?;
        }
        if plugin == Some(ExchangePlugin::RecentHistory) {
            crate::history::check_declare(declare)?;
        }
        crate::dedup::check_exchange(declare)?;
        if plugin == Some(ExchangePlugin::FederationUpstream) {
            crate::HopLimit::check_arguments(&declare.arguments)?;
        }
        Ok(None)
    }

    fn check_alternate_exchange(
        &self,
        declare: &DeclareExchange,
        actor: Option<&Actor<'_>>,
    ) -> Result<(), Refusal> {
        let key = setting::ALTERNATE_EXCHANGE.argument;
        let resource = Resource::exchange(&declare.vhost, &declare.name);
        let Some(value) = declare.arguments.get(key) else {
            return Ok(());
        };
        let alternate = exchange_argument(value, key, resource)?;
        let Some(actor) = actor else { return Ok(()) };
        self.check_permission(actor, resource, Permission::Read)?;
        let alternate = Resource::exchange(&declare.vhost, &alternate);
        self.check_permission(actor, alternate, Permission::Write)?;
        self.check_routes_from(actor, alternate, None)
    }

    pub(super) fn apply_declare_exchange(
        &mut self,
        index: u64,
        declare: &DeclareExchange,
    ) -> Result<Outcome, Refusal> {
        let existing = self.check_declare_exchange(declare, None)?.cloned();
        let mut outcome = Outcome {
            exchange: existing,
            ..Outcome::default()
        };
        if outcome.exchange.is_some() {
            self.expect_vhost_mut(&declare.vhost)?.set_exchange_ending(
                &declare.name,
                false,
                &mut outcome,
            );
        } else {
            let kind = routing_type(declare)?;
            let vhost = self.expect_vhost(&declare.vhost)?;
            let mut exchange = vhost.new_exchange(kind, declare);
            if let Some(plugin) = ExchangePlugin::from_name(&declare.kind) {
                exchange.arguments = codec::arguments::of_plugin_exchange(declare, self);
                exchange.plugin = Some(PluginRecord { plugin, id: index });
            }
            if let Some(name) = exchange.own_queue() {
                outcome = self.create_own_queue(index, &name, declare)?;
            }
            let exchange = Arc::new(exchange);
            let vhost = self.expect_vhost_mut(&declare.vhost)?;
            vhost.insert_exchange(exchange.clone(), &mut outcome);
            outcome.exchange = Some(exchange);
        }
        Ok(outcome)
    }

    /// Validates an exchange.delete without applying it. A missing exchange is not an error.
    ///
    /// # Errors
    /// - 403 for the default exchange, a system exchange, or a missing configure permission.
    /// - 406 if `if_unused` is set and the exchange has bindings.
    pub fn check_delete_exchange(
        &self,
        delete: &DeleteExchange,
        actor: Option<&Actor<'_>>,
    ) -> Result<(), Refusal> {
        let resource = Resource::exchange(&delete.vhost, &delete.name);
        check_not_default(&delete.name)?;
        if delete.name.starts_with("amq.") && !self.switches_events(&delete.name, actor) {
            return Err(Refusal::access(format!(
                "deletion of system {resource} not allowed"
            )));
        }
        if let Some(actor) = actor {
            self.check_permission(actor, resource, Permission::Configure)?;
            self.check_forwarder_deletion(actor, resource)?;
        }
        let vhost = self.expect_vhost(&delete.vhost)?;
        match vhost.exchanges.get(&delete.name) {
            Some(entry) if delete.if_unused && !entry.bindings.is_empty() => Err(in_use(resource)),
            _ => Ok(()),
        }
    }

    pub(super) fn apply_delete_exchange(
        &mut self,
        delete: &DeleteExchange,
    ) -> Result<Outcome, Refusal> {
        self.check_delete_exchange(delete, None)?;
        let mut outcome = Outcome::default();
        let vhost = self.expect_vhost_mut(&delete.vhost)?;
        let awaits_messages = delete.if_unused
            && ClusterFeature::AwaitedDelays.is_in(vhost.version)
            && vhost.set_exchange_ending(&delete.name, true, &mut outcome);
        if !awaits_messages {
            vhost.remove_exchange(&delete.name, &mut outcome);
        }
        Ok(outcome)
    }
}

impl VHost {
    fn new_exchange(&self, kind: ExchangeType, declare: &DeclareExchange) -> ExchangeInfo {
        let policies = self.exchange_policies(&declare.name);
        let (policy, operator_policy) = policies.names();
        ExchangeInfo {
            vhost: self.name.clone(),
            name: declare.name.clone(),
            kind,
            plugin: None,
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
            alternate_exchange: policies.alternate_exchange(&declare.arguments),
            arguments: declare.arguments.clone(),
            declared_by: declare.user.clone(),
            alternate_takes_all_keys: declare.alternate_takes_all_keys
                && ClusterFeature::RouteAuthors.is_in(self.version),
            policy,
            operator_policy,
        }
    }

    /// Creates the exchanges that RabbitMQ predeclares in every vhost.
    pub(super) fn insert_own_exchanges(&mut self, outcome: &mut Outcome) {
        let own = [
            ("", ExchangeType::Direct, false),
            ("amq.direct", ExchangeType::Direct, false),
            ("amq.fanout", ExchangeType::Fanout, false),
            ("amq.headers", ExchangeType::Headers, false),
            ("amq.match", ExchangeType::Headers, false),
            ("amq.rabbitmq.trace", ExchangeType::Topic, true),
            ("amq.topic", ExchangeType::Topic, false),
        ];
        for (name, kind, internal) in own {
            let mut declare = DeclareExchange::new(&self.name, name, kind.as_str());
            declare.durable = true;
            declare.internal = internal;
            let exchange = Arc::new(self.new_exchange(kind, &declare));
            self.insert_exchange(exchange, outcome);
        }
    }
}

/// How a declared exchange matches its bindings.
fn routing_type(declare: &DeclareExchange) -> Result<ExchangeType, Refusal> {
    match ExchangePlugin::from_name(&declare.kind) {
        None => exchange_type(&declare.kind),
        Some(ExchangePlugin::Delayed) => delay::routing_type(declare),
        Some(_) => Ok(ExchangeType::Fanout),
    }
}

/// Parses an exchange type.
///
/// # Errors
/// 503 COMMAND_INVALID if the type is unknown.
pub(crate) fn exchange_type(name: &str) -> Result<ExchangeType, Refusal> {
    ExchangeType::from_name(name).ok_or_else(|| {
        let text = format!("unknown exchange type '{name}'");
        Refusal::new(ReplyCode::CommandInvalid, text)
    })
}

/// Refuses the default exchange, which allows only publishing.
///
/// # Errors
/// 403 ACCESS_REFUSED if the name is empty.
pub fn check_not_default(exchange: &str) -> Result<(), Refusal> {
    if !exchange.is_empty() {
        Ok(())
    } else {
        Err(Refusal::access(
            "operation not permitted on the default exchange",
        ))
    }
}

fn check_equivalent_exchange(
    exchange: &ExchangeInfo,
    declare: &DeclareExchange,
) -> Result<(), Refusal> {
    let resource = exchange.resource();
    check_equal("type", resource, &*declare.kind, exchange.type_name())?;
    check_equal("durable", resource, declare.durable, exchange.durable)?;
    check_equal(
        "auto_delete",
        resource,
        declare.auto_delete,
        exchange.auto_delete,
    )?;
    check_equal("internal", resource, declare.internal, exchange.internal)?;
    let current = &exchange.arguments;
    check_equivalent(
        current,
        &declare.arguments,
        resource,
        [setting::ALTERNATE_EXCHANGE.argument],
    )
}

/// Checks that a consistent-hash exchange names at most one header or supported property to hash.
fn check_hash_arguments(declare: &DeclareExchange, kind: ExchangeType) -> Result<(), Refusal> {
    if kind != ExchangeType::ConsistentHash {
        return Ok(());
    }
    let (header, property) = (
        declare.arguments.get("hash-header"),
        declare.arguments.get("hash-property"),
    );
    match (header, property) {
        (Some(_), Some(_)) => Err(Refusal::precondition(
            "hash-header and hash-property are mutually exclusive",
        )),
        (None, Some(value))
            if !value
                .as_longstr()
                .is_some_and(|name| HASH_PROPERTIES.contains(&name)) =>
        {
            Err(Refusal::precondition(format!(
                "Unsupported property: {}",
                value.to_term()
            )))
        }
        (Some(value), None) if !matches!(value, FieldValue::LongStr(_)) => Err(
            Refusal::precondition(format!("Unsupported header: {}", value.to_term())),
        ),
        _ => Ok(()),
    }
}
