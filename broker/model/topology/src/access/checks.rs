//! Authentication, and access checks for vhosts, resources and topics.

use leveret_amqp_codec::ReplyCode;

use super::external::{self, AccessRequest, ExternalPermissions};
use super::{HashingAlgorithm, PasswordHash, User};
use crate::model::{ExchangeInfo, ExchangeType, OwnerId, Resource, ResourceKind};
use crate::refusal::Refusal;
use crate::state::Topology;

/// The user of the broker's in-process connections, such as those of shovels. It has all
/// permissions. No client can log in under this name, even if such a user is stored.
pub const INTERNAL_USER: &str = "rmq-internal";

/// The user and connection that request an operation.
#[derive(Debug, Clone, Copy)]
pub struct Actor<'a> {
    /// The authenticated user.
    pub user: &'a str,
    /// The connection, for exclusive queues.
    pub connection: Option<OwnerId>,
    /// Variables for topic permissions besides `username` and `vhost`, such as
    /// `client_id`.
    pub variables: &'a [(&'a str, &'a str)],
    /// Decides every check in place of the stored permissions.
    pub external: Option<&'a dyn ExternalPermissions>,
}

impl<'a> Actor<'a> {
    /// An actor without a connection and without extra variables.
    pub fn named(user: &'a str, external: Option<&'a dyn ExternalPermissions>) -> Actor<'a> {
        Actor {
            user,
            connection: None,
            variables: &[],
            external,
        }
    }

    /// The actor of a connection whose user has stored permissions.
    #[cfg(test)]
    pub(crate) fn new(user: &'a str, connection: OwnerId) -> Actor<'a> {
        Actor {
            connection: Some(connection),
            ..Actor::named(user, None)
        }
    }
}

/// The kind of access to a queue or exchange that a user requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Permission {
    /// Declare and delete.
    Configure,
    /// Publish, and bind to.
    Write,
    /// Consume, get, purge, and bind from.
    Read,
}

impl Topology {
    /// Verifies a password and returns its user. An unknown user costs a hash too, so that timing
    /// does not reveal which users exist.
    ///
    /// # Errors
    /// The text that RabbitMQ logs. The client learns only that the login was refused.
    pub fn authenticate(&self, user: &str, password: &[u8]) -> Result<&User, String> {
        if user == INTERNAL_USER {
            return Err(format!("user '{user}' is this broker itself"));
        }
        if password.is_empty() {
            return Err(format!(
                "user '{user}' attempted to log in with a blank password, which is prohibited by \
                 the internal authN backend. To use TLS/x509 certificate-based authentication, \
                 configure the client to use the EXTERNAL authentication mechanism. Alternatively \
                 change the password for the user to be non-blank."
            ));
        }
        let found = self.users.get(user);
        let nobody = PasswordHash::new("\0", [0; 4], HashingAlgorithm::Sha256);
        let verified = match found {
            Some(user) => user.hash_of(password).is_some(),
            None => nobody.verify(password),
        };
        found
            .filter(|_| verified)
            .ok_or_else(|| format!("user '{user}' - invalid credentials"))
    }

    /// Checks that a user may connect to a vhost. Any permission entry suffices, even an empty one.
    ///
    /// # Errors
    /// 530 NOT_ALLOWED, the reply to connection.open.
    pub fn check_vhost_access(&self, actor: &Actor<'_>, vhost: &str) -> Result<(), Refusal> {
        let entry = self
            .vhosts
            .get(vhost)
            .ok_or_else(|| Refusal::no_vhost(vhost))?;
        if let Some(decided) = external::check(actor, AccessRequest::Vhost(vhost)) {
            return decided;
        }
        let user = actor.user;
        let known = self.users.contains_key(user) && entry.permissions.contains_key(user);
        if known || user == INTERNAL_USER {
            Ok(())
        } else {
            Err(Refusal::new(
                ReplyCode::NotAllowed,
                format!("access to vhost '{vhost}' refused for user '{user}'"),
            ))
        }
    }

    /// Checks a user's permission on a queue or exchange.
    ///
    /// # Errors
    /// 403 ACCESS_REFUSED.
    pub fn check_permission(
        &self,
        actor: &Actor<'_>,
        resource: Resource<'_>,
        permission: Permission,
    ) -> Result<(), Refusal> {
        if actor.user == INTERNAL_USER {
            return Ok(());
        }
        self.check_granted(actor, resource, permission)?;
        if permission == Permission::Read {
            self.check_broker_output(actor, resource)?;
            self.check_routes_to(actor, resource)?;
            // The reader of a queue decides which of its messages are dead-lettered.
            if resource.kind == ResourceKind::Queue {
                self.check_routes_from(actor, resource, None)?;
            }
        }
        Ok(())
    }

    /// Checks the pattern, or asks the external backend.
    pub(super) fn check_granted(
        &self,
        actor: &Actor<'_>,
        resource: Resource<'_>,
        permission: Permission,
    ) -> Result<(), Refusal> {
        // Permissions refer to the default exchange as `amq.default`.
        let resource = if resource == Resource::exchange(resource.vhost, "") {
            Resource {
                name: "amq.default",
                ..resource
            }
        } else {
            resource
        };
        let request = AccessRequest::Resource(resource, permission);
        if let Some(decided) = external::check(actor, request) {
            return decided;
        }
        let permissions = self
            .vhosts
            .get(resource.vhost)
            .and_then(|vhost| vhost.permissions.get(actor.user));
        let pattern = permissions.map(|permissions| match permission {
            Permission::Configure => &permissions.configure,
            Permission::Write => &permissions.write,
            Permission::Read => &permissions.read,
        });
        if pattern.is_some_and(|pattern| pattern.is_match(resource.name)) {
            Ok(())
        } else {
            let access = crate::wording::access(permission);
            let text = format!("{access} to {resource} refused for user '{}'", actor.user);
            Err(Refusal::access(text))
        }
    }

    /// Checks that a user may use a routing key (write) or a binding key (read). Only topic
    /// exchanges restrict keys.
    ///
    /// # Errors
    /// 403 ACCESS_REFUSED.
    pub fn check_topic_permission(
        &self,
        actor: &Actor<'_>,
        exchange: &ExchangeInfo,
        key: &[u8],
        permission: Permission,
    ) -> Result<(), Refusal> {
        if exchange.kind != ExchangeType::Topic {
            return Ok(());
        }
        let request = AccessRequest::Topic(exchange.resource(), permission, key);
        if let Some(decided) = external::check(actor, request) {
            return decided;
        }
        let Some(vhost) = self.vhosts.get(&exchange.vhost) else {
            return Ok(());
        };
        let Some(user) = self.users.get(actor.user) else {
            return Ok(());
        };
        let entry = vhost
            .topic_permissions
            .get(&(user.name.clone(), exchange.name.clone()));
        let Some(permissions) = entry else {
            return Ok(());
        };
        let pattern = match permission {
            Permission::Write => &permissions.write,
            Permission::Read => &permissions.read,
            Permission::Configure => return Ok(()),
        };
        // The first value of a name counts, so the connection cannot replace these two.
        let own = [("vhost", vhost.name.as_str()), ("username", actor.user)];
        let variables = [&own, actor.variables].concat();
        let key = String::from_utf8_lossy(key);
        if pattern.is_match(&key, &variables, permission == Permission::Read) {
            Ok(())
        } else {
            Err(Refusal::access(format!(
                "{} to topic '{key}' in exchange '{}' in vhost '{}' refused for user '{}'",
                crate::wording::access(permission),
                exchange.name,
                vhost.name,
                actor.user
            )))
        }
    }

    /// Whether stored topic permissions restrict the keys that `user` may use with `exchange`.
    pub(crate) fn restricts_keys(&self, user: &str, exchange: &ExchangeInfo) -> bool {
        let (Some(vhost), Some(user)) = (self.vhosts.get(&exchange.vhost), self.users.get(user))
        else {
            return false;
        };
        let entry = (user.name.clone(), exchange.name.clone());
        vhost.topic_permissions.contains_key(&entry)
    }

    /// Checks that a user may write a routing key to an exchange, which need not exist, and may use
    /// its own routes behind that exchange.
    ///
    /// # Errors
    /// 403 ACCESS_REFUSED.
    pub fn check_routing_key(
        &self,
        actor: &Actor<'_>,
        exchange: Resource<'_>,
        key: &[u8],
    ) -> Result<(), Refusal> {
        self.check_permission(actor, exchange, Permission::Write)?;
        if let Some(info) = self.exchange(exchange.vhost, exchange.name) {
            self.check_topic_permission(actor, info, key, Permission::Write)?;
        }
        self.check_routes_from(actor, exchange, Some(key))
    }

    /// Checks that a user may read a binding key from an exchange, which need not exist.
    ///
    /// # Errors
    /// 403 ACCESS_REFUSED.
    pub fn check_binding_key(
        &self,
        actor: &Actor<'_>,
        exchange: Resource<'_>,
        key: &[u8],
    ) -> Result<(), Refusal> {
        self.check_permission(actor, exchange, Permission::Read)?;
        let info = self.exchange(exchange.vhost, exchange.name);
        info.map_or(Ok(()), |info| {
            self.check_topic_permission(actor, info, key, Permission::Read)
        })
    }

    /// Checks a basic.publish before routing: first the write permission, then that the exchange
    /// exists and is not internal, then the topic permission.
    ///
    /// # Errors
    /// 403 ACCESS_REFUSED, 404 NOT_FOUND.
    pub fn check_publish(
        &self,
        actor: &Actor<'_>,
        vhost: &str,
        exchange: &str,
        routing_key: &[u8],
    ) -> Result<&ExchangeInfo, Refusal> {
        self.check_permission(
            actor,
            Resource::exchange(vhost, exchange),
            Permission::Write,
        )?;
        let info = self.expect_exchange(vhost, exchange)?;
        if info.internal {
            let text = format!("cannot publish to internal {}", info.resource());
            return Err(Refusal::access(text));
        }
        self.check_topic_permission(actor, info, routing_key, Permission::Write)?;
        Ok(info)
    }
}
