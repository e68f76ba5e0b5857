//! External logins: OAuth 2, LDAP and HTTP backends and their cache, chained by `auth_backends`.
//!
//! [`Auth::log_in`] tries the chain and returns an [`Identity`]. Checks consult
//! [`Identity::permissions`] under the topology lock, so they cannot wait for a backend. A check
//! whose answer is unknown is refused and recorded. The caller then awaits [`Identity::resolve`] and
//! runs its checks again. [`Rechecks`] keeps the decisions of an open connection current.
//!
//! All backends run on one thread of their own, and each request has a timeout. A node that uses
//! only stored users has no [`Auth`]. No error text contains a password or a token.
//!
//! `jsonwebtoken` reads and verifies tokens, on the aws-lc-rs that TLS already links. `ldap-parser`
//! decodes LDAP responses, and this crate encodes the three requests. The client `ldap3` 0.12 is
//! not used because it panics on malformed responses and does not bound their nesting, so a faulty
//! directory could abort the broker.

#![forbid(unsafe_code)]

mod backend;
mod cache;
mod chain;
mod decisions;
mod guard;
mod http;
mod identity;
mod ldap;
mod oauth;
mod recheck;
mod stored_users;
mod task;
#[cfg(test)]
mod tests;
mod web;

pub use backend::{Denial, Host, Login, Protocol};
pub use chain::{Auth, printable_name};
pub use guard::BackendStatus;
pub use identity::{Identity, request_key};
pub use oauth::sso::SingleSignOn;
pub use recheck::{Rechecks, Revoked};
pub use task::Task;
pub use web::{encode, load_tls};
