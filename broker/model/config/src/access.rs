//! Login mechanisms, and the content of a new node.

use std::path::PathBuf;

use crate::macros::settings;

settings! {
    /// Login mechanisms and the default user.
    #[derive(Eq)]
    struct AccessConfig {
        /// SASL mechanisms, in the order they are offered.
        pub mechanisms: Vec<Mechanism> = vec![Mechanism::Plain, Mechanism::AmqPlain],
        /// Users that may only come from a loopback address.
        pub loopback_users: Vec<String> = vec!["guest".into()],
        /// The virtual host that is made when the node starts with no data.
        pub default_vhost: String = "/".into(),
        /// The user that is made when the node starts with no data.
        pub default_user: String = "guest".into(),
        /// That user's password.
        pub default_pass: String = "guest".into(),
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
