//! Builds the configured backends, and tries a login against their chain.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_config::{BackendKind, BackendPair, Config};
use leveret_topology::INTERNAL_USER;
use tokio::sync::{Semaphore, watch};

use crate::backend::{Backend, Denial, Grant, Incomplete, Login, Protocol, failed, refused};
use crate::cache::{Cache, Cached};
use crate::guard::{BackendStatus, Guard};
use crate::http::Http;
use crate::identity::Identity;
use crate::ldap::{Dn, Ldap};
use crate::oauth::sso::SingleSignOn;
use crate::oauth::{OAuth, looks_like_token};
use crate::stored_users::Internal;
use crate::task::{Task, Worker};

/// Longest user name.
const NAME_BYTES_MAX: usize = 1024;
/// Limit on one step's rechecks in flight, so that logins do not queue behind thousands of them.
const RECHECKS_MAX: usize = 16;

/// The name that a client gave, or nothing if it is too long or is a token. Some clients send their
/// token as the name too, and names are logged.
pub fn printable_name(name: &str) -> &str {
    if looks_like_token(name.as_bytes()) || name.len() > NAME_BYTES_MAX {
        ""
    } else {
        name
    }
}

/// The authenticating and the authorizing backend of one step, the permits of its rechecks, and
/// the name of the authorizing backend.
struct Step(
    Arc<dyn Backend>,
    Arc<dyn Backend>,
    Arc<Semaphore>,
    &'static str,
);

/// These names are stored with wills.
fn name_of(kind: BackendKind) -> &'static str {
    match kind {
        BackendKind::Cache => "cache",
        BackendKind::Internal => "internal",
        BackendKind::Ldap => "ldap",
        BackendKind::Http => "http",
        BackendKind::OAuth2 => "oauth2",
    }
}

/// A node's authentication backends.
pub struct Auth {
    amqp: Vec<Step>,
    http: Vec<Step>,
    guards: Vec<Arc<Guard>>,
    cache: Option<Arc<Cache>>,
    sso: Option<SingleSignOn>,
    accepts_tokens: bool,
    /// Signals that the cache was cleared.
    pub(crate) cleared: watch::Sender<()>,
    worker: Worker,
}

impl std::fmt::Debug for Auth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Auth").finish_non_exhaustive()
    }
}

/// Builds each backend once, however many steps name it.
struct Builder<'a> {
    config: &'a Config,
    /// By kind, and whether the cache is in front of it.
    built: HashMap<(BackendKind, bool), Arc<dyn Backend>>,
    guards: Vec<Arc<Guard>>,
    cache: Option<Arc<Cache>>,
}

impl Builder<'_> {
    fn chain(&mut self, pairs: &[BackendPair]) -> Result<Vec<Step>, String> {
        let behind = self.config.auth.cached_backend();
        let mut named = |kind, behind| match kind {
            BackendKind::Cache => self.backend(behind, true),
            kind => self.backend(kind, false),
        };
        let step = |pair: &BackendPair| {
            Ok(Step(
                named(pair.authn, behind.authn)?,
                named(pair.authz, behind.authz)?,
                Arc::new(Semaphore::new(RECHECKS_MAX)),
                name_of(match pair.authz {
                    BackendKind::Cache => behind.authz,
                    kind => kind,
                }),
            ))
        };
        pairs.iter().map(step).collect()
    }

    fn backend(&mut self, kind: BackendKind, is_cached: bool) -> Result<Arc<dyn Backend>, String> {
        if let Some(built) = self.built.get(&(kind, is_cached)) {
            return Ok(Arc::clone(built));
        }
        let (config, guards) = (self.config, &mut self.guards);
        if let Some(key) = config.auth.missing_key(kind) {
            return Ok(Arc::new(Incomplete(key)));
        }
        let backend: Arc<dyn Backend> = match kind {
            BackendKind::Cache => {
                return Err("`auth_cache.cached_backend` cannot be the cache itself".to_owned());
            }
            _ if is_cached => {
                let cache = match &self.cache {
                    Some(cache) => Arc::clone(cache),
                    None => Arc::new(Cache::new(&config.auth.cache, guards)?),
                };
                self.cache = Some(Arc::clone(&cache));
                Arc::new(Cached::new(self.backend(kind, false)?, kind, cache))
            }
            BackendKind::Internal => Arc::new(Internal),
            BackendKind::Ldap => Arc::new(Ldap::new(&config.auth.ldap, guards)?),
            BackendKind::Http => Arc::new(Http::new(&config.auth.http, guards)?),
            BackendKind::OAuth2 => Arc::new(OAuth::new(&config.auth.oauth, guards)?),
        };
        self.built.insert((kind, is_cached), Arc::clone(&backend));
        Ok(backend)
    }
}

impl Step {
    async fn log_in(&self, login: &Login) -> Result<Identity, Denial> {
        let Step(authn, authz, permits, _) = self;
        let first = authn.authenticate(login).await?.unexpired()?;
        // The broker's own name passes every permission check.
        if first.user == INTERNAL_USER || first.user.is_empty() || first.user.len() > NAME_BYTES_MAX
        {
            return Err(refused("the user name is reserved, empty or too long"));
        }
        if Arc::ptr_eq(authn, authz) {
            return Ok(Identity::new(
                login,
                None,
                Arc::clone(authz),
                first,
                permits,
            ));
        }
        let mut login = login.clone();
        login.user.clone_from(&first.user);
        let second = authz.authorize(&login).await?.unexpired()?;
        Ok(Identity::new(
            &login,
            Some(first),
            Arc::clone(authz),
            second,
            permits,
        ))
    }
}

impl Auth {
    /// Builds the configured backends, without contacting them. Returns `None` if only stored users
    /// may log in.
    ///
    /// # Errors
    /// Names the first setting that is missing or invalid.
    pub fn new(config: &Config) -> Result<Option<Arc<Auth>>, String> {
        let (amqp, http) = (config.auth.amqp_chain(), config.auth.http_chain());
        if amqp
            .iter()
            .chain(&http)
            .all(|pair| *pair == BackendPair::INTERNAL)
        {
            return Ok(None);
        }
        let mut builder = Builder {
            config,
            built: HashMap::new(),
            guards: Vec::new(),
            cache: None,
        };
        Ok(Some(Arc::new(Auth {
            amqp: builder.chain(&amqp)?,
            http: builder.chain(&http)?,
            sso: SingleSignOn::new(config, &mut builder.guards)?,
            accepts_tokens: builder.built.contains_key(&(BackendKind::OAuth2, false)),
            guards: builder.guards,
            cache: builder.cache,
            cleared: watch::Sender::default(),
            worker: Worker::start()?,
        })))
    }

    /// Starts `work` on the backends' thread.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        self.worker.spawn(work)
    }

    /// Calls `then` after `delay`, unless the task is dropped.
    pub fn after(&self, delay: Duration, then: impl FnOnce() + Send + 'static) -> Task<()> {
        self.spawn(async move {
            tokio::time::sleep(delay).await;
            then();
        })
    }

    /// Tries the steps of the chain until one accepts the login. Run it with [`Auth::spawn`].
    ///
    /// # Errors
    /// The reasons of all steps, for the log.
    pub async fn log_in(self: Arc<Self>, mut login: Login) -> Result<Identity, Denial> {
        login.user = printable_name(&login.user).to_owned();
        // A signature cannot be guessed, and the clients behind one address have different tokens.
        let is_token = |secret: &[u8]| self.accepts_tokens && looks_like_token(secret);
        let guess = login.secret.as_deref();
        let Some(guess) = guess.filter(|secret| login.is_remote && !is_token(secret)) else {
            return self.try_steps(&login).await;
        };
        // LDAP ignores the case of a name, spaces around it, and the spelling of a DN.
        let name =
            Dn::parse(&login.user).map_or_else(|| login.user.clone(), |dn| dn.throttle_key());
        let (host, name) = (&login.host, name.trim().to_lowercase());
        let attempt = (login.peer, name.as_str(), guess);
        let guesses = &host.logins().guesses;
        // Returns whether the attempt was throttled.
        let await_turn = || async {
            let Some(turn) = guesses.take_turn(attempt, host.now_ms()) else {
                return Ok(false);
            };
            tokio::time::sleep(turn.wait).await;
            turn.may_verify.then_some(true).ok_or(Denial::Throttled)
        };
        let had_turn = await_turn().await?;
        let result = self.try_steps(&login).await;
        if !had_turn {
            // Guesses that ran in parallel may have reached the limit in the meantime.
            await_turn().await?;
        }
        guesses.record(attempt, result.is_ok(), host.now_ms());
        result
    }

    /// Like [`Auth::log_in`], for a thread that may block.
    ///
    /// # Errors
    /// As [`Auth::log_in`].
    pub fn log_in_blocking(self: &Arc<Self>, login: Login) -> Result<Identity, Denial> {
        let (sender, receiver) = std::sync::mpsc::channel();
        let attempt = Arc::clone(self).log_in(login);
        let _task = self.spawn(async move { sender.send(attempt.await).is_ok() });
        let result = receiver.recv();
        result.unwrap_or_else(|_| Err(failed("the node is stopping")))
    }

    fn steps(&self, protocol: Protocol) -> &[Step] {
        match protocol {
            Protocol::Amqp => &self.amqp,
            Protocol::Http => &self.http,
        }
    }

    async fn try_steps(&self, login: &Login) -> Result<Identity, Denial> {
        let mut reasons = Vec::new();
        for step in self.steps(login.protocol) {
            match step.log_in(login).await {
                Ok(identity) => return Ok(identity.named_by(step.3)),
                Err(denial) => reasons.push(denial.to_string()),
            }
        }
        Err(refused(format!(
            "user '{}' - {}",
            login.user,
            reasons.join("; ")
        )))
    }

    /// The identity of a user who logged in earlier, perhaps on another node, and whose permissions
    /// `backend` decides. Returns `None` if that backend cannot be asked without the user's secret,
    /// has failed or is not configured. Run it with [`Auth::spawn`].
    pub async fn resume(&self, backend: &str, login: Login, tags: Vec<String>) -> Option<Identity> {
        let Step(_, authz, permits, _) = self
            .steps(login.protocol)
            .iter()
            .find(|step| step.3 == backend)?;
        let grant = Grant {
            tags,
            ..authz.resume(&login).await.ok()?
        };
        Some(Identity::new(
            &login,
            None,
            Arc::clone(authz),
            grant,
            permits,
        ))
    }

    /// Whether a backend takes OAuth 2 tokens.
    pub fn accepts_tokens(&self) -> bool {
        self.accepts_tokens
    }

    /// The web page's single sign-on, if it is enabled.
    pub fn single_sign_on(&self) -> Option<&SingleSignOn> {
        self.sso.as_ref()
    }

    /// The status of each external backend.
    pub fn status(&self) -> Vec<BackendStatus> {
        self.guards.iter().map(|guard| guard.status()).collect()
    }

    /// Empties the cache, if there is one, and has open connections recheck their permissions.
    pub fn clear_cache(&self) {
        if let Some(cache) = &self.cache {
            cache.clear();
        }
        self.cleared.send_replace(());
    }
}
