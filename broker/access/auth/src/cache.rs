//! The cache backend: reuses another backend's answers for `auth_cache.cache_ttl`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use leveret_config::{BackendKind, CacheSettings};
use parking_lot::Mutex;

use crate::backend::{Authorizer, Backend, Boxed, Denial, Grant, Login, Request, Subject};
use crate::guard::Guard;

/// Limit on the cached logins, which may each hold a token's scopes.
const LOGINS_MAX: usize = 10_000;
/// Limit on the cached permission decisions.
const DECISIONS_MAX: usize = 100_000;

/// A keyed hash of a question, so that no key holds a password.
type Key = Vec<u8>;

/// Answers with their expiry.
struct Table<T> {
    entries: HashMap<Key, (Instant, Result<T, Denial>)>,
    entries_max: usize,
    /// The time at which expired entries are removed next.
    sweep_at: Instant,
}

impl<T> Table<T> {
    fn new(entries_max: usize) -> Mutex<Table<T>> {
        Mutex::new(Table {
            entries: HashMap::new(),
            entries_max,
            sweep_at: Instant::now(),
        })
    }

    fn insert(&mut self, key: Key, answer: Result<T, Denial>, ttl: Duration) {
        let now = Instant::now();
        if now >= self.sweep_at {
            self.entries.retain(|_, (expires, _)| *expires > now);
            self.sweep_at = now + ttl;
        }
        if self.entries.len() >= self.entries_max {
            self.entries.clear();
        }
        self.entries.insert(key, (now + ttl, answer));
    }
}

/// The answers of all cached backends.
pub(crate) struct Cache {
    ttl: Duration,
    keeps_refusals: bool,
    hash_key: hmac::Key,
    logins: Mutex<Table<Grant>>,
    decisions: Mutex<Table<()>>,
    guard: Arc<Guard>,
}

impl Cache {
    pub(crate) fn new(
        settings: &CacheSettings,
        guards: &mut Vec<Arc<Guard>>,
    ) -> Result<Cache, String> {
        let guard = Guard::new("cache", Duration::ZERO, 0);
        guards.push(Arc::clone(&guard));
        Ok(Cache {
            ttl: Duration::from_millis(settings.ttl_ms),
            keeps_refusals: settings.cache_refusals,
            hash_key: hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new())
                .map_err(|_| "the system provides no random numbers")?,
            logins: Table::new(LOGINS_MAX),
            decisions: Table::new(DECISIONS_MAX),
            guard,
        })
    }

    pub(crate) fn clear(&self) {
        self.logins.lock().entries = HashMap::new();
        self.decisions.lock().entries = HashMap::new();
    }

    /// Hashes `question`. Its `Debug` form quotes every string, so different questions differ.
    fn key(&self, question: impl std::fmt::Debug) -> Key {
        let text = format!("{question:?}");
        hmac::sign(&self.hash_key, text.as_bytes())
            .as_ref()
            .to_vec()
    }

    async fn get_or_ask<T: Clone>(
        &self,
        table: &Mutex<Table<T>>,
        key: Key,
        ask: impl Future<Output = Result<T, Denial>>,
    ) -> Result<T, Denial> {
        let cached = table.lock().entries.get(&key).cloned();
        if let Some((_, answer)) = cached.filter(|(expires, _)| *expires > Instant::now()) {
            return self.guard.count(answer);
        }
        let answer = ask.await;
        if answer.is_ok() || self.keeps_refusals && matches!(answer, Err(Denial::Refused(_))) {
            table.lock().insert(key, answer.clone(), self.ttl);
        }
        answer
    }
}

/// A backend, or one of its authorizers, behind the cache.
pub(crate) struct Cached<T: ?Sized> {
    inner: Arc<T>,
    kind: BackendKind,
    cache: Arc<Cache>,
}

impl<T: ?Sized> Cached<T> {
    pub(crate) fn new(inner: Arc<T>, kind: BackendKind, cache: Arc<Cache>) -> Cached<T> {
        Cached { inner, kind, cache }
    }
}

impl Cached<dyn Backend> {
    async fn grant(&self, login: &Login, is_authn: bool) -> Result<Grant, Denial> {
        let cache = &self.cache;
        let key = cache.key((
            self.kind,
            is_authn,
            &login.user,
            &login.secret,
            &login.vhost,
            &login.client_id,
        ));
        let ask = async {
            let mut grant = if is_authn {
                self.inner.authenticate(login).await?
            } else {
                self.inner.authorize(login).await?
            };
            // A token's decisions cost no request, and differ between the tokens of one user.
            if let Some(inner) = grant.authorizer.take_if(|_| !grant.is_token) {
                grant.authorizer = Some(Arc::new(Cached::new(inner, self.kind, Arc::clone(cache))));
            }
            Ok(grant)
        };
        cache.get_or_ask(&cache.logins, key, ask).await
    }
}

impl Backend for Cached<dyn Backend> {
    fn resume<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        self.inner.resume(login)
    }

    fn needs_secret(&self) -> bool {
        self.inner.needs_secret()
    }

    fn authenticate<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        // A stored password that has been ended must stop working at once.
        if self.kind == BackendKind::Internal {
            return self.inner.authenticate(login);
        }
        Box::pin(self.grant(login, true))
    }

    fn authorize<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        Box::pin(self.grant(login, false))
    }
}

impl Authorizer for Cached<dyn Authorizer> {
    fn decide_now(&self, request: &Request) -> Option<bool> {
        self.inner.decide_now(request)
    }

    fn decide<'a>(&'a self, subject: &'a Subject, request: &'a Request) -> Boxed<'a, ()> {
        // Only the request for a virtual host carries the client's address.
        let peer = request.target.is_none().then_some(subject.peer);
        let client = (&subject.user, &subject.tags, &subject.client_id, peer);
        let key = self.cache.key((self.kind, client, request));
        let ask = self.inner.decide(subject, request);
        Box::pin(self.cache.get_or_ask(&self.cache.decisions, key, ask))
    }
}
