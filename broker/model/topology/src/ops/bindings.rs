//! queue.bind, queue.unbind, exchange.bind and exchange.unbind.

use leveret_amqp_codec::FieldValue;
use leveret_bytes::ClusterFeature;

use crate::access::{Actor, Permission};
use crate::command::ChangeBinding;
use crate::delay::check_not_of_exchange;
use crate::model::{Arguments, Binding, Destination, ExchangePlugin, ExchangeType, Resource};
use crate::ops::exchanges::check_not_default;
use crate::ops::queues::check_exclusive_access;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::routing::{binding_weight, check_selector};
use crate::state::{Topology, VHost};
use crate::term;

impl Topology {
    /// Validates a bind without applying it. Returns whether the binding already exists.
    ///
    /// # Errors
    /// In RabbitMQ's order:
    /// - 403 without write permission on the destination or read permission on the source, and for
    ///   the default exchange.
    /// - 404 for a missing source or destination.
    /// - 406 for a key or arguments that are invalid for the exchange type.
    /// - 405 for another connection's exclusive queue.
    pub fn check_bind(
        &self,
        bind: &ChangeBinding,
        actor: Option<&Actor<'_>>,
    ) -> Result<bool, Refusal> {
        let vhost = self.check_binding_access(bind, actor)?;
        let exchange = vhost.exchanges.get(&bind.source);
        let missing_destination = !vhost.has(&bind.destination);
        let Some(exchange) = exchange else {
            return Err(Refusal::not_found(Resource::exchange(
                &vhost.name,
                &bind.source,
            )));
        };
        if missing_destination {
            return Err(Refusal::not_found(bind.destination.resource(&vhost.name)));
        }
        check_binding_arguments(exchange.info.kind, bind)?;
        if exchange.info.plugin() == Some(ExchangePlugin::JmsTopic) {
            // A standalone node has no version in its metadata.
            let may_be_long = self.nodes.is_empty() || ClusterFeature::LongSelectors.is_on(self);
            check_selector(&bind.arguments, may_be_long)?;
        }
        vhost.check_destination_access(bind)?;
        let exists = vhost.binding(&bind.id()).is_some();
        if let Some(actor) = actor.filter(|_| !exists) {
            self.check_forwarding_bind(actor, &exchange.info, &bind.destination)?;
            // Messages that wait for a delay or for their death may take the new binding.
            self.check_routes_from(actor, bind.destination.resource(&vhost.name), None)?;
        }
        Ok(exists)
    }

    /// Validates an unbind without applying it. Returns whether the binding exists. A missing
    /// binding, source or destination is not an error.
    ///
    /// # Errors
    /// 403 and 405 as for a bind.
    pub fn check_unbind(
        &self,
        unbind: &ChangeBinding,
        actor: Option<&Actor<'_>>,
    ) -> Result<bool, Refusal> {
        let vhost = self.check_binding_access(unbind, actor)?;
        let exists = vhost.binding(&unbind.id()).is_some();
        if exists {
            vhost.check_destination_access(unbind)?;
        }
        Ok(exists)
    }

    fn check_binding_access(
        &self,
        change: &ChangeBinding,
        actor: Option<&Actor<'_>>,
    ) -> Result<&VHost, Refusal> {
        let vhost = self.expect_vhost(&change.vhost)?;
        let destination = change.destination.resource(&vhost.name);
        if let Some(actor) = actor {
            self.check_permission(actor, destination, Permission::Write)?;
        }
        if let Destination::Exchange(name) = &change.destination {
            check_not_default(name)?;
        }
        check_not_default(&change.source)?;
        let Some(actor) = actor else { return Ok(vhost) };
        let source = Resource::exchange(&vhost.name, &change.source);
        self.check_binding_key(actor, source, change.routing_key.as_bytes())?;
        Ok(vhost)
    }

    pub(super) fn apply_bind(
        &mut self,
        index: u64,
        bind: &ChangeBinding,
    ) -> Result<Outcome, Refusal> {
        let mut outcome = Outcome::default();
        self.check_bind(bind, None)?;
        let vhost = self.expect_vhost_mut(&bind.vhost)?;
        let has_authors = ClusterFeature::RouteAuthors.is_in(vhost.version);
        let author = bind.author.clone().filter(|_| has_authors);
        let id = bind.id();
        match vhost.binding(&id).cloned() {
            None => {
                let created = index;
                vhost.insert_binding(
                    Binding {
                        id,
                        created,
                        author,
                    },
                    &mut outcome,
                );
            }
            Some(binding) if bind.takes_over && binding.author != author => {
                vhost.replace_author(&binding, author, &mut outcome);
            }
            Some(_) => {}
        }
        Ok(outcome)
    }

    pub(super) fn apply_unbind(&mut self, unbind: &ChangeBinding) -> Result<Outcome, Refusal> {
        let mut outcome = Outcome::default();
        self.check_unbind(unbind, None)?;
        let vhost = self.expect_vhost_mut(&unbind.vhost)?;
        if let Some(binding) = vhost.binding(&unbind.id()).cloned() {
            vhost.remove_binding(&binding, &mut outcome);
        }
        Ok(outcome)
    }
}

impl VHost {
    fn has(&self, destination: &Destination) -> bool {
        match destination {
            Destination::Queue(name) => self.queues.slot(name).is_some(),
            Destination::Exchange(name) => self.exchanges.slot(name).is_some(),
        }
    }

    /// Refuses to bind a delay queue or another connection's exclusive queue.
    fn check_destination_access(&self, change: &ChangeBinding) -> Result<(), Refusal> {
        match &change.destination {
            Destination::Queue(name) => match self.queues.get(name) {
                Some(queue) => {
                    check_not_of_exchange(queue.resource())?;
                    check_exclusive_access(queue, change.connection)
                }
                None => Ok(()),
            },
            Destination::Exchange(_) => Ok(()),
        }
    }
}

fn check_binding_arguments(kind: ExchangeType, bind: &ChangeBinding) -> Result<(), Refusal> {
    match kind {
        ExchangeType::Headers => check_x_match(&bind.arguments),
        ExchangeType::ConsistentHash => check_weight(bind.routing_key.as_bytes()),
        _ => Ok(()),
    }
}

fn check_x_match(arguments: &Arguments) -> Result<(), Refusal> {
    let Some(value) = arguments.get("x-match") else {
        return Ok(());
    };
    let known: [&[u8]; 4] = [b"all", b"any", b"all-with-x", b"any-with-x"];
    match value {
        FieldValue::LongStr(name) if known.contains(&name.as_slice()) => Ok(()),
        FieldValue::LongStr(name) => Err(Refusal::precondition(format!(
            "Invalid x-match field value {}; expected all, any, all-with-x, or any-with-x",
            term::binary(name)
        ))),
        other => Err(Refusal::precondition(format!(
            "Invalid x-match field type {} (value {}); expected longstr",
            other.type_name(),
            match other {
                FieldValue::Binary(octets) => term::binary(octets),
                other => other.to_term(),
            }
        ))),
    }
}

fn check_weight(key: &[u8]) -> Result<(), Refusal> {
    if binding_weight(key).is_some() {
        return Ok(());
    }
    let is_number = std::str::from_utf8(key).is_ok_and(|text| text.parse::<i128>().is_ok());
    Err(Refusal::precondition(if is_number {
        "The binding key must be greater than 0".to_owned()
    } else {
        format!("The binding key must be an integer: {}", term::binary(key))
    }))
}
