//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::auth::{
    AuthSettings, CacheSettings, ChainStep, ClientTls, HttpAuthSettings, LdapBind, LdapQueries,
    LdapSettings, OAuthSettings, ProviderSettings, ResourceServerSettings, ScopeAlias, SsoClient,
    SsoSettings,
};
pub use crate::caps::{
    BACKEND_TIMEOUT_MS_MAX, CLUSTER_MESSAGE_BYTES_MAX, HTTP_BODY_BYTES_MAX, HTTP_CONNECTIONS_MAX,
    MONITOR_INTERVAL_MS_MAX, STANDALONE_MESSAGE_BYTES_MAX,
};
pub use crate::configuration::{
    ApiStatistics, Configuration, CorsSettings, DefaultPrefetch, Explicit, ExplicitAddress,
    ListenerSettings,
};
pub use crate::discovery::{ConsulSettings, DiscoverySettings, EtcdSettings, RegistryKind};
pub use crate::ignored::{Consequence, Fallback, Ignored};
pub use crate::logging::{
    Days, Journald, LOG_CATEGORIES, LevelFormat, LineFormat, LogOutput, LogSettings, Rotation,
    Schedule, SyslogServer, SyslogTransport, TimeFormat,
};
pub use crate::named::Named;
pub use crate::service::Service;
pub use crate::stream::StreamSettings;
