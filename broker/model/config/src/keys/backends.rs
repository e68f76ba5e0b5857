//! The keys of external logins.

use super::KeySpec;
use super::net::{
    CRL_MODES, DEPTH_MAX, ONLY_CA_FILE, PASSWORD, REVOCATION, SERVER_DEPTH, client_limits,
};
use crate::BackendKind;
use crate::auth::*;
use crate::draft::Draft;
use crate::kind::Kind;

/// Defines the functions that select a group of settings. `[name]` is the key's first free word.
macro_rules! groups {
    ($($group:ident: $kind:ty = $($field:ident).+ $([$name:ident])?;)*) => {$(
        fn $group(draft: &mut Draft) -> &mut $kind {
            let group = &mut draft.config.auth.$($field).+;
            group$(.entry(&draft.$name))?
        }
    )*};
}

groups! {
    amqp_step: ChainStep = amqp_steps[name];
    http_step: ChainStep = http_steps[name];
    cached_step: ChainStep = cache.backend;
    cache: CacheSettings = cache;
    http: HttpAuthSettings = http;
    ldap: LdapSettings = ldap;
    oauth: OAuthSettings = oauth;
    root_server: ResourceServerSettings = oauth.root_server;
    named_server: ResourceServerSettings = oauth.resource_servers[name];
    root_provider: ProviderSettings = oauth.root_provider;
    named_provider: ProviderSettings = oauth.providers[name];
    sso: SsoSettings = sso;
    root_client: SsoClient = sso.root_client;
    named_client: SsoClient = sso.clients[name];
}

/// A [`Kind`] that stores its value in `group.field`, which may be an `Option`. `field[]` is the
/// item that the key's last free word names.
macro_rules! set {
    (Timeout($least:literal), $group:ident.$field:ident) => {
        Kind::IntOrInfinity($least, u64::MAX, "milliseconds", |c, ms| {
            store(&mut $group(c).$field, ms.unwrap_or(u64::MAX))
        })
    };
    (OneOf($words:expr, $parse:expr), $group:ident $(.$field:ident)+) => {
        Kind::OneOf($words, |c, word| store(&mut $group(c)$(.$field)+, $parse(word)))
    };
    ($kind:ident, $group:ident.$list:ident[] $(.$field:ident)?) => {
        Kind::$kind(|c, value| {
            let item = c.item.clone();
            let entry = $group(c).$list.entry(&item);
            $(let entry = &mut entry.$field;)?
            store(entry, value)
        })
    };
    ($kind:ident, $group:ident $(.$field:ident)+) => {
        Kind::$kind(|c, value| store(&mut $group(c)$(.$field)+, value))
    };
}

fn store<T>(field: &mut T, value: impl Into<T>) {
    *field = value.into();
}

fn verifies(mode: &str) -> bool {
    mode == "verify_peer"
}

fn is_anonymous(identity: &str) -> bool {
    identity == "anon"
}

/// Builds a table from `"prefix" => { "rest" KIND, "meaning"; ... }`.
macro_rules! keys {
    ($prefix:literal => { $($rest:literal $kind:expr, $meaning:expr;)* }) => {
        &[$(KeySpec::used(concat!($prefix, $rest), "", $kind, $meaning)),*]
    };
}

const VERIFY: &[&str] = &["verify_peer", "verify_none"];
const BIND: &[&str] = &["as_user", "anon"];
const BACKENDS: &[&str] = &[
    "internal",
    "ldap",
    "http",
    "oauth2",
    "oauth",
    "cache",
    "rabbit_auth_backend_internal",
    "rabbit_auth_backend_ldap",
    "rabbit_auth_backend_http",
    "rabbit_auth_backend_oauth2",
    "rabbit_auth_backend_cache",
];
const CA_FILE: &str = "The CA certificates that verify the server; the system's when not given.";
const VERIFIES: &str =
    "Whether the server's certificate is verified; `verify_peer` when not given.";

macro_rules! chain {
    ($key:literal, $group:ident, $meaning:literal) => {
        keys!($key => {
            "" set!(OneOf(BACKENDS, BackendKind::named), $group.both), $meaning;
            ".authn" set!(OneOf(BACKENDS, BackendKind::named), $group.authn), "The backend that checks the credentials.";
            ".authz" set!(OneOf(BACKENDS, BackendKind::named), $group.authz), "The backend that decides what the user may do.";
        })
    };
}

macro_rules! tls {
    ($prefix:literal, $group:ident) => {
        keys!($prefix => {
            "cacertfile" set!(Existing, $group.tls.cacertfile), CA_FILE;
            "certfile" set!(Existing, $group.tls.certfile), "The client certificate.";
            "keyfile" set!(Existing, $group.tls.keyfile), "The client certificate's private key.";
            "password" set!(Text, $group.tls.files.password), PASSWORD;
            "verify" set!(OneOf(VERIFY, verifies), $group.tls.verify), VERIFIES;
            "sni" set!(Text, $group.tls.sni), "The name to request and verify instead of the host, or `disable`.";
            "crl_check" set!(OneOf(CRL_MODES, String::from), $group.tls.files.crl_check), REVOCATION;
            "cacerts.$name" Kind::Absent(&[]), ONLY_CA_FILE;
        })
    };
}

macro_rules! provider {
    ($prefix:literal, $group:ident) => {
        keys!($prefix => {
            "issuer" set!(Text, $group.issuer), "The provider's URL, which a token's `iss` must equal. Endpoints that are not given are discovered there.";
            "discovery_endpoint_path" set!(Text, $group.discovery_endpoint_path), "The path of the discovery document below the issuer; `.well-known/openid-configuration` when not given.";
            "discovery_endpoint_params.$param" set!(Text, $group.discovery_endpoint_params[]), "A query parameter of the discovery request.";
            "jwks_uri" set!(Text, $group.jwks_uri), "The URL of the signing keys.";
            "authorization_endpoint" set!(Text, $group.authorization_endpoint), "The URL at which users of the web page sign in.";
            "token_endpoint" set!(Text, $group.token_endpoint), "The URL that issues the web page's tokens.";
            "end_session_endpoint" set!(Text, $group.end_session_endpoint), "The URL at which users of the web page sign out.";
            "signing_keys.$name" set!(Existing, $group.signing_keys[]), "The signing key with this id: a public key or certificate in PEM, or a JWK.";
            "signing_keys.$name.secret" set!(Text, $group.inline_signing_keys[]), "The same as text instead of a file. A key inside `advanced.config` sets this.";
            "default_key" set!(Text, $group.default_key), "The id of the key for tokens that name none.";
            "algorithms.$algorithm" set!(Text, $group.algorithms[]), "The accepted signature algorithms; all supported ones when not given.";
            "https.cacertfile" set!(Existing, $group.https.cacertfile), CA_FILE;
            "https.verify" set!(OneOf(VERIFY, verifies), $group.https.verify), VERIFIES;
            "https.depth" Kind::Int(0, DEPTH_MAX, "certificates", |c, depth| $group(c).https.limits.depth = Some(depth)), SERVER_DEPTH;
            "https.crl_check" set!(OneOf(CRL_MODES, String::from), $group.https.files.crl_check), REVOCATION;
        })
    };
}

macro_rules! resource_server {
    ($prefix:literal, $group:ident) => {
        keys!($prefix => {
            "verify_aud" set!(Flag, $group.verify_aud), "A token's `aud` must contain the resource server's id; `true` when not given.";
            "require_exp" set!(Flag, $group.require_exp), "A token must have `exp`; `true` when not given.";
            "scope_prefix" set!(Text, $group.scope_prefix), "The prefix of the scopes that count; the id and a dot when not given.";
            "scope_pattern_syntax" Kind::OneOf(&["wildcard", "regex"], |c, syntax| $group(c).uses_regex = Some(syntax == "regex")), "The syntax of patterns in scopes; `wildcard` when not given.";
            "additional_scopes_key" set!(Text, $group.additional_scopes_key), "Further claims with scopes, as dotted paths separated by spaces.";
            "scope_aliases.$alias" set!(Text, $group.scope_aliases[].scope), "The scopes that this alias stands for, separated by spaces.";
            "scope_aliases.$index.alias" set!(Text, $group.scope_aliases[].alias), "An alias that cannot be part of a key.";
            "scope_aliases.$index.scope" set!(Text, $group.scope_aliases[].scope), "The scopes of that alias.";
            "preferred_username_claims.$index" set!(Text, $group.preferred_username_claims[]), "The claims that name the user, tried before `sub` and `client_id`.";
            "resource_server_type" set!(Text, $group.resource_server_type), "The `type` of the entries in `authorization_details` that count.";
        })
    };
}

macro_rules! page_client {
    ($prefix:literal, $group:ident) => {
        keys!($prefix => {
            "oauth_client_id" set!(Text, $group.client_id), "The web page's client id at the provider.";
            "oauth_client_secret" set!(Text, $group.client_secret), "That client's secret. It is never sent to the browser.";
            "oauth_scopes" set!(Text, $group.scopes), "The scopes that the page requests; `openid profile` when not given.";
            "oauth_provider_url" set!(Text, $group.provider_url), "The provider's URL, if it is not the issuer.";
            "oauth_metadata_url" set!(Text, $group.metadata_url), "The URL of the provider's discovery document.";
            "oauth_authorization_endpoint_params.$param" set!(Text, $group.authorization_endpoint_params[]), "A further parameter of the authorization request.";
            "oauth_token_endpoint_params.$param" set!(Text, $group.token_endpoint_params[]), "A further parameter of the token request.";
            "oauth_initiated_logon_type" Kind::Absent(&["sp_initiated"]), "A single sign-on starts at Leveret's page.";
            "oauth_response_type" Kind::Absent(&["code"]), "The page uses the authorization code flow.";
        })
    };
}

pub(super) const TABLES: &[&[KeySpec]] = &[
    chain!(
        "auth_backends.$num",
        amqp_step,
        "The [backends](../operate/external-logins.md) that logins try, in the order of their numbers; `internal` when not given."
    ),
    chain!(
        "http_dispatch.auth_backends.$num",
        http_step,
        "The backends of the HTTP API; those of `auth_backends` when not given."
    ),
    chain!(
        "auth_cache.cached_backend",
        cached_step,
        "The backend behind the cache; `internal` when not given."
    ),
    keys!("auth_cache." => {
        "cache_ttl" Kind::Int(0, u32::MAX as u64, "milliseconds", |c, ms| cache(c).ttl_ms = ms), "How long an answer is reused; 15000 when not given.";
        "cache_refusals" set!(Flag, cache.cache_refusals), "Refusals are cached too. Failures never are.";
    }),
    keys!("auth_http." => {
        "user_path" set!(Text, http.user_path), "The URL that checks logins. Without it, they are refused.";
        "vhost_path" set!(Text, http.vhost_path), "The URL that checks access to a virtual host. Without it, access is refused.";
        "resource_path" set!(Text, http.resource_path), "The URL that checks access to a queue or exchange. Without it, access is refused.";
        "topic_path" set!(Text, http.topic_path), "The URL that checks routing keys. Without it, they are refused.";
        "http_method" Kind::OneOf(&["get", "post"], |c, method| http(c).posts = method == "post"), "`post` when not given. `get` puts passwords into URLs, and so into the service's access log.";
        "request_timeout" set!(Timeout(1), http.request_timeout_ms), "The limit of one request; 5000 when not given, and at most 60000.";
        "connection_timeout" set!(Timeout(1), http.connection_timeout_ms), "The limit of connecting, within that of the request.";
        "authorization_failure_disclosure" set!(Flag, http.authorization_failure_disclosure), "Clients see the reason that follows `deny`.";
    }),
    tls!("auth_http.ssl_options.", http),
    client_limits!("auth_http.ssl_options.", |c| http(c).tls),
    keys!("auth_ldap." => {
        "servers.$server" set!(Text, ldap.servers[]), "The hosts of the directory. If one fails, the next is tried.";
        "port" Kind::Int(1, 65_535, "a port", |c, n| ldap(c).port = n as u16), "389 when not given.";
        "use_ssl" set!(Flag, ldap.use_ssl), "Connections use TLS from the start (LDAPS).";
        "use_starttls" set!(Flag, ldap.use_starttls), "Connections switch to TLS with StartTLS.";
        "timeout" set!(Timeout(1), ldap.timeout_ms), "The limit of one login or permission check; 5000 when not given, and at most 60000.";
        "idle_timeout" set!(Timeout(0), ldap.idle_timeout_ms), "A connection that was idle for longer is not reused; 300000 when not given.";
        "connection_pool_size" Kind::Int(1, 4096, "connections", |c, n| ldap(c).connection_pool_size = n as usize), "Logins and checks in flight; 64 when not given.";
        "user_dn_pattern" set!(Text, ldap.user_dn_pattern), "The user's DN, or the value to look up; `${username}` when not given.";
        "user_bind_pattern" set!(Text, ldap.user_bind_pattern), "The name to bind with, if it is not `user_dn_pattern`.";
        "dn_lookup_attribute" set!(Text, ldap.dn_lookup_attribute), "The attribute by which the user's DN is looked up.";
        "dn_lookup_base" set!(Text, ldap.dn_lookup_base), "The DN below which users are looked up.";
        "dn_lookup_bind" set!(OneOf(BIND, is_anonymous), ldap.dn_lookup_bind.is_anonymous), "The identity of the lookup. With `as_user`, the default, it follows the user's bind.";
        "dn_lookup_bind.user_dn" set!(Text, ldap.dn_lookup_bind.user_dn), "A service account for the lookup, which then precedes the user's bind.";
        "dn_lookup_bind.password" set!(Text, ldap.dn_lookup_bind.password), "The service account's password.";
        "other_bind" set!(OneOf(BIND, is_anonymous), ldap.other_bind.is_anonymous), "The identity of queries; `as_user` when not given.";
        "other_bind.user_dn" set!(Text, ldap.other_bind.user_dn), "A service account for queries.";
        "other_bind.password" set!(Text, ldap.other_bind.password), "The service account's password.";
        "group_lookup_base" set!(Text, ldap.group_lookup_base), "The DN below which nested groups are searched; `dn_lookup_base` when not given.";
        "queries.vhost_access" set!(Text, ldap.queries.vhost_access), "The [query](../operate/ldap.md#queries) that admits to a virtual host. Required if LDAP decides permissions.";
        "queries.resource_access" set!(Text, ldap.queries.resource_access), "The query for queues and exchanges. Required likewise.";
        "queries.topic_access" set!(Text, ldap.queries.topic_access), "The query that restricts routing keys; none are restricted when not given.";
        "queries.tags" set!(Text, ldap.queries.tags), "A list of `{tag, Query}`; users have no tags when not given.";
    }),
    tls!("auth_ldap.ssl_options.", ldap),
    client_limits!("auth_ldap.ssl_options.", |c| ldap(c).tls),
    keys!("auth_oauth2." => {
        "resource_server_id" set!(Text, oauth.resource_server_id), "The broker's name in a token's audience and scopes.";
        "default_oauth_provider" set!(Text, oauth.default_oauth_provider), "The entry of `oauth_providers` for resource servers that name none.";
        "jwks_url" set!(Text, oauth.root_provider.jwks_uri), "The old name of `jwks_uri`.";
        "https.peer_verification" set!(OneOf(VERIFY, verifies), oauth.root_provider.https.verify), "The old name of `https.verify`.";
    }),
    resource_server!("auth_oauth2.", root_server),
    provider!("auth_oauth2.", root_provider),
    keys!("auth_oauth2.resource_servers.$name." => {
        "id" set!(Text, named_server.id), "The id of a further resource server; its name when not given. Keys that it lacks come from `auth_oauth2`.";
        "oauth_provider_id" set!(Text, named_server.oauth_provider_id), "Its entry of `oauth_providers`.";
    }),
    resource_server!("auth_oauth2.resource_servers.$name.", named_server),
    provider!("auth_oauth2.oauth_providers.$name.", named_provider),
    keys!("management." => {
        "oauth_enabled" set!(Flag, sso.enabled), "The web page offers [single sign-on](../operate/oauth2.md#single-sign-on).";
        "oauth_disable_basic_auth" set!(Flag, sso.disable_basic_auth), "With single sign-on, the page has no password form; `true` when not given.";
    }),
    page_client!("management.", root_client),
    keys!("management.oauth_resource_servers.$name." => {
        "id" set!(Text, named_client.id), "The resource server that these keys are for; the name when not given.";
        "label" set!(Text, named_client.label), "Its name on the login page.";
        "disabled" set!(Flag, named_client.disabled), "The login page does not offer it.";
    }),
    page_client!("management.oauth_resource_servers.$name.", named_client),
];
