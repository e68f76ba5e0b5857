//! Keeps a user from passing a permission through an object that forwards or copies messages.
//!
//! On the write side, a message passes on to a topic exchange only with keys that its publisher may
//! write there, and that the route's author may write if it was limited when it built the route. On
//! the read side, the exchanges to which the broker itself publishes need a tag if they show more
//! than the user's permissions do. [`super::routes`] covers the permissions that are withdrawn.

use super::{Actor, Permission, TopicPermissions};
use crate::command::ChangeBinding;
use crate::model::{Destination, ExchangeInfo, ExchangeType, QueueInfo, Resource};
use crate::ops::exchanges::{EVENT_EXCHANGE, LOG_EXCHANGE};
use crate::refusal::Refusal;
use crate::setting;
use crate::state::{Topology, VHost};

/// The exchanges whose messages describe all virtual hosts.
pub(super) const SHARED_EXCHANGES: [&str; 2] = [EVENT_EXCHANGE, LOG_EXCHANGE];
/// The exchange that gets a copy of each message of a traced virtual host.
pub(super) const TRACE_EXCHANGE: &str = "amq.rabbitmq.trace";
/// The tags that show all virtual hosts in the HTTP API too.
const MONITOR_TAGS: [&str; 2] = ["monitoring", "administrator"];
/// The most routing keys that are checked when a message is forwarded. One with more is refused.
const FORWARDED_KEYS_MAX: usize = 128;

impl VHost {
    /// The topic permissions of `user`, by exchange.
    pub(super) fn topic_permissions_of<'a>(
        &'a self,
        user: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a TopicPermissions)> {
        let from_user = self.topic_permissions.range((user.into(), "".into())..);
        let own = from_user.take_while(move |((name, _), _)| name.as_str() == user);
        own.map(|((_, exchange), granted)| (exchange.as_str(), granted))
    }

    /// Whether stored topic permissions keep `user` from writing some keys to `exchange`.
    pub fn limits_writes(&self, user: &str, exchange: &str) -> bool {
        if self.topic_permissions.is_empty() {
            return false;
        }
        let granted = self.topic_permissions.get(&(user.into(), exchange.into()));
        granted.is_some_and(|granted| !granted.write.pattern().matches_everything())
    }

    /// Whether each route from `source` to `next` was built by a user who could write every key
    /// there. Adds the work to `steps`.
    pub(crate) fn forwards_all_keys(
        &self,
        source: &ExchangeInfo,
        next: &ExchangeInfo,
        steps: &mut usize,
    ) -> bool {
        let is_alternate = source.alternate_exchange.as_ref() == Some(&next.name);
        let incoming = self.incoming.get(&Destination::Exchange(next.name.clone()));
        let mut bindings = incoming.into_iter().flat_map(|all| all.iter());
        (!is_alternate || source.alternate_takes_all_keys)
            && bindings.all(|binding| {
                *steps += 1;
                binding.id.source != source.name
                    || (binding.author.as_ref()).is_some_and(|author| !author.had_limited_keys)
            })
    }

    /// Whether stored topic permissions hide messages from `user` that the firehose would show.
    fn limits_reads(&self, user: &str) -> bool {
        self.topic_permissions_of(user).any(|(exchange, granted)| {
            exchange != TRACE_EXCHANGE && !granted.read.pattern().matches_everything()
        })
    }

    /// Whether `resource` is `exchange`, or a queue that is bound to it.
    fn is_fed_by(&self, resource: Resource<'_>, exchange: &str) -> bool {
        let Some(entry) = self.exchanges.get(exchange) else {
            return false;
        };
        let mut destinations = entry
            .bindings
            .iter()
            .map(|binding| &binding.0.id.destination);
        resource == entry.info.resource()
            || destinations.any(|destination| {
                matches!(destination, Destination::Queue(_))
                    && destination.resource(&self.name) == resource
            })
    }
}

impl QueueInfo {
    /// The user who has chosen the queue's dead-letter exchange, unless a policy has.
    pub fn dead_letter_author(&self) -> Option<&str> {
        let argument = self.arguments.get(setting::DEAD_LETTER_EXCHANGE.argument)?;
        let is_in_effect = argument.as_text() == self.settings.dead_letter_exchange.as_deref();
        self.declared_by.as_deref().filter(|_| is_in_effect)
    }
}

impl ChangeBinding {
    /// Whether the binding makes its destination need a tag.
    pub fn is_from_broker_output(&self) -> bool {
        SHARED_EXCHANGES.contains(&self.source.as_str()) || self.source.as_str() == TRACE_EXCHANGE
    }
}

impl Topology {
    pub(super) fn has_tag(&self, actor: &Actor<'_>, tag: &str) -> bool {
        match actor.external {
            Some(external) => external.has_tag(tag),
            None => self.user(actor.user).is_some_and(|user| user.has_tag(tag)),
        }
    }

    /// The user whose topic permissions may refuse the dead letters of `queue`.
    pub fn limited_author<'q>(&self, queue: &'q QueueInfo) -> Option<&'q str> {
        let user = queue.dead_letter_author()?;
        let mut granted = self.vhost(&queue.vhost)?.topic_permissions_of(user);
        let is_limited = granted.any(|(_, topic)| !topic.write.pattern().matches_everything());
        is_limited.then_some(user)
    }

    /// Checks the tag that a reader of events, log lines or traces needs.
    pub(super) fn check_broker_output(
        &self,
        actor: &Actor<'_>,
        resource: Resource<'_>,
    ) -> Result<(), Refusal> {
        let Some(vhost) = self.vhosts.get(resource.vhost) else {
            return Ok(());
        };
        let is_fed_by = |exchange: &str| vhost.is_fed_by(resource, exchange);
        let shown = if SHARED_EXCHANGES.into_iter().any(is_fed_by) {
            "all virtual hosts"
        } else if is_fed_by(TRACE_EXCHANGE)
            && actor.external.is_none()
            && vhost.limits_reads(actor.user)
        {
            "all topics"
        } else {
            return Ok(());
        };
        if MONITOR_TAGS.iter().any(|tag| self.has_tag(actor, tag)) {
            return Ok(());
        }
        Err(Refusal::access(format!(
            "{} to {resource} refused for user '{}': it shows {shown}, and needs the tag monitoring",
            crate::wording::access(Permission::Read),
            actor.user
        )))
    }

    /// Checks that a new binding does not send the messages of another user's exchange to a topic
    /// exchange whose keys are restricted for `actor`. Routing applies the keys of the declarer.
    pub(crate) fn check_forwarding_bind(
        &self,
        actor: &Actor<'_>,
        source: &ExchangeInfo,
        destination: &Destination,
    ) -> Result<(), Refusal> {
        let (Destination::Exchange(name), Some(vhost)) = (destination, self.vhost(&source.vhost))
        else {
            return Ok(());
        };
        let is_topic =
            (vhost.exchanges.get(name)).is_some_and(|entry| entry.info.kind == ExchangeType::Topic);
        let is_own = source.declared_by.as_deref() == Some(actor.user);
        if !is_topic || is_own || actor.external.is_some() || !vhost.limits_writes(actor.user, name)
        {
            return Ok(());
        }
        Err(Refusal::access(format!(
            "{} to {} refused for user '{}': its topic permissions allow a binding only from an \
             exchange that it has declared",
            crate::wording::access(Permission::Write),
            destination.resource(&source.vhost),
            actor.user
        )))
    }

    /// Checks that a user's topic permissions let a message with `keys` enter `exchange` from another
    /// exchange or from a queue. Adds the work to `steps`.
    pub(crate) fn check_forwarding(
        &self,
        vhost: &VHost,
        actor: &Actor<'_>,
        exchange: &ExchangeInfo,
        keys: &[&[u8]],
        steps: &mut usize,
    ) -> Result<(), Refusal> {
        let is_limited = || match actor.external {
            // A backend refuses every key of an exchange that the user may not write. That user
            // cannot have made the binding.
            Some(_) => (self.check_granted(actor, exchange.resource(), Permission::Write)).is_ok(),
            None => vhost.limits_writes(actor.user, &exchange.name),
        };
        if exchange.kind != ExchangeType::Topic || !is_limited() {
            return Ok(());
        }
        if keys.len() > FORWARDED_KEYS_MAX {
            return Err(Refusal::access(format!(
                "more than {FORWARDED_KEYS_MAX} routing keys for {} refused for user '{}'",
                exchange.resource(),
                actor.user
            )));
        }
        // An external backend learns of every undecided key in one run.
        let mut checked = Ok(());
        for key in keys {
            *steps += self.key_check_steps(actor.user, exchange, key);
            let result = self.check_topic_permission(actor, exchange, key, Permission::Write);
            checked = checked.and(result);
        }
        checked
    }
}
