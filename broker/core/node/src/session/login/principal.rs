//! The identity on whose behalf a connection acts.

use leveret_auth::Host;
use leveret_stats::Logins;
use leveret_topology::{Name, Topology};
use parking_lot::RwLockReadGuard;

use crate::Base;

/// The authenticated client of a connection, and the capabilities that it announced.
#[derive(Debug, Clone, Default)]
pub struct Principal {
    /// The user.
    pub user: Name,
    /// The virtual host.
    pub vhost: Name,
    /// The user may set the `user_id` property to another user's name.
    pub impersonator: bool,
    /// The client accepts basic.cancel from the server.
    pub cancel_notify: bool,
    /// The client accepts connection.blocked.
    pub blocked_notify: bool,
    /// Resource alarms do not block the client's publishes.
    pub ignores_alarms: bool,
    /// The value of `{client_id}` in topic permissions.
    pub client_id: Option<String>,
    /// The client is a shovel, a federation link or a migration.
    pub is_mover: bool,
    /// The client is `leveret migrate`.
    pub is_migration: bool,
    /// The client is a shovel or a federation link of this process. Its messages keep their
    /// originals in both directions.
    pub carries_originals: bool,
}

impl Host for Base {
    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        Base::topology(self)
    }

    fn logins(&self) -> &Logins {
        Base::logins(self)
    }

    fn now_ms(&self) -> u64 {
        Base::now_ms(self)
    }
}
