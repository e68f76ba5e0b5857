//! The OAuth 2 backend: the password is a signed access token, whose scopes are the permissions.

mod claims;
mod jwt;
mod provider;
mod scopes;
pub(crate) mod sso;

use std::collections::HashMap;
use std::sync::Arc;

use leveret_config::{OAuthSettings, ProviderSettings, ResourceServerSettings};

use crate::backend::{Backend, Boxed, Denial, Grant, Login, refused};
use crate::guard::{self, Guard};
use claims::ResourceServer;
use jwt::Jwt;
use provider::Provider;

/// Whether a secret has the outline of a JWT: three parts, of which the first starts with `{"`.
pub(crate) fn looks_like_token(secret: &[u8]) -> bool {
    secret.starts_with(b"eyJ") && secret.split(|byte| *byte == b'.').count() == 3
}

/// A resource server's own value of a setting, or else the value for all servers.
fn inherited<'a>(own: &'a Option<String>, root: &'a Option<String>) -> Option<&'a str> {
    own.as_deref().or(root.as_deref())
}

/// The settings of one resource server.
struct Declared<'a> {
    id: String,
    own: &'a ResourceServerSettings,
    provider: ProviderSettings,
    /// The first words of the provider's keys.
    provider_key: String,
}

/// The resource servers below `auth_oauth2`.
fn declared(settings: &OAuthSettings) -> Result<Vec<Declared<'_>>, String> {
    let root_id = settings.resource_server_id.as_deref();
    let root = root_id.map(|id| (id, &settings.root_server));
    let mut servers = Vec::new();
    for (name, own) in settings.resource_servers.iter().chain(root) {
        let default = settings.default_oauth_provider.as_ref();
        let (provider, provider_key) = match own.oauth_provider_id.as_ref().or(default) {
            Some(id) => (
                settings.providers.get(id).cloned().unwrap_or_default(),
                format!("auth_oauth2.oauth_providers.{id}"),
            ),
            None => (settings.root_provider.clone(), "auth_oauth2".to_owned()),
        };
        servers.push(Declared {
            id: own.id.as_deref().unwrap_or(name).to_owned(),
            own,
            provider,
            provider_key,
        });
    }
    if servers.is_empty() {
        return Err("the OAuth 2 backend needs `auth_oauth2.resource_server_id`".to_owned());
    }
    Ok(servers)
}

pub(crate) struct OAuth {
    servers: Vec<(ResourceServer, Arc<Provider>)>,
    guard: Arc<Guard>,
}

impl OAuth {
    pub(crate) fn new(
        settings: &OAuthSettings,
        guards: &mut Vec<Arc<Guard>>,
    ) -> Result<OAuth, String> {
        let mut providers: HashMap<String, Arc<Provider>> = HashMap::new();
        let mut servers = Vec::new();
        for server in declared(settings)? {
            let shared = match providers.get(&server.provider_key) {
                Some(shared) => Arc::clone(shared),
                None => Arc::new(Provider::new(&server.provider, &server.provider_key)?),
            };
            providers.insert(server.provider_key, Arc::clone(&shared));
            let rules = ResourceServer::new(&server.id, server.own, &settings.root_server);
            servers.push((rules, shared));
        }
        // Logins in flight have no limit: those that wait for a key must not delay the others.
        let guard = Guard::new("oauth2", guard::timeout(None), usize::MAX);
        guards.push(Arc::clone(&guard));
        Ok(OAuth { servers, guard })
    }

    /// The one resource server that the audience names, or else the one that verifies no audience.
    fn server(&self, token: &Jwt<'_>) -> Result<&(ResourceServer, Arc<Provider>), Denial> {
        let audience = claims::words(token.claims.get("aud"));
        let is_named = |server: &ResourceServer| audience.contains(&server.id.as_str());
        let names_any = self.servers.iter().any(|(server, _)| is_named(server));
        let mut candidates = self.servers.iter().filter(|(server, _)| {
            if names_any {
                is_named(server)
            } else {
                !server.verifies_audience
            }
        });
        match (candidates.next(), candidates.next()) {
            (Some(only), None) => Ok(only),
            (None, _) => Err(refused("the token's audience names no resource server")),
            _ => Err(refused("the token fits more than one resource server")),
        }
    }
}

impl Backend for OAuth {
    fn authenticate<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        Box::pin(async move {
            let token = login.secret.as_deref().and_then(Jwt::parse);
            let token = token.ok_or_else(|| refused("the password is not a signed token"))?;
            let request = async {
                let (server, provider) = self.server(&token)?;
                token.verify(&provider.key_of(&token).await?, server.requires_expiry)?;
                provider.check_issuer(&token.claims)?;
                server.grant(&token.claims)
            };
            self.guard.run(request).await
        })
    }

    fn authorize<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        Box::pin(async move {
            let grant = self.authenticate(login).await?;
            Ok(Grant {
                tags: Vec::new(),
                ..grant
            })
        })
    }
}
