//! The OAuth 2 backend: the password is a signed access token, whose scopes are the permissions.

mod claims;
mod crypto;
mod jwt;
mod provider;
mod scopes;
pub(crate) mod sso;

use std::collections::HashMap;
use std::sync::Arc;

use leveret_config::Section;

use crate::backend::{Backend, Boxed, Denial, Grant, Login, refused};
use crate::guard::{self, Guard};
use claims::ResourceServer;
use jwt::Jwt;
use provider::Provider;

/// Whether a secret has the outline of a JWT: three parts, of which the first starts with `{"`.
pub(crate) fn looks_like_token(secret: &[u8]) -> bool {
    secret.starts_with(b"eyJ") && secret.split(|byte| *byte == b'.').count() == 3
}

/// The settings of one resource server.
struct Declared {
    id: String,
    own: Section,
    provider: Section,
}

/// The resource servers below `auth_oauth2`.
fn declared(root: &Section) -> Result<Vec<Declared>, String> {
    let mut servers = root.children("resource_servers");
    servers.extend(
        root.get("resource_server_id")
            .map(|id| (id.to_owned(), root.clone())),
    );
    if servers.is_empty() {
        return Err("the OAuth 2 backend needs `auth_oauth2.resource_server_id`".to_owned());
    }
    let declare = |(name, own): (String, Section)| {
        let provider = own
            .get("oauth_provider_id")
            .or(root.get("default_oauth_provider"));
        Declared {
            id: own.get("id").map_or(name, str::to_owned),
            provider: provider.map_or_else(
                || root.clone(),
                |name| root.section("oauth_providers").child(name),
            ),
            own,
        }
    };
    Ok(servers.into_iter().map(declare).collect())
}

pub(crate) struct OAuth {
    servers: Vec<(ResourceServer, Arc<Provider>)>,
    guard: Arc<Guard>,
}

impl OAuth {
    pub(crate) fn new(settings: &Section, guards: &mut Vec<Arc<Guard>>) -> Result<OAuth, String> {
        let mut providers: HashMap<String, Arc<Provider>> = HashMap::new();
        let mut servers = Vec::new();
        for Declared { id, own, provider } in declared(settings)? {
            let shared = match providers.get(&provider.key("")) {
                Some(shared) => Arc::clone(shared),
                None => Arc::new(Provider::new(&provider)?),
            };
            providers.insert(provider.key(""), Arc::clone(&shared));
            servers.push((ResourceServer::new(&id, &own, settings), shared));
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
        let mut candidates = self.servers.iter().filter(|(server, _)| match names_any {
            true => is_named(server),
            false => !server.verifies_audience,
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
