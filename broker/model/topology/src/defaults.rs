//! The initial contents of a new metadata store.

use crate::Topology;
use crate::access::{HashingAlgorithm, PasswordHash, SALT_SIZE};
use crate::command::{Command, PutUser, PutVhost, SetPermissions};
use crate::model::Name;

/// The name of the built-in default user.
pub const GUEST: &str = "guest";
/// The password of the built-in default user, which everybody knows.
pub const DEFAULT_PASSWORD: &str = "guest";

impl Command {
    /// The user to whom this command gives [`DEFAULT_PASSWORD`].
    pub fn gives_default_password(&self) -> Option<&Name> {
        let (user, hash) = match self {
            Command::PutUser(put) => (&put.name, put.password.as_ref()?),
            Command::SetOldPassword(set) => (&set.user, set.password.as_ref()?),
            _ => return None,
        };
        hash.verify(DEFAULT_PASSWORD.as_bytes()).then_some(user)
    }
}

impl Topology {
    /// Whether this user exists and has [`DEFAULT_PASSWORD`].
    pub fn has_default_password(&self, user: &str) -> bool {
        self.authenticate(user, DEFAULT_PASSWORD.as_bytes()).is_ok()
    }
}

/// The default vhost and user, as configured by RabbitMQ's `default_vhost`, `default_user`,
/// `default_pass`, `default_user_tags` and `default_permissions`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefaultContent {
    /// The vhost.
    pub vhost: String,
    /// The user.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// The user's tags.
    pub tags: Vec<String>,
    /// The pattern of the user's configure permission in the vhost.
    pub configure: String,
    /// The pattern of the write permission.
    pub write: String,
    /// The pattern of the read permission.
    pub read: String,
}

impl Default for DefaultContent {
    /// Vhost `/` and user `guest` with password `guest`, an administrator who
    /// may do everything.
    fn default() -> Self {
        DefaultContent {
            vhost: "/".to_owned(),
            user: GUEST.to_owned(),
            password: DEFAULT_PASSWORD.to_owned(),
            tags: vec!["administrator".to_owned()],
            configure: ".*".to_owned(),
            write: ".*".to_owned(),
            read: ".*".to_owned(),
        }
    }
}

impl DefaultContent {
    /// Returns the commands that create this content. They may be repeated as long as no vhost
    /// exists. The caller supplies a random salt.
    pub fn commands(&self, salt: [u8; SALT_SIZE]) -> Vec<Command> {
        let (user, vhost) = (
            Name::from(self.user.as_str()),
            Name::from(self.vhost.as_str()),
        );
        let password = PasswordHash::new(&self.password, salt, HashingAlgorithm::Sha256);
        vec![
            Command::PutUser(PutUser {
                name: user.clone(),
                password: Some(password),
                tags: Some(
                    self.tags
                        .iter()
                        .map(|tag| Name::from(tag.as_str()))
                        .collect(),
                ),
                must_be_new: false,
                must_exist: false,
                keeps_rotation: false,
            }),
            Command::PutVhost(PutVhost {
                name: vhost.clone(),
                description: "Default virtual host".to_owned(),
                tags: Vec::new(),
                default_queue_type: None,
                tracing: None,
                protected_from_deletion: None,
                // Grant access with the vhost, in case the next command is never applied.
                user: Some(user.clone()),
                ..Default::default()
            }),
            Command::SetPermissions(SetPermissions {
                user,
                vhost,
                configure: self.configure.clone(),
                write: self.write.clone(),
                read: self.read.clone(),
            }),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::DefaultContent;
    use crate::access::{Actor, Permission};
    use crate::model::{OwnerId, Resource};
    use crate::state::Topology;
    use crate::testing::State;

    #[test]
    fn guest_is_an_administrator_of_the_default_vhost() {
        let state = State::new().topology;
        assert!(
            state
                .authenticate("guest", b"guest")
                .unwrap()
                .has_tag("administrator")
        );
        assert!(state.authenticate("guest", b"Guest").is_err());
        assert!(state.authenticate("nobody", b"guest").is_err());
        assert!(state.authenticate("guest", b"").is_err());
        assert_eq!(
            state.check_vhost_access(&Actor::named("guest", None), "/"),
            Ok(())
        );
        let guest = Actor::new("guest", OwnerId(1));
        for permission in [Permission::Configure, Permission::Write, Permission::Read] {
            let queue = Resource::queue("/", "q");
            assert_eq!(state.check_permission(&guest, queue, permission), Ok(()));
        }
    }

    #[test]
    fn interrupted_setup_never_leaves_an_inaccessible_vhost() {
        let commands = DefaultContent::default().commands([1, 2, 3, 4]);
        for done in 1..=commands.len() {
            let mut topology = Topology::new();
            for (index, command) in (1..).zip(&commands[..done]) {
                command.apply(&mut topology, index).unwrap();
            }
            let is_empty = topology.vhosts().next().is_none();
            assert!(
                is_empty
                    || topology
                        .check_vhost_access(&Actor::named("guest", None), "/")
                        .is_ok()
            );
        }
    }

    #[test]
    fn vhost_has_the_predeclared_exchanges() {
        let state = State::new().topology;
        let exchanges = state.vhost("/").unwrap().exchanges();
        let seen: Vec<String> = exchanges
            .iter()
            .map(|x| format!("{} {} {} {}", x.name, x.kind, x.durable, x.internal))
            .collect();
        assert_eq!(
            seen,
            [
                " direct true false",
                "amq.direct direct true false",
                "amq.fanout fanout true false",
                "amq.headers headers true false",
                "amq.match headers true false",
                "amq.rabbitmq.trace topic true true",
                "amq.topic topic true false",
            ]
        );
    }
}
