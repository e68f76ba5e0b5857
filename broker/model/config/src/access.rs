//! Login mechanisms, and the content of a new node.

use std::path::PathBuf;

use leveret_topology::{DEFAULT_PASSWORD, GUEST};

use crate::macros::settings;

/// The name of a default user whose password is generated.
const GENERATED_USER: &str = "admin";

settings! {
    /// Login mechanisms and the default user.
    #[derive(Eq)]
    struct AccessConfig {
        /// SASL mechanisms, in the order they are offered.
        pub mechanisms: Vec<Mechanism> = vec![Mechanism::Plain, Mechanism::AmqPlain],
        /// Users that may log in only directly from the node's host.
        pub loopback_users: Vec<String> = vec![GUEST.into()],
        /// The same holds for `guest` while it gives the default password.
        pub confines_default_password: bool,
        /// The default user gets a random password instead of `default_pass`.
        pub generates_password: bool,
        /// The virtual host that is made when the node starts with no data.
        pub default_vhost: String = "/".into(),
        /// The user that is made when the node starts with no data.
        pub default_user: String = GUEST.into(),
        /// That user's password.
        pub default_pass: String = DEFAULT_PASSWORD.into(),
        /// That user's tags.
        pub default_user_tags: Vec<String> = vec!["administrator".into()],
        /// That user's configure, write and read permissions on the default virtual host.
        pub default_permissions: Permissions,
    }

    /// Regular expressions of a user's rights.
    #[derive(Eq)]
    struct Permissions {
        /// Declare and delete.
        pub configure: String = ".*".into(),
        /// Publish, bind to.
        pub write: String = ".*".into(),
        /// Consume, bind from.
        pub read: String = ".*".into(),
    }

    /// Definitions to import at startup.
    #[derive(Eq)]
    struct DefinitionsConfig {
        /// A definitions file, or a directory of them (read in the order of their names).
        pub path: Option<PathBuf>,
        /// Do not import again what was imported already.
        pub skip_if_unchanged: bool,
    }
}

impl AccessConfig {
    /// Whether a login with this name and password must come directly from the node's host.
    pub fn confines(&self, user: &str, password: &[u8]) -> bool {
        let is_default = user == GUEST && password == DEFAULT_PASSWORD.as_bytes();
        self.loopback_users.iter().any(|listed| listed == user)
            || self.confines_default_password && is_default
    }

    /// Applies `leveret.remote_default_user`, which gives a new node a user for other hosts.
    pub(crate) fn open_default_user(&mut self, given: GivenAccess) {
        if given.guest_confinement {
            return;
        }
        if !given.user && !given.password {
            self.default_user = GENERATED_USER.into();
        }
        if self.default_user != GUEST {
            self.generates_password = !given.password;
        } else {
            self.loopback_users.retain(|user| user != GUEST);
            // An existing node ignores `default_pass`, so its `guest` may still have the default.
            self.confines_default_password = self.default_pass != DEFAULT_PASSWORD;
        }
    }
}

/// Which of the settings about the default user are given.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct GivenAccess {
    /// `default_user`.
    pub(crate) user: bool,
    /// `default_pass`.
    pub(crate) password: bool,
    /// `loopback_users.guest` or `loopback_users = none`.
    pub(crate) guest_confinement: bool,
}

/// A SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    /// RFC 4616.
    Plain,
    /// AMQP 0-8's: name and password in a field table.
    AmqPlain,
    /// The client certificate's name.
    External,
}

impl Mechanism {
    /// The name on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::AmqPlain => "AMQPLAIN",
            Self::External => "EXTERNAL",
        }
    }
}
