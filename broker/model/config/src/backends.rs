//! The chains of authentication backends.

use crate::auth::{AuthSettings, ChainStep};
use crate::files::{Setting, Settings};
use crate::ignored::{Consequence, Ignored};
use crate::keys::find;
use crate::named::Named;
use crate::reader::Key;

const AMQP_CHAIN: &str = "auth_backends";
const HTTP_CHAIN: &str = "http_dispatch.auth_backends";
const UNUSED: &str = "Applies only to an external authentication backend, and none is enabled.";

/// A source of users and permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BackendKind {
    /// The users that the broker stores.
    Internal,
    /// An LDAP directory.
    Ldap,
    /// A web service.
    Http,
    /// OAuth 2 access tokens.
    OAuth2,
    /// A cache in front of another backend.
    Cache,
}

impl BackendKind {
    pub(crate) fn named(name: &str) -> Option<BackendKind> {
        Some(match name.trim_start_matches("rabbit_auth_backend_") {
            "internal" => BackendKind::Internal,
            "ldap" => BackendKind::Ldap,
            "http" => BackendKind::Http,
            "oauth" | "oauth2" => BackendKind::OAuth2,
            "cache" => BackendKind::Cache,
            _ => return None,
        })
    }
}

/// One step of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackendPair {
    /// The backend that checks the credentials.
    pub authn: BackendKind,
    /// The backend that decides what the user may do.
    pub authz: BackendKind,
}

impl BackendPair {
    /// The default: the broker's own users.
    pub const INTERNAL: BackendPair = BackendPair {
        authn: BackendKind::Internal,
        authz: BackendKind::Internal,
    };

    /// As in RabbitMQ, a missing half equals the other.
    fn of(step: &ChainStep) -> Option<BackendPair> {
        let ChainStep { both, authn, authz } = *step;
        Some(BackendPair {
            authn: authn.or(both).or(authz)?,
            authz: authz.or(both).or(authn)?,
        })
    }
}

fn chain(steps: &Named<ChainStep>) -> Option<Vec<BackendPair>> {
    (!steps.is_empty()).then(|| steps.values().filter_map(BackendPair::of).collect())
}

impl AuthSettings {
    /// The backends of AMQP logins, in the order in which they are tried.
    pub fn amqp_chain(&self) -> Vec<BackendPair> {
        chain(&self.amqp_steps).unwrap_or_else(|| vec![BackendPair::INTERNAL])
    }

    /// The backends of HTTP logins.
    pub fn http_chain(&self) -> Vec<BackendPair> {
        chain(&self.http_steps).unwrap_or_else(|| self.amqp_chain())
    }

    /// The backends behind the cache.
    pub fn cached_backend(&self) -> BackendPair {
        BackendPair::of(&self.cache.backend).unwrap_or(BackendPair::INTERNAL)
    }

    /// Whether a chain has this backend, directly or behind the cache.
    pub fn uses(&self, kind: BackendKind) -> bool {
        let has = |step: &BackendPair, kind| step.authn == kind || step.authz == kind;
        let mut steps = self.amqp_chain().into_iter().chain(self.http_chain());
        steps.any(|step| {
            has(&step, kind) || has(&step, BackendKind::Cache) && has(&self.cached_backend(), kind)
        })
    }

    /// Whether this backend decides the permissions of a step, directly or behind the cache.
    fn authorizes(&self, kind: BackendKind) -> bool {
        let mut steps = self.amqp_chain().into_iter().chain(self.http_chain());
        steps.any(|step| match step.authz {
            BackendKind::Cache => self.cached_backend().authz == kind,
            authz => authz == kind,
        })
    }

    /// An error for each LDAP query that would decide permissions and is not given. RabbitMQ allows
    /// everything in its place, so an operator must choose.
    pub(crate) fn missing_ldap_queries(&self) -> impl Iterator<Item = String> {
        let decides = self.authorizes(BackendKind::Ldap) && !self.ldap.servers.is_empty();
        let queries = &self.ldap.queries;
        [
            (
                "vhost_access",
                &queries.vhost_access,
                "enter every virtual host",
            ),
            (
                "resource_access",
                &queries.resource_access,
                "use every queue and exchange of its virtual hosts",
            ),
        ]
        .into_iter()
        .filter(move |(_, query, _)| decides && query.is_none())
        .map(|(name, _, grant)| {
            format!(
                "LDAP decides permissions, but `auth_ldap.queries.{name}` is not set. Write that \
                 query. To let each user of the directory {grant}, add this line: \
                 auth_ldap.queries.{name} = {{constant, true}}"
            )
        })
    }

    /// The key without which a backend can accept nobody, if it is missing. As in RabbitMQ, the node
    /// starts, and the rest of the chain works.
    pub fn missing_key(&self, kind: BackendKind) -> Option<&'static str> {
        let oauth = &self.oauth;
        match kind {
            BackendKind::Ldap if self.ldap.servers.is_empty() => Some("auth_ldap.servers.1"),
            BackendKind::Http if self.http.user_path.is_none() => Some("auth_http.user_path"),
            BackendKind::OAuth2
                if oauth.resource_server_id.is_none() && oauth.resource_servers.is_empty() =>
            {
                Some("auth_oauth2.resource_server_id")
            }
            _ => None,
        }
    }

    /// One line for each missing key that makes a backend in use refuse clients.
    pub(crate) fn backend_warnings(&self) -> impl Iterator<Item = String> {
        let kinds = [BackendKind::Ldap, BackendKind::Http, BackendKind::OAuth2].into_iter();
        let missing = kinds.filter_map(|kind| self.missing_key(kind).filter(|_| self.uses(kind)));
        let logins = missing.map(|key| ("login", key));
        let http = &self.http;
        let decides = self.authorizes(BackendKind::Http) && http.user_path.is_some();
        let checks = [
            ("virtual host", "auth_http.vhost_path", &http.vhost_path),
            (
                "queue and exchange",
                "auth_http.resource_path",
                &http.resource_path,
            ),
            (
                "routing key of a topic exchange",
                "auth_http.topic_path",
                &http.topic_path,
            ),
        ];
        let checks = checks
            .into_iter()
            .filter(move |(.., path)| decides && path.is_none())
            .map(|(object, key, _)| (object, key));
        logins.chain(checks).map(|(object, key)| {
            format!("an authentication backend refuses every {object} until `{key}` is set")
        })
    }

    /// Whether the HTTP API accepts OAuth 2 tokens.
    pub(crate) fn http_accepts_tokens(&self) -> bool {
        self.http_chain().iter().any(|step| match step.authn {
            BackendKind::Cache => self.cached_backend().authn == BackendKind::OAuth2,
            kind => kind == BackendKind::OAuth2,
        })
    }
}

fn is_chain_key(key: &Key) -> bool {
    key.starts_with(&Key::dotted(AMQP_CHAIN)) || key.starts_with(&Key::dotted(HTTP_CHAIN))
}

/// Whether `key` matters only if an external backend is enabled.
pub(crate) fn is_backend_key(key: &Key) -> bool {
    match key.words() {
        [first, second, ..] if first == "management" => {
            second.starts_with("oauth_") && second != "oauth_enabled"
        }
        [first, ..] => ["auth_cache", "auth_http", "auth_ldap", "auth_oauth2"].contains(&&**first),
        [] => false,
    }
}

/// Unless an external backend is enabled, moves the backends' settings to the ignored ones. Their
/// values stay unread, like those of all keys without effect.
pub(crate) fn set_aside_unused(all: &mut Vec<Setting>, settings: &mut Settings) {
    let is_external = all.iter().any(|setting| {
        is_chain_key(&setting.key)
            && BackendKind::named(&setting.value) != Some(BackendKind::Internal)
    });
    let deferred = std::mem::take(&mut settings.backend_problems);
    if is_external {
        for (origin, message) in deferred {
            settings.problem(&origin, message);
        }
        return;
    }
    let is_unused = |set: &mut Setting| is_backend_key(&set.key) && find(&set.key).is_some();
    let unused = all.extract_if(.., is_unused).map(|setting| Ignored {
        key: setting.key.to_string(),
        origin: setting.origin,
        why: UNUSED,
        consequence: Consequence::NoEffect,
    });
    settings.ignored.extend(unused);
}

/// Whether a value is a URL with a user name or a password in it.
pub fn has_url_credentials(value: &str) -> bool {
    let after_scheme = value.split_once("://");
    after_scheme.is_some_and(|(_, rest)| rest.contains('@') || rest.contains("password="))
}

#[cfg(test)]
mod tests {
    use super::BackendKind::{Cache, Http, Internal, Ldap, OAuth2};
    use super::*;
    use crate::Config;

    fn pairs(chain: Vec<BackendPair>) -> Vec<(BackendKind, BackendKind)> {
        chain.iter().map(|step| (step.authn, step.authz)).collect()
    }

    fn advanced(text: &str) -> Result<Config, String> {
        let mut settings = Settings::text_only();
        settings.add_terms(text, "advanced.config");
        crate::load::apply(settings, &|_| None).map_err(|e| e.to_string())
    }

    #[test]
    fn chain_is_in_numerical_order_and_http_follows_amqp() {
        let text = "auth_backends.10 = cache\nauth_backends.2.authn = http\n\
                    auth_backends.2.authz = internal\nauth_backends.1.authz = oauth2";
        let config = Config::from_text(text, "test").unwrap();
        let expected = [(OAuth2, OAuth2), (Http, Internal), (Cache, Cache)];
        assert_eq!(pairs(config.auth.amqp_chain()), expected);
        assert_eq!(pairs(config.auth.http_chain()), expected);
        let config = Config::from_text("http_dispatch.auth_backends.1 = http", "test").unwrap();
        assert_eq!(pairs(config.auth.amqp_chain()), [(Internal, Internal)]);
        assert_eq!(pairs(config.auth.http_chain()), [(Http, Http)]);
    }

    #[test]
    fn ldap_that_decides_permissions_needs_each_query() {
        let load = |lines: &[&str]| {
            let text = format!("auth_ldap.servers.1 = a\n{}", lines.join("\n"));
            Config::from_text(&text, "test").map_err(|error| error.to_string())
        };
        let vhost = "auth_ldap.queries.vhost_access = {constant, true}";
        let resource = "auth_ldap.queries.resource_access = {constant, true}";
        for chain in [
            "auth_backends.1 = ldap",
            "auth_backends.1.authn = internal\nauth_backends.1.authz = ldap",
            "auth_backends.1 = cache\nauth_cache.cached_backend = ldap",
            "http_dispatch.auth_backends.1 = ldap",
        ] {
            let error = load(&[chain]).unwrap_err();
            assert!(error.contains(vhost) && error.contains(resource), "{error}");
            for (given, missing) in [(vhost, resource), (resource, vhost)] {
                let error = load(&[chain, given]).unwrap_err();
                assert!(error.contains(missing) && !error.contains(given), "{error}");
            }
            load(&[chain, vhost, resource]).unwrap();
        }
        load(&["auth_backends.1.authn = ldap\nauth_backends.1.authz = internal"]).unwrap();
    }

    #[test]
    fn bad_backend_setting_stops_the_start_only_if_a_backend_is_enabled() {
        for line in [
            "auth_ldap.port = many",
            "auth_ldap.other_bind.password = encrypted:abc",
            "auth_http.ssl_options.crl_check = sometimes",
            "management.oauth_initiated_logon_type = idp_initiated",
        ] {
            assert_eq!(Config::from_text(line, "test").unwrap().ignored.len(), 1);
            let text = format!("auth_backends.1 = http\n{line}");
            let error = Config::from_text(&text, "test").unwrap_err().to_string();
            assert!(error.contains(line.split(' ').next().unwrap()), "{error}");
        }
        let unknown = "{rabbitmq_auth_backend_ldap, [{ssl_options, [{verify_fun, {m, f}}]}]}";
        assert!(advanced(&format!("[{unknown}].")).is_ok());
        let enabled = "{rabbit, [{auth_backends, [rabbit_auth_backend_http]}]}";
        let error = advanced(&format!("[{enabled}, {unknown}].")).unwrap_err();
        assert!(error.contains("verify_fun"), "{error}");
    }

    #[test]
    fn backends_and_queries_are_read_from_erlang_terms() {
        let config = advanced(
            r#"[{rabbit, [{auth_backends, [{rabbit_auth_backend_ldap, rabbit_auth_backend_internal},
                                           rabbit_auth_backend_cache]}]},
                {rabbitmq_auth_backend_cache, [{cached_backend, rabbit_auth_backend_oauth2}]},
                {rabbitmq_auth_backend_oauth2, [
                  {extra_scopes_source, <<"roles">>},
                  {scope_aliases, #{<<"a.b">> => [<<"x">>, <<"y">>]}},
                  {key_config, [{jwks_url, "https://id/keys"}, {peer_verification, verify_peer}]}]},
                {rabbitmq_auth_backend_ldap, [
                  {servers, ["a", "b"]}, {other_bind, {"cn=me", "pw"}},
                  {vhost_access_query, {'not', {in_group, "cn=\"${vhost}\""}}}]}]."#,
        )
        .unwrap();
        assert_eq!(
            pairs(config.auth.amqp_chain()),
            [(Ldap, Internal), (Cache, Cache)]
        );
        assert_eq!(config.auth.cached_backend().authz, OAuth2);
        let ldap = &config.auth.ldap;
        assert_eq!(Vec::from_iter(ldap.servers.values()), ["a", "b"]);
        assert_eq!(ldap.other_bind.password.as_deref(), Some("pw"));
        let query = r#"{'not', {'in_group', "cn=\"${vhost}\""}}"#;
        assert_eq!(ldap.queries.vhost_access.as_deref(), Some(query));
        let jwks_uri = config.auth.oauth.root_provider.jwks_uri.as_deref();
        assert_eq!(jwks_uri, Some("https://id/keys"));
        let server = &config.auth.oauth.root_server;
        assert_eq!(server.additional_scopes_key.as_deref(), Some("roles"));
        let alias = server.scope_aliases.get("a.b").unwrap();
        assert_eq!(alias.scope.as_deref(), Some("x y"));
    }
}
