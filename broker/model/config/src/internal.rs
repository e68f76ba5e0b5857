//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::auth::{
    AuthSettings, CacheSettings, ChainStep, ClientTls, HttpAuthSettings, LdapBind, LdapQueries,
    LdapSettings, OAuthSettings, ProviderSettings, ResourceServerSettings, ScopeAlias, SsoClient,
    SsoSettings,
};
pub use crate::configuration::{Configuration, Explicit, ExplicitAddress, ListenerSettings};
pub use crate::named::Named;
