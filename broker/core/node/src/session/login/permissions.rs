//! The checks with which a request is decided before its first step, or again before a later effect.
//!
//! Each step of a request checks its own permissions. A protocol whose request has several steps
//! also calls these checks first, so that a refusal of the last step leaves nothing of the others.

use std::sync::Arc;

use leveret_amqp_codec::FieldTable;
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_topology::{
    Actor, Arguments, Binding, DeclareQueue, Destination, Name, Permission, QueueInfo, QueueType,
    Refusal, Resource, check_exclusive_access, check_not_default,
};

use crate::session::{BindingSpec, ClientSession, Fault, QueueSpec};

/// The routing keys whose permissions a worker checks before it hands over its other tasks.
const INLINE_KEYS_MAX: usize = 128;

/// The exchanges and routing keys of a transaction's messages.
#[derive(Debug, Default)]
pub(in crate::session) struct UsedKeys {
    /// For each pair, the lengths of the exchange and of the key as 32-bit numbers, and then both.
    encoded: Vec<u8>,
    /// The offset of the latest pair.
    last: usize,
    /// The topology version under which the first pair was checked.
    version: u64,
}

impl UsedKeys {
    /// Adds a pair unless it repeats the latest. Returns the number of added bytes.
    #[inline]
    pub fn add(&mut self, version: u64, exchange: &[u8], key: &[u8]) -> usize {
        if self.encoded.is_empty() {
            self.version = version;
        } else if pairs(&self.encoded[self.last..]).next() == Some((exchange, key)) {
            return 0;
        }
        self.last = self.encoded.len();
        let [first, second] = [exchange, key].map(|it| (it.len() as u32).to_le_bytes());
        self.encoded.reserve(8 + exchange.len() + key.len());
        for part in [&first[..], &second, exchange, key] {
            self.encoded.extend_from_slice(part);
        }
        self.encoded.len() - self.last
    }
}

fn pairs(mut encoded: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (first, rest) = encoded.split_first_chunk()?;
        let (second, rest) = rest.split_first_chunk()?;
        let (exchange, rest) = rest.split_at_checked(u32::from_le_bytes(*first) as usize)?;
        let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*second) as usize)?;
        encoded = rest;
        Some((exchange, key))
    })
}

impl ClientSession {
    /// The client's identity for permission checks. Outside [`ClientSession::authorized`], a check
    /// that an external backend has not decided yet is refused.
    pub(in crate::session) fn actor<'a>(
        &'a self,
        variables: &'a [(&'a str, &'a str)],
    ) -> Actor<'a> {
        Actor {
            user: &self.principal.user,
            connection: Some(self.id),
            variables,
            external: self.login.external_permissions(&self.principal.user),
        }
    }

    /// The connection's variables of topic permissions.
    pub(in crate::session) fn variables(&self) -> Vec<(&str, &str)> {
        let client_id = self.principal.client_id.as_deref();
        Vec::from_iter(client_id.map(|id| ("client_id", id)))
    }

    /// Runs a check against the metadata with the user's permissions.
    pub(in crate::session) fn check<R>(
        &mut self,
        check: impl FnOnce(&leveret_topology::Topology, &Actor<'_>) -> Result<R, Refusal>,
    ) -> Result<R, Fault> {
        self.authorized(|client| check(&client.base.topology(), &client.actor(&client.variables())))
    }

    /// Checks that the user may write each routing key to its exchange.
    pub(in crate::session) fn check_routing_keys<'a>(
        &mut self,
        keys: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    ) -> Result<(), Fault> {
        self.authorized(|client| {
            let session = &client.principal;
            let client_id = session.client_id.as_deref().map(|id| ("client_id", id));
            let actor = client.actor(client_id.as_slice());
            // An external backend learns of every undecided key in one run.
            let check = |checked: Result<(), _>, (exchange, key): (&[u8], &[u8])| {
                let name = String::from_utf8_lossy(exchange);
                let exchange = Resource::exchange(&session.vhost, &name);
                checked.and(
                    client
                        .base
                        .topology()
                        .check_routing_key(&actor, exchange, key),
                )
            };
            let mut keys = keys.into_iter().peekable();
            let checked = keys.by_ref().take(INLINE_KEYS_MAX).fold(Ok(()), check);
            let bytes = keys.peek().map_or(0, |_| LONG_BYTES);
            run_blocking(bytes, || keys.fold(checked, check))
        })
    }

    /// Checks the keys of earlier publishes, if the user's permissions may have changed since.
    pub(in crate::session) fn check_again(&mut self, used: &UsedKeys) -> Result<(), Fault> {
        if used.encoded.is_empty() {
            return Ok(());
        }
        self.await_metadata()?;
        if self.login.external.is_none() && used.version == self.base.topology.version() {
            Ok(())
        } else {
            self.check_routing_keys(pairs(&used.encoded))
        }
    }

    /// Checks that the user may read the key of each binding from its exchange. The bindings then
    /// count as the connection's own.
    ///
    /// # Errors
    /// 403 ACCESS_REFUSED.
    pub fn check_bindings(&mut self, bindings: &[Arc<Binding>]) -> Result<(), Fault> {
        let vhost = self.principal.vhost.clone();
        self.check(|topology, actor| {
            // An external backend learns of every undecided key in one run.
            let mut checked = Ok(());
            for id in bindings.iter().map(|it| &it.id) {
                let source = Resource::exchange(&vhost, &id.source);
                let key = id.routing_key.as_bytes();
                checked = checked.and(topology.check_binding_key(actor, source, key));
            }
            checked
        })?;
        for binding in bindings {
            let id = &binding.id;
            self.login.remember_binding(
                &self.principal,
                id.source.clone(),
                id.destination.clone(),
                id.routing_key.clone(),
            );
        }
        Ok(())
    }

    /// Checks that the user has some permission on `resource`, if the mode requires that. As in
    /// RabbitMQ, the refusal names the configure permission.
    pub(in crate::session) fn check_passive_declare(
        &mut self,
        resource: Resource<'_>,
    ) -> Result<(), Fault> {
        if !self.base.compatibility().checks_passive_declares {
            return Ok(());
        }
        self.check(|topology, actor| {
            let check = |permission| topology.check_permission(actor, resource, permission);
            check(Permission::Read)
                .or_else(|_| check(Permission::Write))
                .or_else(|_| check(Permission::Configure))
        })
    }

    /// The name that the next declare of a server-named queue will use.
    pub fn next_queue_name(&mut self) -> Name {
        let random = || crate::base::random::name("amq.gen-").into();
        self.request.declaring.get_or_insert_with(random).clone()
    }

    fn declare_of(&self, queue: &Name, spec: &QueueSpec) -> DeclareQueue {
        DeclareQueue {
            server_named: spec.name.is_none(),
            durable: spec.durable && !spec.exclusive,
            auto_delete: spec.auto_delete,
            exclusive_owner: spec.exclusive.then_some(self.id),
            arguments: Arguments::from(spec.arguments.clone()),
            ..DeclareQueue::new(&self.principal.vhost, queue)
        }
    }

    /// The type that `queue` gets if `spec` creates it.
    pub fn new_queue_type(&self, queue: &Name, spec: &QueueSpec) -> QueueType {
        let (topology, declare) = (self.base.topology(), self.declare_of(queue, spec));
        let vhost = topology.vhost(&self.principal.vhost);
        vhost.map_or_else(QueueType::default, |it| it.declared_type(&declare))
    }

    /// Checks all steps of a subscription to `queue`: its `declare` and its `binding` if it has
    /// them, and the consumer. Changes nothing.
    ///
    /// # Errors
    /// The refusal that one of the steps would meet.
    pub fn check_subscription(
        &mut self,
        queue: &Name,
        declare: Option<&QueueSpec>,
        binding: Option<&BindingSpec>,
    ) -> Result<(), Fault> {
        self.await_metadata()?;
        let (vhost, owner) = (self.principal.vhost.clone(), self.id);
        let declare = declare.map(|spec| self.declare_of(queue, spec));
        self.check(|topology, actor| {
            let resource = Resource::queue(&vhost, queue);
            match (&declare, topology.queue(&vhost, queue)) {
                (Some(declare), None) => drop(topology.check_declare_queue(declare, Some(actor))?),
                // The declare compares an existing queue, and may wait for its owner to leave.
                (Some(_), Some(_)) => {
                    topology.check_permission(actor, resource, Permission::Configure)?
                }
                (None, Some(found)) => check_exclusive_access(found, Some(owner))?,
                (None, None) => {}
            }
            topology.check_permission(actor, resource, Permission::Read)?;
            let Some(binding) = binding else {
                return Ok(());
            };
            debug_assert_eq!(binding.destination, Destination::Queue(queue.clone()));
            topology.check_permission(actor, resource, Permission::Write)?;
            check_not_default(&binding.source)?;
            let source = Resource::exchange(&vhost, &binding.source);
            topology.check_binding_key(actor, source, binding.key.as_bytes())?;
            topology.expect_exchange(&vhost, &binding.source).map(drop)
        })
    }

    /// The arguments of each binding that has the source, destination and key of `spec`. A request
    /// that `unbinds` needs the permissions of that. So does any other, if passive declares need
    /// one.
    ///
    /// # Errors
    /// 403 ACCESS_REFUSED.
    pub fn bound_arguments(
        &mut self,
        spec: &BindingSpec,
        unbinds: bool,
    ) -> Result<Vec<FieldTable>, Fault> {
        let bindings = self.bindings_between(&spec.source, &spec.destination)?;
        if unbinds || self.base.compatibility().checks_passive_declares {
            let vhost = self.principal.vhost.clone();
            self.check(|topology, actor| {
                let destination = spec.destination.resource(&vhost);
                topology.check_permission(actor, destination, Permission::Write)?;
                let source = Resource::exchange(&vhost, &spec.source);
                topology.check_binding_key(actor, source, spec.key.as_bytes())
            })?;
        }
        let ids = bindings.iter().map(|binding| &binding.id);
        let matching = ids.filter(|id| id.routing_key == spec.key);
        Ok(matching.map(|id| id.arguments.as_table().clone()).collect())
    }

    /// Names the next server-named queue, which is that of an AMQP 1.0 dynamic source or target.
    ///
    /// The mode chooses between `prefix` and `amq.gen-`. A user who has the `needed` permissions
    /// only for the other name gets that one, so permissions that were written for either work.
    ///
    /// # Errors
    /// The user has the permissions for neither name, or an external backend has yet to decide.
    pub fn name_dynamic_queue(&mut self, prefix: &str, needed: &[Permission]) -> Result<(), Fault> {
        /// The length of the random end of a generated name. A repeated request keeps it.
        const RANDOM_BYTES: usize = 22;
        self.await_metadata()?;
        let (drawn, vhost) = (self.next_queue_name(), self.principal.vhost.clone());
        let random = drawn
            .get(drawn.len().saturating_sub(RANDOM_BYTES)..)
            .unwrap_or_default();
        let (preferred, other) = if self.base.compatibility().names_dynamic_queues {
            (prefix, "amq.gen-")
        } else {
            ("amq.gen-", prefix)
        };
        // One check covers both names, because a failed check forgets a backend's refusals.
        let chosen = self.check(|topology, actor| {
            let try_prefix = |prefix: &str| -> Result<Name, Refusal> {
                let name = Name::from(format!("{prefix}{random}"));
                for permission in needed {
                    topology.check_permission(
                        actor,
                        Resource::queue(&vhost, &name),
                        *permission,
                    )?;
                }
                Ok(name)
            };
            try_prefix(preferred).or_else(|refusal| try_prefix(other).map_err(|_| refusal))
        });
        self.request.declaring = Some(chosen?);
        Ok(())
    }
}

/// Looks up a queue to consume from. It must exist, be readable by the user, and not be
/// exclusive to another connection.
///
/// # Errors
/// Refuses with 403, 404 or 405, as RabbitMQ does.
pub(in crate::session) fn queue_to_consume(
    client: &ClientSession,
    name: &Name,
) -> Result<Arc<QueueInfo>, Refusal> {
    let topology = client.base.topology();
    let resource = Resource::queue(&client.principal.vhost, name);
    let variables = client.variables();
    let actor = client.actor(&variables);
    topology.check_permission(&actor, resource, Permission::Read)?;
    if client.login.own_bindings.is_suspect() {
        client
            .login
            .check_own_bindings(&client.principal, &topology, &actor, name)?;
    }
    let queue = topology.expect_queue(&client.principal.vhost, name)?;
    check_exclusive_access(queue, Some(client.id))?;
    queue.check_consumable()?;
    Ok(queue.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_keys_skip_only_a_repetition_of_the_latest_pair() {
        let mut used = UsedKeys::default();
        let all: [(&[u8], &[u8]); 5] = [
            (b"", b""),
            (b"ab", b"c"),
            (b"ab", b"c"),
            (b"a", b"bc"),
            (b"ab", b"c"),
        ];
        let added = all.map(|(exchange, key)| used.add(1, exchange, key));
        assert_eq!(added, [8, 11, 0, 11, 11]);
        assert!(pairs(&used.encoded).eq([all[0], all[1], all[3], all[4]]));
    }
}
