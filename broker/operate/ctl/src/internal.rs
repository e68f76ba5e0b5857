//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::stream_options::SuperStreamOptions;
pub use crate::suggest::arguments::Declared;

/// Whether `leveret NAME` runs the command `leveret ctl NAME`. The names of the plugin commands are
/// too general for that.
pub fn is_top_level_verb(name: &str) -> bool {
    crate::verbs::find(name).is_some()
        && crate::commands::describe(name).tools != [crate::Tool::Plugins]
}

/// The protocol of the liveness socket.
pub mod liveness {
    pub use crate::liveness::{ALIVE, HUNG, SOCKET_NAME};
}

/// A long reply on the inter-node port.
pub mod parts {
    pub use crate::parts::{Cursor, cursor, is_offered, offer, split};
}

/// The output of `rabbitmq-plugins list`.
pub mod plugin_listing {
    pub use crate::plugin_listing::{Enabled, list};
}

/// The built-in plugins that are off until they are enabled, each with the key that enables it.
pub fn switched_plugins() -> impl Iterator<Item = (&'static str, &'static str)> {
    crate::enabled_plugins::SWITCHED
        .into_iter()
        .chain(crate::switched::FURTHER)
}
