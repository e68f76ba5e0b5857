//! A client's login, its renewal, and its permissions.

pub(super) mod external;
pub(super) mod handshake;
pub(super) mod own_bindings;
pub(super) mod permissions;
pub(crate) mod principal;
pub(super) mod recheck;
pub(crate) mod renewal;
mod sasl;
