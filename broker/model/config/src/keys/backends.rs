//! The keys of external logins. The table checks their form; `leveret-auth` reads their values
//! through [`crate::Section`].

use super::KeySpec;
use super::net::{CRL_CHECK, PASSWORD, REVOCATION};
use crate::kind::Kind;

/// A choice of words that sets nothing.
macro_rules! words {
    ($($word:literal)*) => { Kind::Choice(&[$(($word, |_| ())),*]) };
}

/// Builds a table from `"prefix" => { "rest" KIND, "meaning"; ... }`.
macro_rules! keys {
    ($prefix:literal => { $($rest:literal $kind:expr, $meaning:expr;)* }) => {
        &[$(KeySpec::used(concat!($prefix, $rest), "", $kind, $meaning)),*]
    };
}

const TEXT: Kind = Kind::Text(|_, _| ());
const FLAG: Kind = Kind::Flag(|_, _| ());
const FILE: Kind = Kind::Existing(|_, _| ());
const TIMEOUT: Kind = Kind::IntOrInfinity(1, u64::MAX, "milliseconds", |_, _| ());
const VERIFY: Kind = words!("verify_peer" "verify_none");
const BIND: Kind = words!("as_user" "anon");
const BACKEND: Kind = words!(
    "internal" "ldap" "http" "oauth2" "oauth" "cache" "rabbit_auth_backend_internal"
    "rabbit_auth_backend_ldap" "rabbit_auth_backend_http" "rabbit_auth_backend_oauth2"
    "rabbit_auth_backend_cache"
);
const CA_FILE: &str = "The CA certificates that verify the server; the system's when not given.";
const VERIFIES: &str =
    "Whether the server's certificate is verified; `verify_peer` when not given.";

macro_rules! chain {
    ($key:literal, $meaning:literal) => {
        keys!($key => {
            "" BACKEND, $meaning;
            ".authn" BACKEND, "The backend that checks the credentials.";
            ".authz" BACKEND, "The backend that decides what the user may do.";
        })
    };
}

macro_rules! tls {
    ($prefix:literal) => {
        keys!($prefix => {
            "cacertfile" FILE, CA_FILE;
            "certfile" FILE, "The client certificate.";
            "keyfile" FILE, "The client certificate's private key.";
            "password" TEXT, PASSWORD;
            "verify" VERIFY, VERIFIES;
            "sni" TEXT, "The name to request and verify instead of the host, or `disable`.";
            "crl_check" CRL_CHECK, REVOCATION;
            "cacerts.$name" Kind::Absent(&[]), "Give the certificates with `cacertfile`.";
        })
    };
}

macro_rules! provider {
    ($prefix:literal) => {
        keys!($prefix => {
            "issuer" TEXT, "The provider's URL. Endpoints that are not given are discovered there.";
            "discovery_endpoint_path" TEXT, "The path of the discovery document below the issuer; `.well-known/openid-configuration` when not given.";
            "discovery_endpoint_params.$param" TEXT, "A query parameter of the discovery request.";
            "jwks_uri" TEXT, "The URL of the signing keys.";
            "authorization_endpoint" TEXT, "The URL at which users of the web page sign in.";
            "token_endpoint" TEXT, "The URL that issues the web page's tokens.";
            "end_session_endpoint" TEXT, "The URL at which users of the web page sign out.";
            "signing_keys.$name" FILE, "The signing key with this id: a public key or certificate in PEM, or a JWK.";
            "signing_keys.$name.secret" TEXT, "The same as text instead of a file. A key inside `advanced.config` sets this.";
            "default_key" TEXT, "The id of the key for tokens that name none.";
            "algorithms.$algorithm" TEXT, "The accepted signature algorithms; all supported ones when not given.";
            "https.cacertfile" FILE, CA_FILE;
            "https.verify" VERIFY, VERIFIES;
            "https.crl_check" CRL_CHECK, REVOCATION;
        })
    };
}

macro_rules! resource_server {
    ($prefix:literal) => {
        keys!($prefix => {
            "verify_aud" FLAG, "A token's `aud` must contain the resource server's id; `true` when not given.";
            "require_exp" FLAG, "A token must have `exp`; `true` when not given.";
            "scope_prefix" TEXT, "The prefix of the scopes that count; the id and a dot when not given.";
            "scope_pattern_syntax" words!("wildcard" "regex"), "The syntax of patterns in scopes; `wildcard` when not given.";
            "additional_scopes_key" TEXT, "Further claims with scopes, as dotted paths separated by spaces.";
            "scope_aliases.$alias" TEXT, "The scopes that this alias stands for, separated by spaces.";
            "scope_aliases.$index.alias" TEXT, "An alias that cannot be part of a key.";
            "scope_aliases.$index.scope" TEXT, "The scopes of that alias.";
            "preferred_username_claims.$index" TEXT, "The claims that name the user, tried before `sub` and `client_id`.";
            "resource_server_type" TEXT, "The `type` of the entries in `authorization_details` that count.";
        })
    };
}

macro_rules! page_client {
    ($prefix:literal) => {
        keys!($prefix => {
            "oauth_client_id" TEXT, "The web page's client id at the provider.";
            "oauth_client_secret" TEXT, "That client's secret. It is never sent to the browser.";
            "oauth_scopes" TEXT, "The scopes that the page requests; `openid profile` when not given.";
            "oauth_provider_url" TEXT, "The provider's URL, if it is not the issuer.";
            "oauth_metadata_url" TEXT, "The URL of the provider's discovery document.";
            "oauth_authorization_endpoint_params.$param" TEXT, "A further parameter of the authorization request.";
            "oauth_token_endpoint_params.$param" TEXT, "A further parameter of the token request.";
            "oauth_initiated_logon_type" Kind::Absent(&["sp_initiated"]), "A single sign-on starts at Leveret's page.";
            "oauth_response_type" Kind::Absent(&["code"]), "The page uses the authorization code flow.";
        })
    };
}

pub(super) const TABLES: &[&[KeySpec]] = &[
    chain!(
        "auth_backends.$num",
        "The [backends](../operate/external-logins.md) that logins try, in the order of their numbers; `internal` when not given."
    ),
    chain!(
        "http_dispatch.auth_backends.$num",
        "The backends of the HTTP API; those of `auth_backends` when not given."
    ),
    chain!(
        "auth_cache.cached_backend",
        "The backend behind the cache; `internal` when not given."
    ),
    keys!("auth_cache." => {
        "cache_ttl" Kind::Int(0, u32::MAX as u64, "milliseconds", |_, _| ()), "How long an answer is reused; 15000 when not given.";
        "cache_refusals" FLAG, "Refusals are cached too. Failures never are.";
    }),
    keys!("auth_http." => {
        "user_path" TEXT, "The URL that checks logins; `http://localhost:8000/auth/user` when not given.";
        "vhost_path" TEXT, "The URL that checks access to a virtual host; `http://localhost:8000/auth/vhost` when not given.";
        "resource_path" TEXT, "The URL that checks access to a queue or exchange; `http://localhost:8000/auth/resource` when not given.";
        "topic_path" TEXT, "The URL that checks routing keys; `http://localhost:8000/auth/topic` when not given.";
        "http_method" words!("get" "post"), "`get` when not given. With `post`, passwords stay out of the service's access log.";
        "request_timeout" TIMEOUT, "The limit of one request; 5000 when not given, and at most 60000.";
        "connection_timeout" TIMEOUT, "The limit of connecting, within that of the request.";
        "authorization_failure_disclosure" FLAG, "Clients see the reason that follows `deny`.";
    }),
    tls!("auth_http.ssl_options."),
    keys!("auth_ldap." => {
        "servers.$server" TEXT, "The hosts of the directory. If one fails, the next is tried.";
        "port" Kind::Int(1, 65_535, "a port", |_, _| ()), "389 when not given.";
        "use_ssl" FLAG, "Connections use TLS from the start (LDAPS).";
        "use_starttls" FLAG, "Connections switch to TLS with StartTLS.";
        "timeout" TIMEOUT, "The limit of one login or permission check; 5000 when not given, and at most 60000.";
        "idle_timeout" Kind::IntOrInfinity(0, u64::MAX, "milliseconds", |_, _| ()), "A connection that was idle for longer is not reused; 300000 when not given.";
        "connection_pool_size" Kind::Int(1, 4096, "connections", |_, _| ()), "Logins and checks in flight; 64 when not given.";
        "user_dn_pattern" TEXT, "The user's DN, or the value to look up; `${username}` when not given.";
        "user_bind_pattern" TEXT, "The name to bind with, if it is not `user_dn_pattern`.";
        "dn_lookup_attribute" TEXT, "The attribute by which the user's DN is looked up.";
        "dn_lookup_base" TEXT, "The DN below which users are looked up.";
        "dn_lookup_bind" BIND, "The identity of the lookup. With `as_user`, the default, it follows the user's bind.";
        "dn_lookup_bind.user_dn" TEXT, "A service account for the lookup, which then precedes the user's bind.";
        "dn_lookup_bind.password" TEXT, "That account's password.";
        "other_bind" BIND, "The identity of queries; `as_user` when not given.";
        "other_bind.user_dn" TEXT, "A service account for queries.";
        "other_bind.password" TEXT, "That account's password.";
        "group_lookup_base" TEXT, "The DN below which nested groups are searched; `dn_lookup_base` when not given.";
        "queries.vhost_access" TEXT, "The [query](../operate/external-logins.md#queries) that admits to a virtual host; all users are admitted when not given.";
        "queries.resource_access" TEXT, "The query for queues and exchanges; everything is allowed when not given.";
        "queries.topic_access" TEXT, "The query for routing keys; everything is allowed when not given.";
        "queries.tags" TEXT, "A list of `{tag, Query}`; users have no tags when not given.";
    }),
    tls!("auth_ldap.ssl_options."),
    keys!("auth_oauth2." => {
        "resource_server_id" TEXT, "The broker's name in a token's audience and scopes.";
        "default_oauth_provider" TEXT, "The entry of `oauth_providers` for resource servers that name none.";
        "jwks_url" TEXT, "The old name of `jwks_uri`.";
        "https.peer_verification" VERIFY, "The old name of `https.verify`.";
    }),
    resource_server!("auth_oauth2."),
    provider!("auth_oauth2."),
    keys!("auth_oauth2.resource_servers.$name." => {
        "id" TEXT, "The id of a further resource server; its name when not given. Keys that it lacks come from `auth_oauth2`.";
        "oauth_provider_id" TEXT, "Its entry of `oauth_providers`.";
    }),
    resource_server!("auth_oauth2.resource_servers.$name."),
    provider!("auth_oauth2.oauth_providers.$name."),
    keys!("management." => {
        "oauth_enabled" FLAG, "The web page offers [single sign-on](../operate/external-logins.md#single-sign-on).";
        "oauth_disable_basic_auth" FLAG, "With single sign-on, the page has no password form; `true` when not given.";
    }),
    page_client!("management."),
    keys!("management.oauth_resource_servers.$name." => {
        "id" TEXT, "The resource server that these keys are for; the name when not given.";
        "label" TEXT, "Its name on the login page.";
        "disabled" FLAG, "The login page does not offer it.";
    }),
    page_client!("management.oauth_resource_servers.$name."),
];
