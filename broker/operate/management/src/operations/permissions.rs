//! Permissions and topic permissions.

use leveret_topology::{
    ClearPermissions, ClearTopicPermissions, Command, Name, SetPermissions, SetTopicPermissions,
    UserPermissions, VHost,
};
use serde_json::{Value, json};

use super::{Backend, Operations, Result};

/// The operations on the permissions of an existing user in an existing virtual host.
pub struct PermissionsHandle<B> {
    backend: B,
    user: Name,
    vhost: Name,
}

/// The two kinds of permissions.
#[derive(Clone, Copy)]
pub enum PermissionKind {
    /// The permissions on queues and exchanges.
    Resource,
    /// The permissions on the routing keys of a topic exchange.
    Topic,
}

impl PermissionKind {
    fn list(self, vhost: &VHost) -> Vec<Value> {
        let resource = |(user, granted): (&Name, &UserPermissions)| {
            json!({
                "user": user, "vhost": vhost.name(), "configure": granted.configure.source(),
                "write": granted.write.source(), "read": granted.read.source(),
            })
        };
        let topics = vhost.topic_permissions().map(|(user, exchange, granted)| {
            json!({
                "user": user, "vhost": vhost.name(), "exchange": exchange,
                "write": granted.write.source(), "read": granted.read.source(),
            })
        });
        match self {
            Self::Resource => vhost.permissions().map(resource).collect(),
            Self::Topic => topics.collect(),
        }
    }
}

impl<B: Backend> Operations<B> {
    /// Finds the user, and then the virtual host.
    pub fn permissions(&self, user: &str, vhost: &str) -> Result<PermissionsHandle<B>> {
        Ok(PermissionsHandle {
            backend: self.0,
            user: self.user(user)?.name,
            vhost: self.vhost(vhost)?.name,
        })
    }

    /// Lists permissions as in a definitions file. A given user or virtual host must exist, and
    /// limits the list.
    pub fn list_permissions(
        &self,
        kind: PermissionKind,
        user: Option<&str>,
        vhost: Option<&str>,
    ) -> Result<Vec<Value>> {
        user.map(|name| self.user(name)).transpose()?;
        let list = |vhost: &VHost| {
            let mut items = kind.list(vhost);
            items.retain(|item| user.is_none_or(|name| item["user"] == name));
            items
        };
        match vhost {
            Some(name) => self.vhost(name)?.read(list),
            None => Ok(self.0.topology().vhosts().flat_map(list).collect()),
        }
    }
}

impl<B: Backend> PermissionsHandle<B> {
    /// Commits new patterns. Logs and returns the user's routes that exceed them.
    fn commit_patterns(self, set: Command) -> Result<Vec<String>> {
        set.check_patterns()?;
        self.backend.commit(set)?;
        let routes = (self.backend.topology()).withdrawn_routes(&self.vhost, &self.user);
        if !routes.is_empty() && !self.backend.is_rehearsal() {
            tracing::warn!(
                user = self.user.as_str(),
                vhost = self.vhost.as_str(),
                routes = routes.join("; "),
                "a user has built routes that exceed its new permissions. They keep working for \
                 other users, but this user's requests that need them are refused. Delete them, or \
                 build them again as an administrator"
            );
        }
        Ok(routes)
    }

    /// Sets the patterns for queues and exchanges. Returns the user's routes that exceed them.
    pub fn set(self, configure: &str, write: &str, read: &str) -> Result<Vec<String>> {
        let set = Command::SetPermissions(SetPermissions {
            user: self.user.clone(),
            vhost: self.vhost.clone(),
            configure: configure.to_owned(),
            write: write.to_owned(),
            read: read.to_owned(),
        });
        self.commit_patterns(set)
    }

    /// Revokes the user's access to the virtual host.
    pub fn clear(self) -> Result {
        let (user, vhost) = (self.user, self.vhost);
        let clear = ClearPermissions { user, vhost };
        self.backend.commit(Command::ClearPermissions(clear))
    }

    /// Sets the patterns for the routing keys of an exchange. Returns the user's routes that exceed
    /// its permissions.
    pub fn set_topic(self, exchange: &str, write: &str, read: &str) -> Result<Vec<String>> {
        let set = Command::SetTopicPermissions(SetTopicPermissions {
            user: self.user.clone(),
            vhost: self.vhost.clone(),
            exchange: Name::from(exchange),
            write: write.to_owned(),
            read: read.to_owned(),
        });
        self.commit_patterns(set)
    }

    /// Removes the topic permissions for one exchange, or for all.
    pub fn clear_topic(self, exchange: Option<&str>) -> Result {
        let clear = ClearTopicPermissions {
            user: self.user,
            vhost: self.vhost,
            exchange: exchange.map(Name::from),
        };
        self.backend.commit(Command::ClearTopicPermissions(clear))
    }
}
