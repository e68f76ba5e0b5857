//! Single sign-on for the web page: the authorization code flow with PKCE (RFC 6749, RFC 7636).
//!
//! The node exchanges the code, so the client secret stays on it and the page contacts no other
//! origin. The node keeps no state: the browser holds the `state`, the verifier and the tokens.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use leveret_client::http::Response;
use leveret_config::{AuthSettings, Config};
use serde_json::{Map, Value, json};
use url::Url;

use super::provider::Discovery;
use super::{Declared, declared, inherited};
use crate::backend::{Denial, failed, refused};
use crate::guard::{self, Guard};
use crate::web::{self, Call};

const IN_FLIGHT_MAX: usize = 16;
/// Limit on a provider's reason for a refusal.
const REASON_CHARS_MAX: usize = 500;
/// The parameters of a token request that a reason may quote.
const PUBLIC_PARAMETERS: [&str; 6] = [
    "grant_type",
    "client_id",
    "redirect_uri",
    "scope",
    "audience",
    "resource",
];
/// Shorter values occur in any text by chance, so hiding them would show what they are.
const SECRET_BYTES_MIN: usize = 4;

/// The page's registration for one resource server.
struct Client {
    resource: String,
    label: String,
    id: String,
    secret: Option<String>,
    scopes: String,
    authorization_parameters: Vec<(String, String)>,
    token_parameters: Vec<(String, String)>,
    discovery: Discovery,
}

impl Client {
    /// Returns `None` if the resource server is disabled or has no client id.
    fn new(server: Declared<'_>, auth: &AuthSettings) -> Result<Option<Client>, String> {
        let (root, mut entries) = (&auth.sso.root_client, auth.sso.clients.iter());
        let own = entries.find(|(name, entry)| entry.id.as_deref().unwrap_or(name) == server.id);
        let own = own.map_or(root, |(_, entry)| entry);
        let Some(id) = inherited(&own.client_id, &root.client_id).filter(|_| !own.disabled) else {
            return Ok(None);
        };
        let discovery = Discovery::new(
            &server.provider,
            &server.provider_key,
            inherited(&own.provider_url, &root.provider_url),
            inherited(&own.metadata_url, &root.metadata_url),
        )?;
        if !discovery.may_have("authorization_endpoint") || !discovery.may_have("token_endpoint") {
            return Err(format!(
                "`management.oauth_enabled` needs `{}.issuer`",
                server.provider_key
            ));
        }
        // Auth0 issues an opaque token unless the request names an audience.
        let mut authorization_parameters = own
            .authorization_endpoint_params
            .or(&root.authorization_endpoint_params)
            .to_pairs();
        let needs_audience =
            server.own.verify_aud.or(auth.oauth.root_server.verify_aud) != Some(false);
        if needs_audience
            && !authorization_parameters
                .iter()
                .any(|(name, _)| name == "audience")
        {
            authorization_parameters.push(("audience".to_owned(), server.id.clone()));
        }
        authorization_parameters.retain(|(name, value)| name != "audience" || value != "none");
        Ok(Some(Client {
            label: own.label.as_deref().unwrap_or(&server.id).to_owned(),
            resource: server.id,
            id: id.to_owned(),
            secret: inherited(&own.client_secret, &root.client_secret).map(str::to_owned),
            scopes: inherited(&own.scopes, &root.scopes)
                .unwrap_or("openid profile")
                .to_owned(),
            authorization_parameters,
            token_parameters: own
                .token_endpoint_params
                .or(&root.token_endpoint_params)
                .to_pairs(),
            discovery,
        }))
    }

    async fn start(&self, redirect_uri: &str) -> Result<Value, Denial> {
        let (url, _) = self.discovery.endpoint("authorization_endpoint").await?;
        let (state, verifier) = (random()?, random()?);
        let challenge = URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()));
        let query = web::form(&[
            ("response_type", "code"),
            ("client_id", &self.id),
            ("redirect_uri", redirect_uri),
            ("scope", &self.scopes),
            ("state", &state),
            ("code_challenge", &challenge),
            ("code_challenge_method", "S256"),
        ]);
        let url = web::with_query(
            &web::with_query(&url, &query),
            &web::form(&self.authorization_parameters),
        );
        Ok(json!({"url": url, "state": state, "verifier": verifier}))
    }

    async fn tokens<'a>(
        &'a self,
        mut form: Vec<(&'a str, &'a str)>,
        origin: Option<&str>,
    ) -> Result<Value, Denial> {
        let (_, endpoint) = self.discovery.endpoint("token_endpoint").await?;
        form.push(("client_id", &self.id));
        form.extend(
            self.secret
                .as_deref()
                .map(|secret| ("client_secret", secret)),
        );
        form.extend(
            self.token_parameters
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str())),
        );
        // Entra ID requires `Origin` from a single-page application, and forbids it with a secret.
        let (body, origin) = (web::form(&form), origin.filter(|_| self.secret.is_none()));
        let mut response = endpoint.send(Call::Form(&body, origin)).await?;
        // Another kind of public client may not be registered for cross-origin requests.
        if origin.is_some()
            && response.status != 200
            && reason(&response, &[]).to_lowercase().contains("origin")
        {
            let second = endpoint.send(Call::Form(&body, None)).await?;
            if second.status == 200 {
                response = second;
            }
        }
        let mut tokens: Map<String, Value> = match response.status {
            200 => serde_json::from_slice(&response.body).unwrap_or_default(),
            400 | 401 | 403 => {
                let reason = reason(&response, &form);
                tracing::warn!(
                    client = self.id,
                    reason,
                    "the provider refused a token for a single sign-on. If this persists, check \
                     the client's registration"
                );
                return Err(refused(format!(
                    "the provider refused to issue a token: {reason}"
                )));
            }
            _ => return Err(endpoint.failure(&reason(&response, &form))),
        };
        if !tokens.get("access_token").is_some_and(Value::is_string) {
            return Err(endpoint.failure("the response has no access token"));
        }
        tokens.retain(|name, _| {
            ["access_token", "refresh_token", "id_token", "expires_in"].contains(&name.as_str())
        });
        if let Ok((url, _)) = self.discovery.endpoint("end_session_endpoint").await {
            let url = web::with_query(&url, &web::form(&[("client_id", &self.id)]));
            tokens.insert("end_session_url".to_owned(), url.into());
        }
        Ok(tokens.into())
    }
}

/// The provider's error (RFC 6749, section 5.2) as one line, without the secrets of `form`.
fn reason(response: &Response, form: &[(&str, &str)]) -> String {
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let mut text = format!("status {}", response.status);
    for part in ["error", "error_description"]
        .iter()
        .filter_map(|name| body[name].as_str())
    {
        text.extend([": ", part]);
    }
    // The configured secrets come last in the form. They are hidden first, so that a caller's
    // value cannot break one up.
    for (name, value) in form.iter().rev() {
        if !PUBLIC_PARAMETERS.contains(name) && value.len() >= SECRET_BYTES_MIN {
            text = text
                .replace(value, "***")
                .replace(&web::encode(value), "***");
        }
    }
    let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    printable.take(REASON_CHARS_MAX).collect()
}

fn random() -> Result<String, Denial> {
    let mut bytes = [0; 32];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| failed("the system provides no random numbers"))?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

/// The web page's single sign-on.
pub struct SingleSignOn {
    clients: Vec<Client>,
    hides_password_form: bool,
    guard: Arc<Guard>,
}

impl SingleSignOn {
    pub(crate) fn new(
        config: &Config,
        guards: &mut Vec<Arc<Guard>>,
    ) -> Result<Option<Self>, String> {
        if !config.auth.sso.enabled {
            return Ok(None);
        }
        let mut clients = Vec::new();
        for server in declared(&config.auth.oauth)? {
            clients.extend(Client::new(server, &config.auth)?);
        }
        if clients.is_empty() {
            return Err("`management.oauth_enabled` needs `management.oauth_client_id`".to_owned());
        }
        let guard = Guard::new("sso", guard::timeout(None), IN_FLIGHT_MAX);
        guards.push(Arc::clone(&guard));
        Ok(Some(SingleSignOn {
            clients,
            hides_password_form: config.auth.sso.disable_basic_auth
                || config.restrictions.api.basic_auth_disabled,
            guard,
        }))
    }

    /// The settings that the login page needs. They hold no secret.
    pub fn settings(&self) -> Value {
        let entry = |client: &Client| {
            let entry =
                json!({"id": client.resource, "label": client.label, "oauth_client_id": client.id});
            (client.resource.clone(), entry)
        };
        json!({
            "oauth_enabled": true,
            "oauth_disable_basic_auth": self.hides_password_form,
            "oauth_resource_servers": self.clients.iter().map(entry).collect::<Map<_, _>>(),
        })
    }

    /// Takes one step for the page. Run it with [`crate::Auth::spawn`].
    ///
    /// `request` names a `resource`. With a `refresh_token`, or a `code` with its `verifier` and
    /// `redirect_uri`, the result holds tokens. With only a `redirect_uri` it holds the `url` to
    /// visit, the `state` and the `verifier`. The page's `origin` defaults to that of the
    /// `redirect_uri`.
    ///
    /// # Errors
    /// The request is incomplete, or the provider refuses it or fails.
    pub async fn step(&self, request: &Value) -> Result<Value, Denial> {
        let field = |name: &str| request.get(name).and_then(Value::as_str);
        let client = self
            .clients
            .iter()
            .find(|client| Some(client.resource.as_str()) == field("resource"));
        let client = client.ok_or_else(|| refused("unknown resource server"))?;
        let form = match ["refresh_token", "code", "verifier", "redirect_uri"].map(field) {
            [Some(token), ..] => vec![("grant_type", "refresh_token"), ("refresh_token", token)],
            [_, Some(code), Some(verifier), Some(uri)] => vec![
                ("grant_type", "authorization_code"),
                ("code", code),
                ("code_verifier", verifier),
                ("redirect_uri", uri),
            ],
            [_, None, _, Some(uri)] => return self.guard.run(client.start(uri)).await,
            _ => return Err(refused("the request is incomplete")),
        };
        let page = ["origin", "redirect_uri"]
            .iter()
            .find_map(|name| Url::parse(field(name)?).ok());
        let origin = page.map(|url| url.origin().ascii_serialization());
        self.guard.run(client.tokens(form, origin.as_deref())).await
    }
}
