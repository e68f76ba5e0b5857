//! Access control: users, passwords, permissions and their checks.

mod changes;
mod checks;
mod detours;
mod external;
mod password;
mod permission;
mod routes;
mod user;

pub use changes::AccessChange;
pub use checks::{Actor, INTERNAL_USER, Permission};
pub use external::{AccessRequest, ExternalPermissions};
pub use password::{HashingAlgorithm, PasswordHash, SALT_SIZE};
pub use permission::{TopicPermissions, UserPermissions};
pub(crate) use routes::{Route, RouteIndex};
pub use user::{User, UserLimits};
