//! The settings of the authentication backends, which the crate `leveret-auth` runs.
//!
//! A timeout of `infinity` is `u64::MAX`.

#![allow(missing_docs, reason = "`keys/backends.rs` describes each field")]

use std::path::PathBuf;

use crate::macros::settings;
use crate::named::Named;
use crate::{BackendKind, TlsFileOptions, TlsLimits};

settings! {
    /// The chains of backends, and the settings of each backend.
    struct AuthSettings {
        pub amqp_steps: Named<ChainStep>,
        pub http_steps: Named<ChainStep>,
        pub cache: CacheSettings,
        pub http: HttpAuthSettings,
        pub ldap: LdapSettings,
        pub oauth: OAuthSettings,
        pub sso: SsoSettings,
    }

    /// The backends that one step of a chain names.
    struct ChainStep {
        pub both: Option<BackendKind>,
        pub authn: Option<BackendKind>,
        pub authz: Option<BackendKind>,
    }

    /// The keys below `auth_cache`.
    struct CacheSettings {
        pub backend: ChainStep,
        pub ttl_ms: u64 = 15_000,
        pub cache_refusals: bool,
    }

    /// The TLS options of the client of a backend, a registry or syslog.
    struct ClientTls {
        pub cacertfile: Option<PathBuf>,
        pub certfile: Option<PathBuf>,
        pub keyfile: Option<PathBuf>,
        pub verify: Option<bool>,
        pub sni: Option<String>,
        pub files: TlsFileOptions,
        pub limits: TlsLimits,
    }

    /// The keys below `auth_http`.
    struct HttpAuthSettings {
        pub user_path: Option<String>,
        pub vhost_path: Option<String>,
        pub resource_path: Option<String>,
        pub topic_path: Option<String>,
        pub posts: bool = true,
        pub request_timeout_ms: Option<u64>,
        pub connection_timeout_ms: Option<u64>,
        pub authorization_failure_disclosure: bool,
        pub tls: ClientTls,
    }

    /// The keys below `auth_ldap`.
    struct LdapSettings {
        pub servers: Named<String>,
        pub port: u16 = 389,
        pub use_ssl: bool,
        pub use_starttls: bool,
        pub timeout_ms: Option<u64>,
        pub idle_timeout_ms: u64 = 300_000,
        pub connection_pool_size: usize = 64,
        pub user_dn_pattern: String = "${username}".into(),
        pub user_bind_pattern: Option<String>,
        pub dn_lookup_attribute: Option<String>,
        pub dn_lookup_base: Option<String>,
        pub group_lookup_base: Option<String>,
        pub dn_lookup_bind: LdapBind,
        pub other_bind: LdapBind,
        pub queries: LdapQueries,
        pub tls: ClientTls,
    }

    /// The identity of LDAP requests. If `is_anonymous` is given, the account does not count.
    struct LdapBind {
        pub is_anonymous: Option<bool>,
        pub user_dn: Option<String>,
        pub password: Option<String>,
    }

    /// The LDAP queries, as Erlang terms.
    struct LdapQueries {
        pub vhost_access: Option<String>,
        pub resource_access: Option<String>,
        /// It only narrows `resource_access`, as the topic permissions of a stored user do.
        pub topic_access: String = "{constant, true}".into(),
        pub tags: String = "[]".into(),
    }

    /// The keys below `auth_oauth2`.
    struct OAuthSettings {
        pub resource_server_id: Option<String>,
        pub default_oauth_provider: Option<String>,
        pub root_server: ResourceServerSettings,
        pub root_provider: ProviderSettings,
        pub resource_servers: Named<ResourceServerSettings>,
        pub providers: Named<ProviderSettings>,
    }

    /// The rules for the tokens of one resource server. Unset ones come from the root server.
    struct ResourceServerSettings {
        pub id: Option<String>,
        pub oauth_provider_id: Option<String>,
        pub verify_aud: Option<bool>,
        pub require_exp: Option<bool>,
        pub uses_regex: Option<bool>,
        pub scope_prefix: Option<String>,
        pub additional_scopes_key: Option<String>,
        pub resource_server_type: Option<String>,
        pub scope_aliases: Named<ScopeAlias>,
        pub preferred_username_claims: Named<String>,
    }

    /// An alias for scopes. Without `alias`, the entry's name is the alias.
    struct ScopeAlias {
        pub alias: Option<String>,
        pub scope: Option<String>,
    }

    /// An identity provider.
    struct ProviderSettings {
        pub issuer: Option<String>,
        pub discovery_endpoint_path: String = ".well-known/openid-configuration".into(),
        pub discovery_endpoint_params: Named<String>,
        pub jwks_uri: Option<String>,
        pub authorization_endpoint: Option<String>,
        pub token_endpoint: Option<String>,
        pub end_session_endpoint: Option<String>,
        pub signing_keys: Named<PathBuf>,
        pub inline_signing_keys: Named<String>,
        pub default_key: String,
        pub algorithms: Named<String>,
        pub https: ClientTls,
    }

    /// The web page's single sign-on.
    struct SsoSettings {
        pub enabled: bool,
        pub disable_basic_auth: bool = true,
        pub root_client: SsoClient,
        pub clients: Named<SsoClient>,
    }

    /// The web page's registration for a resource server. Unset values come from the root client.
    struct SsoClient {
        pub id: Option<String>,
        pub label: Option<String>,
        pub disabled: bool,
        pub client_id: Option<String>,
        pub client_secret: Option<String>,
        pub scopes: Option<String>,
        pub provider_url: Option<String>,
        pub metadata_url: Option<String>,
        pub authorization_endpoint_params: Named<String>,
        pub token_endpoint_params: Named<String>,
    }
}

impl AuthSettings {
    /// The file options of every backend's TLS client.
    pub(crate) fn tls_files(&mut self) -> impl Iterator<Item = &mut TlsFileOptions> {
        let providers = self.oauth.providers.values_mut();
        providers
            .chain([&mut self.oauth.root_provider])
            .map(|provider| &mut provider.https.files)
            .chain([&mut self.http.tls.files, &mut self.ldap.tls.files])
    }
}
