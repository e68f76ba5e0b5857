//! An identity provider: its discovery document, and its signing keys with their rotation.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use leveret_bytes::decode_text;
use leveret_config::ProviderSettings;
use leveret_tls::{FileError, Loaded, Watched};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::{Instant, sleep_until, timeout};
use url::Url;

use super::jwt::{Claims, Jwt, key_from_jwk, key_from_text};
use crate::backend::{Denial, failed, refused};
use crate::web::{self, Endpoint, Pool};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The age at which keys and the discovery document are fetched again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// How long a login waits for a refresh if its key is known.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed refresh.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest time between two downloads, because any client can name an unknown key.
const DOWNLOAD_INTERVAL_MIN: Duration = Duration::from_secs(1);
const KEY_FORM: &str = "expected a public key or certificate in PEM, or a JWK";

/// The URLs of a provider.
pub(super) struct Discovery {
    pool: Arc<Pool>,
    configured: HashMap<&'static str, String>,
    document: Option<Endpoint>,
    cached: Mutex<Option<(Instant, Arc<Value>)>>,
}

impl Discovery {
    /// `issuer` and `document` replace the provider's own issuer and discovery URL. Errors name
    /// keys below `prefix`.
    pub(super) fn new(
        settings: &ProviderSettings,
        prefix: &str,
        issuer: Option<&str>,
        document: Option<&str>,
    ) -> Result<Discovery, String> {
        let tls = web::load_tls(&settings.https, &format!("{prefix}.https"));
        let pool = Pool::new(tls, CONNECT_TIMEOUT);
        let endpoint = |key: &str, url: &str| {
            Endpoint::secure(url, &pool).map_err(|why| format!("`{prefix}.{key}`: {why}"))
        };
        let mut configured = HashMap::new();
        for (name, url) in [
            ("jwks_uri", &settings.jwks_uri),
            ("authorization_endpoint", &settings.authorization_endpoint),
            ("token_endpoint", &settings.token_endpoint),
            ("end_session_endpoint", &settings.end_session_endpoint),
        ] {
            if let Some(url) = url {
                endpoint(name, url)?;
                configured.insert(name, url.to_owned());
            }
        }
        let below_issuer = issuer.or(settings.issuer.as_deref()).map(|issuer| {
            let path = &settings.discovery_endpoint_path;
            let url = format!(
                "{}/{}",
                issuer.trim_end_matches('/'),
                path.trim_start_matches('/')
            );
            web::with_query(
                &url,
                &web::form(&settings.discovery_endpoint_params.to_pairs()),
            )
        });
        let document = document.or(below_issuer.as_deref());
        Ok(Discovery {
            document: document.map(|url| endpoint("issuer", url)).transpose()?,
            pool,
            configured,
            cached: Mutex::default(),
        })
    }

    /// Whether the endpoint `name` is configured or can be discovered.
    pub(super) fn may_have(&self, name: &str) -> bool {
        self.document.is_some() || self.configured.contains_key(name)
    }

    /// Whether the latest discovery document names this issuer. Sends no request.
    fn has_issuer(&self, issuer: &str) -> bool {
        let cached = self.cached.lock();
        cached
            .as_ref()
            .is_some_and(|(_, document)| document["issuer"] == issuer)
    }

    async fn discover(&self, name: &str) -> Result<Option<String>, Denial> {
        let Some(endpoint) = &self.document else {
            return Ok(None);
        };
        let cached = self.cached.lock().clone();
        let document = match cached.filter(|(at, _)| at.elapsed() < REFRESH_INTERVAL) {
            Some((_, document)) => document,
            None => Arc::new(endpoint.json().await?),
        };
        let url = document
            .get(name)
            .and_then(Value::as_str)
            .map(str::to_owned);
        let mut cached = self.cached.lock();
        if url.is_some()
            && !cached
                .as_ref()
                .is_some_and(|(_, old)| Arc::ptr_eq(old, &document))
        {
            *cached = Some((Instant::now(), document));
        }
        Ok(url)
    }

    /// The URL of the endpoint `name`, as text and parsed.
    pub(super) async fn endpoint(&self, name: &str) -> Result<(String, Endpoint), Denial> {
        let url = match self.configured.get(name) {
            Some(url) => Some(url.clone()),
            None => self.discover(name).await?,
        };
        let url = url.ok_or_else(|| failed(format!("the provider names no `{name}`")))?;
        let endpoint = Endpoint::secure(&url, &self.pool);
        let endpoint = endpoint.map_err(|why| failed(format!("the provider's `{name}`: {why}")))?;
        Ok((url, endpoint))
    }
}

/// The keys of the latest successful download.
struct Downloaded {
    keys: HashMap<String, DecodingKey>,
    refresh_at: Instant,
}

/// The start and the outcome of the latest download. A cancelled one has no outcome.
type Attempt = Option<(Instant, Option<Result<(), Denial>>)>;

pub(super) struct Provider {
    discovery: Discovery,
    /// The issuer that every token must name.
    issuer: Option<Url>,
    /// The accepted algorithms; all if it is empty.
    algorithms: Vec<Algorithm>,
    default_key: String,
    configured: HashMap<String, Arc<Watched<KeyFile>>>,
    /// The keys that the configuration itself contains.
    inline: HashMap<String, DecodingKey>,
    downloaded: Mutex<Downloaded>,
    /// Locked during a download, so that concurrent logins share it.
    attempt: tokio::sync::Mutex<Attempt>,
}

/// A signing key from a file. The dates of a certificate in it do not apply to tokens.
struct KeyFile(DecodingKey);

impl Loaded for KeyFile {}

impl KeyFile {
    fn load(path: &Path) -> Result<KeyFile, FileError> {
        let content = std::fs::read(path).map_err(|error| FileError::new(path, error))?;
        let text = decode_text(&content).map_err(|error| FileError::new(path, error))?;
        key_from_text(&text)
            .map(KeyFile)
            .ok_or_else(|| FileError::new(path, KEY_FORM))
    }
}

/// An issuer's URL without a slash at its end, and without the credentials for its documents.
fn comparable_issuer(issuer: &str) -> Option<Url> {
    let mut url = Url::parse(issuer.trim_end_matches('/')).ok()?;
    url.set_username("").and(url.set_password(None)).ok()?;
    Some(url)
}

impl Provider {
    pub(super) fn new(settings: &ProviderSettings, prefix: &str) -> Result<Provider, String> {
        let mut configured = HashMap::new();
        for (id, path) in settings.signing_keys.to_pairs() {
            let paths = vec![path.clone()];
            let key = Watched::load("token signing keys", paths, move || {
                KeyFile::load(path.as_ref())
            });
            let key = key.map_err(|why| format!("`{prefix}.signing_keys.{id}`: {why}"))?;
            key.watch();
            configured.insert(id, key);
        }
        let mut inline = HashMap::new();
        for (id, text) in settings.inline_signing_keys.iter() {
            let invalid = || format!("`{prefix}.signing_keys.{id}`: {KEY_FORM}");
            let key = key_from_text(text).ok_or_else(invalid)?;
            inline.insert(id.to_owned(), key);
        }
        let discovery = Discovery::new(settings, prefix, None, None)?;
        if configured.is_empty() && inline.is_empty() && !discovery.may_have("jwks_uri") {
            return Err(format!(
                "`{prefix}` needs `issuer`, `jwks_uri` or `signing_keys`"
            ));
        }
        let named = &settings.algorithms;
        let algorithms: Vec<Algorithm> = named
            .values()
            .filter_map(|name| name.parse().ok())
            .collect();
        if algorithms.is_empty() && !named.is_empty() {
            return Err(format!(
                "`{prefix}.algorithms` names no supported algorithm, such as RS256"
            ));
        }
        let issuer = settings.issuer.as_deref().map(|issuer| {
            comparable_issuer(issuer).ok_or_else(|| format!("`{prefix}.issuer` is not a URL"))
        });
        Ok(Provider {
            discovery,
            issuer: issuer.transpose()?,
            algorithms,
            default_key: settings.default_key.clone(),
            configured,
            inline,
            downloaded: Mutex::new(Downloaded {
                keys: HashMap::new(),
                refresh_at: Instant::now(),
            }),
            attempt: tokio::sync::Mutex::default(),
        })
    }

    /// Checks the `iss` of a verified token, because the tenants of one provider can share their
    /// keys. A provider that is reached under an internal URL has its public one in its document.
    pub(super) fn check_issuer(&self, claims: &Claims) -> Result<(), Denial> {
        let Some(issuer) = &self.issuer else {
            return Ok(());
        };
        let named = claims
            .get("iss")
            .and_then(Value::as_str)
            .unwrap_or_default();
        if comparable_issuer(named).as_ref() == Some(issuer) || self.discovery.has_issuer(named) {
            return Ok(());
        }
        Err(refused(format!(
            "the token's issuer is {named:?}, not {issuer}"
        )))
    }

    /// The key that must have signed the token.
    pub(super) async fn key_of(&self, token: &Jwt<'_>) -> Result<DecodingKey, Denial> {
        if !self.algorithms.is_empty() && !self.algorithms.contains(&token.header.alg) {
            return Err(refused("the token's algorithm is not accepted"));
        }
        let id = token.header.kid.as_ref().unwrap_or(&self.default_key);
        let key = self.key(id).await?;
        key.ok_or_else(|| refused("the token's signing key is unknown"))
    }

    async fn key(&self, id: &str) -> Result<Option<DecodingKey>, Denial> {
        if let Some(key) = self.inline.get(id) {
            return Ok(Some(key.clone()));
        }
        if self.configured.contains_key(id) || !self.discovery.may_have("jwks_uri") {
            return Ok(self.configured.get(id).map(|file| file.current().0.clone()));
        }
        let is_known = self.downloaded.lock().keys.contains_key(id);
        if !is_known {
            self.download().await?;
        } else if self.claim_refresh() {
            let refreshed = timeout(REFRESH_TIMEOUT, self.download()).await;
            if let Err(reason) = refreshed.unwrap_or_else(|_| Err(failed("timed out"))) {
                tracing::warn!(
                    %reason,
                    "cannot refresh the OAuth 2 signing keys; the known keys stay valid. Check \
                     the provider"
                );
            }
        }
        Ok(self.downloaded.lock().keys.get(id).cloned())
    }

    /// Whether a refresh is due. Only one caller is told so; the others use the known keys.
    fn claim_refresh(&self) -> bool {
        let (mut downloaded, now) = (self.downloaded.lock(), Instant::now());
        let is_due = now >= downloaded.refresh_at;
        if is_due {
            downloaded.refresh_at = now + RETRY_INTERVAL;
        }
        is_due
    }

    /// Returns the outcome of a download that started after this call.
    async fn download(&self) -> Result<(), Denial> {
        let asked = Instant::now();
        let mut attempt = self.attempt.lock().await;
        match &*attempt {
            Some((started, Some(outcome))) if *started > asked => return outcome.clone(),
            Some((started, _)) => sleep_until(*started + DOWNLOAD_INTERVAL_MIN).await,
            None => {}
        }
        let started = Instant::now();
        *attempt = Some((started, None));
        let outcome = self.fetch().await.map(|keys| {
            let refresh_at = started + REFRESH_INTERVAL;
            *self.downloaded.lock() = Downloaded { keys, refresh_at };
        });
        *attempt = Some((started, Some(outcome.clone())));
        outcome
    }

    async fn fetch(&self) -> Result<HashMap<String, DecodingKey>, Denial> {
        let (_, endpoint) = self.discovery.endpoint("jwks_uri").await?;
        let set = endpoint.json().await?;
        let listed = set
            .get("keys")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let usable = listed.filter_map(|jwk| {
            let id = jwk.get("kid").and_then(Value::as_str).unwrap_or_default();
            // Anyone could sign with a shared secret that is published.
            let key =
                key_from_jwk(jwk.clone()).filter(|key| key.family() != AlgorithmFamily::Hmac)?;
            Some((id.to_owned(), key))
        });
        let keys: HashMap<String, DecodingKey> = usable.collect();
        if keys.is_empty() {
            Err(endpoint.failure("the key set has no usable key"))
        } else {
            Ok(keys)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::{Service, Signer, config};

    #[tokio::test]
    async fn refresh_drops_a_withdrawn_key_and_keeps_known_keys_if_it_fails() {
        let (old, new) = (Signer::new("old"), Signer::new("new"));
        let service = Service::start(json!({"keys": [old.jwk()]}).to_string());
        let text = format!(
            "auth_backends.1 = oauth2\nauth_oauth2.jwks_uri = {}",
            service.url
        );
        let provider =
            Provider::new(&config(&text).auth.oauth.root_provider, "auth_oauth2").unwrap();
        let token = old.sign(&json!({}));
        let token = Jwt::parse(token.as_bytes()).unwrap();
        let age = async || {
            provider.downloaded.lock().refresh_at = Instant::now();
            *provider.attempt.lock().await = None;
        };
        assert!(provider.key_of(&token).await.is_ok());
        service.answer("nonsense");
        age().await;
        assert!(provider.key_of(&token).await.is_ok());
        service.answer(json!({"keys": [new.jwk()]}).to_string());
        age().await;
        // A refresh that times out on a loaded machine keeps the key, so the download is awaited.
        assert!(provider.claim_refresh() && !provider.claim_refresh());
        provider.download().await.unwrap();
        assert!(!provider.downloaded.lock().keys.contains_key("old"));
    }

    #[tokio::test]
    async fn cancelled_download_does_not_fail_the_logins_that_wait_for_it() {
        let service = Service::start(json!({"keys": [Signer::new("k").jwk()]}).to_string());
        let text = format!(
            "auth_backends.1 = oauth2\nauth_oauth2.jwks_uri = {}",
            service.url
        );
        let provider =
            Provider::new(&config(&text).auth.oauth.root_provider, "auth_oauth2").unwrap();
        let (mut first, mut second) =
            (Box::pin(provider.download()), Box::pin(provider.download()));
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let earlier = provider.attempt.lock().await;
        assert!(first.as_mut().poll(&mut context).is_pending());
        assert!(second.as_mut().poll(&mut context).is_pending());
        drop(earlier);
        assert!(first.as_mut().poll(&mut context).is_pending());
        drop(first);
        assert_eq!(second.await, Ok(()));
    }
}
