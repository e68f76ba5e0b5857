//! The default virtual host and user that an empty node or a new cluster gets.

use std::io::Write;

use leveret_topology::{Command, DefaultContent, PasswordHash, PutUser, Topology, User};

use crate::base::random;
use crate::base::start_error::refused;
use crate::metadata::restore_hold::{await_restore, is_restore_awaited};
use crate::{Definitions, StartError};

impl Definitions {
    /// Whether the default virtual host and user still have to be created. As in RabbitMQ, they are
    /// not created if definitions are configured, because those decide who may log in.
    pub(crate) fn needs_default_content(&self) -> bool {
        let topology = self.base.topology();
        // The previous start may have been interrupted after it created only the user.
        let is_default = |user: &str| user == self.base.config.access.default_user;
        let config = &self.base.config;
        (config.definitions.path.is_none() || config.backup.awaits_restore)
            && !is_restore_awaited(&topology)
            && topology.vhosts().next().is_none()
            && topology.users().all(|user| is_default(&user.name))
    }

    /// The commands that create the default virtual host and user. Prints a generated password, so
    /// the caller must submit them. With `leveret.await_restore`, a restore marker replaces them.
    pub(crate) fn default_content(&self) -> Result<Vec<Command>, StartError> {
        if self.base.config.backup.awaits_restore {
            return Ok(vec![await_restore()]);
        }
        let access = &self.base.config.access;
        let user = &access.default_user;
        if !access.generates_password || self.base.topology().user(user).is_some() {
            return self.default_content_with(&access.default_pass);
        }
        let password = format!("{:032x}", u128::from_le_bytes(random::bytes()));
        // Not in the log, whose lines also go to files, to syslog and to clients. The password is
        // printed before it is stored, so that no crash leaves a user whom nobody can log in as.
        let _ = writeln!(
            std::io::stderr(),
            "Created the user '{user}' with the password {password}\n\
             This is shown only once. `rabbitmqctl change_password {user}` sets another."
        );
        self.default_content_with(&password)
    }

    fn default_content_with(&self, password: &str) -> Result<Vec<Command>, StartError> {
        let access = &self.base.config.access;
        let content = DefaultContent {
            vhost: access.default_vhost.clone(),
            user: access.default_user.clone(),
            password: password.to_owned(),
            tags: access.default_user_tags.clone(),
            configure: access.default_permissions.configure.clone(),
            write: access.default_permissions.write.clone(),
            read: access.default_permissions.read.clone(),
        };
        let mut commands = content.commands(Default::default());
        for command in &mut commands {
            if let Command::PutUser(user) = command {
                let hashing = self.rules.password_hashing();
                user.password = Some(PasswordHash::new(
                    &content.password,
                    random::bytes(),
                    hashing,
                ));
            }
        }
        // An existing user keeps its password and tags.
        if self.base.topology().user(&access.default_user).is_some() {
            commands.retain(|command| !matches!(command, Command::PutUser(_)));
        } else {
            self.rules
                .check_default_password(&self.base)
                .map_err(refused)?;
        }
        // A standalone node writes these commands as one unit. In a cluster, proposing the virtual
        // host adds its defaults. In both, the last command sets the default user's permissions.
        if !self.queues.is_replicated() {
            let mut defaults = self
                .rules
                .vhost_defaults(&self.base, &access.default_vhost.as_str().into());
            defaults.retain(
                |it| !matches!(it, Command::PutUser(put) if *put.name == *access.default_user),
            );
            let last = commands.pop();
            commands.extend(defaults.into_iter().chain(last));
        }
        Ok(commands)
    }

    /// Whether the metadata are empty, or are exactly the configured or the built-in default user
    /// and virtual host. Erasing such a node loses nothing.
    pub(crate) fn has_only_default_content(&self) -> bool {
        let access = &self.base.config.access;
        let configured = self
            .default_content_with(&access.default_pass)
            .unwrap_or_default();
        let password = (!access.generates_password).then_some(access.default_pass.as_str());
        let topology = self.base.topology();
        is_built_in(&topology) || is_made_by(&topology, &access.default_user, password, &configured)
    }
}

/// Whether the metadata are empty, or are those of a node that has started without a configuration.
pub(crate) fn is_built_in(topology: &Topology) -> bool {
    let built_in = DefaultContent::default();
    let commands = built_in.commands([0; 4]);
    topology.snapshot() == emptied(topology).snapshot()
        || is_made_by(
            topology,
            &built_in.user,
            Some(&built_in.password),
            &commands,
        )
}

/// Empty metadata with the version of `topology`, which a standalone node records in any case.
fn emptied(topology: &Topology) -> Topology {
    let mut empty = Topology::new();
    if let Some(version) = topology.standalone_version() {
        // An empty topology refuses no version.
        let _ = Command::SetStandaloneVersion(version).apply(&mut empty, 0);
    }
    empty
}

/// Whether the metadata are exactly those of `commands`, with one user who has this password.
/// `None` stands for a generated password, which only its hash records.
fn is_made_by(
    topology: &Topology,
    user: &str,
    password: Option<&str>,
    commands: &[Command],
) -> bool {
    let has_password =
        |user: &&User| password.is_none_or(|text| user.password.verify(text.as_bytes()));
    let Some(user) = topology.user(user).filter(has_password) else {
        return false;
    };
    // The salt is random, so take the stored hash.
    let put_user = Command::PutUser(PutUser {
        name: user.name.clone(),
        password: Some(user.password.clone()),
        tags: Some(user.tags.clone()),
        must_be_new: false,
        must_exist: false,
        keeps_rotation: false,
    });
    let others = commands
        .iter()
        .filter(|command| !matches!(command, Command::PutUser(_)));
    let mut expected = emptied(topology);
    let mut commands = (1..).zip(std::iter::once(&put_user).chain(others));
    commands.all(|(index, command)| command.apply(&mut expected, index).is_ok())
        && expected.snapshot() == topology.snapshot()
}

#[cfg(test)]
mod tests {
    use leveret_config::Config;
    use leveret_topology::{DeleteVhost, HashingAlgorithm, Name};

    use super::*;

    #[test]
    fn deleted_vhost_and_changed_password_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let start = || {
            let mut config = Config::default();
            config.node.data_dir = dir.path().join("data");
            crate::startup::start_test_node(
                config,
                std::sync::Arc::new(leveret_storage::disk::HostDisk),
            )
            .unwrap()
            .0
        };
        let node = start();
        let password = PasswordHash::new("other", [1; 4], HashingAlgorithm::Sha256);
        node.metadata()
            .submit_local(&Command::PutUser(PutUser {
                name: Name::from("guest"),
                password: Some(password),
                tags: None,
                must_be_new: false,
                must_exist: true,
                keeps_rotation: false,
            }))
            .unwrap();
        let name = Name::from("/");
        node.metadata()
            .submit_local(&Command::DeleteVhost(DeleteVhost { name }))
            .unwrap();
        drop(node);
        let node = start();
        let topology = node.topology();
        assert!(topology.vhost("/").is_none());
        assert!(topology.authenticate("guest", b"other").is_ok());
        assert!(topology.authenticate("guest", b"guest").is_err());
    }
}
