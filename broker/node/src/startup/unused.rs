//! Recognises a standalone node that holds nothing but what its first start created.

use leveret_topology::{Command, DefaultContent, PutUser, Topology};

use crate::Node;

impl Node {
    /// Whether the metadata are empty, or are exactly the configured or the built-in default user
    /// and virtual host. Erasing such a node loses nothing.
    pub(crate) fn has_only_default_content(&self) -> bool {
        let (built_in, access) = (DefaultContent::default(), &self.config.access);
        let configured = self.default_content().unwrap_or_default();
        let topology = self.topology();
        let snapshot = topology.snapshot();
        let matches = |user: &str, password: &str, commands: Vec<Command>| {
            let Ok(user) = topology.authenticate(user, password.as_bytes()) else {
                return false;
            };
            // The salt is random, so take the stored hash.
            let put_user = Command::PutUser(PutUser {
                name: user.name.clone(),
                password: Some(user.password.clone()),
                tags: Some(user.tags.clone()),
                must_be_new: false,
                must_exist: false,
            });
            let others = commands
                .iter()
                .filter(|command| !matches!(command, Command::PutUser(_)));
            let mut expected = Topology::new();
            let mut commands = (1..).zip(std::iter::once(&put_user).chain(others));
            commands.all(|(index, command)| expected.apply(index, command).is_ok())
                && expected.snapshot() == snapshot
        };
        snapshot == Topology::new().snapshot()
            || matches(&access.default_user, &access.default_pass, configured)
            || matches(
                &built_in.user,
                &built_in.password,
                built_in.commands([0; 4]),
            )
    }
}
