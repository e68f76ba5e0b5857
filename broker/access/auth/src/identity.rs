//! A logged-in user, and the permission decisions that one connection or request has obtained.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_topology::{AccessRequest, ExternalPermissions};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::backend::{Backend, Denial, Grant, Login, Request, Subject, allow_if, now_ms, refused};
use crate::decisions::{Decisions, explanation};

/// A logged-in user.
pub struct Identity {
    subject: Subject,
    is_internal: bool,
    /// The tags from the authenticating backend, if another backend authorizes.
    authn_tags: Option<Vec<String>>,
    /// The authorizing backend, and its answer.
    backend: Arc<dyn Backend>,
    backend_name: &'static str,
    grant: Grant,
    decisions: Mutex<Decisions>,
    recheck_permits: Arc<Semaphore>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity({})", self.subject.user)
    }
}

impl Identity {
    /// `grant` is the answer of `backend`. `authn` is that of another authenticating backend.
    pub(crate) fn new(
        login: &Login,
        authn: Option<Grant>,
        backend: Arc<dyn Backend>,
        grant: Grant,
        recheck_permits: &Arc<Semaphore>,
    ) -> Identity {
        let first = authn.as_ref().unwrap_or(&grant);
        let mut tags = [first.tags.as_slice(), &grant.tags].concat();
        tags.sort_unstable();
        tags.dedup();
        Identity {
            subject: Subject {
                user: first.user.clone(),
                tags,
                peer: login.peer.to_canonical(),
                client_id: login.client_id.clone(),
            },
            is_internal: first.authorizer.is_none(),
            authn_tags: authn.map(|authn| authn.tags),
            backend,
            backend_name: "",
            grant,
            decisions: Mutex::default(),
            recheck_permits: Arc::clone(recheck_permits),
        }
    }

    pub(crate) fn named_by(self, backend_name: &'static str) -> Identity {
        Identity {
            backend_name,
            ..self
        }
    }

    /// The name of the server that decides the permissions, for [`crate::Auth::resume`]. It is `None`
    /// if they are stored or come from a token.
    pub fn backend_name(&self) -> Option<&'static str> {
        self.needs_rechecks().then_some(self.backend_name)
    }

    /// Whether the backend decides only with the user's secret, so that [`crate::Auth::resume`] fails.
    pub fn backend_needs_secret(&self) -> bool {
        self.backend.needs_secret()
    }

    /// Whether the broker's stored permissions apply to the user.
    pub fn has_stored_permissions(&self) -> bool {
        self.grant.authorizer.is_none()
    }

    /// Runs a check that has passed earlier, with fresh decisions. If the backend fails, the earlier
    /// result stands. Run it with [`crate::Auth::spawn`].
    pub async fn still_allows(
        &self,
        check: impl Fn(Option<&dyn ExternalPermissions>) -> bool,
    ) -> bool {
        if self.time_left() == Some(Duration::ZERO) {
            return false;
        }
        let fresh = Identity {
            subject: self.subject.clone(),
            authn_tags: None,
            backend: Arc::clone(&self.backend),
            grant: self.grant.clone(),
            decisions: Mutex::default(),
            recheck_permits: Arc::clone(&self.recheck_permits),
            ..*self
        };
        loop {
            let is_allowed = check(fresh.permissions());
            if !fresh.has_unresolved() {
                return is_allowed;
            }
            if fresh.resolve().await.is_err() {
                return true;
            }
        }
    }

    /// The user's name. With a token it comes from the claims.
    pub fn name(&self) -> &str {
        &self.subject.user
    }

    /// The user's tags.
    pub fn tags(&self) -> &[String] {
        &self.subject.tags
    }

    /// Whether the broker's stored users authenticated the user.
    pub fn is_internal(&self) -> bool {
        self.is_internal
    }

    /// Whether the broker's stored user gives all tags.
    pub fn has_stored_tags(&self) -> bool {
        self.is_internal && self.has_stored_permissions()
    }

    /// Whether the permissions come from a token.
    pub fn has_token(&self) -> bool {
        self.grant.is_token
    }

    /// The expiry of that token, in milliseconds since the Unix epoch.
    pub fn expires_ms(&self) -> Option<u64> {
        self.grant.expires_ms
    }

    /// The time until that token expires.
    pub fn time_left(&self) -> Option<Duration> {
        let left_ms = self.grant.expires_ms?.saturating_sub(now_ms());
        Some(Duration::from_millis(left_ms))
    }

    /// The permissions for the user's [`Actor`](leveret_topology::Actor); `None` if they are stored.
    ///
    /// If [`Identity::has_unresolved`] is true after a check, that check was refused only for lack
    /// of an answer.
    pub fn permissions(&self) -> Option<&dyn ExternalPermissions> {
        if self.has_stored_permissions() {
            return None;
        }
        Some(self)
    }

    /// Whether checks wait for [`Identity::resolve`].
    pub fn has_unresolved(&self) -> bool {
        !self.decisions.lock().unresolved.is_empty()
    }

    /// Asks the backend for the answers that checks have lacked. Run it with [`crate::Auth::spawn`].
    ///
    /// # Errors
    /// The backend failed. The remaining checks keep their last decision, or are refused.
    pub async fn resolve(&self) -> Result<(), Denial> {
        let unresolved = std::mem::take(&mut self.decisions.lock().unresolved);
        let Some(authorizer) = &self.grant.authorizer else {
            return Ok(());
        };
        let mut outcome = Ok(());
        for request in unresolved {
            let answer = match outcome {
                Ok(()) => authorizer.decide(&self.subject, &request).await,
                Err(_) => outcome.clone(),
            };
            self.decisions.lock().record(request, &answer);
            if let Err(Denial::Failed(_)) = answer {
                outcome = answer;
            }
        }
        outcome
    }

    /// Whether a server decides the permissions, and so can take them away.
    pub(crate) fn needs_rechecks(&self) -> bool {
        self.grant.authorizer.is_some() && !self.has_token()
    }

    /// Asks again for `held`, and for the permissions used since the last call. Returns the refusals.
    pub(crate) async fn recheck(&self, held: Vec<Request>) -> HashMap<Request, String> {
        let (mut refusals, mut has_failed) = (HashMap::new(), false);
        let Some(authorizer) = &self.grant.authorizer else {
            return refusals;
        };
        let mut requests = self.decisions.lock().begin_recheck();
        requests.extend(held);
        requests.retain(|request| authorizer.decide_now(request).is_none());
        for request in requests {
            let _permit = self.recheck_permits.acquire().await;
            match authorizer.decide(&self.subject, &request).await {
                Ok(()) => {}
                Err(refusal @ Denial::Refused(_)) => {
                    self.decisions.lock().revoke(&request);
                    refusals.insert(request, explanation(&refusal));
                }
                Err(_) => has_failed = true,
            }
        }
        self.decisions.lock().is_outage = has_failed;
        refusals
    }

    /// Forgets all decisions, so that the backend is asked again.
    pub fn forget(&self) {
        *self.decisions.lock() = Decisions::default();
    }

    /// Forgets the refusals, so that the backend is asked again for those.
    pub fn forget_refusals(&self) {
        self.decisions.lock().refused.clear();
    }

    /// Bounds the decisions of a long-lived connection.
    pub fn trim(&self) {
        self.decisions.lock().trim();
    }

    /// Replaces the token. Run it with [`crate::Auth::spawn`].
    ///
    /// # Errors
    /// The new token is not valid, or belongs to another user.
    pub async fn renew(&self, login: Login) -> Result<Identity, Denial> {
        let grant = match self.authn_tags {
            Some(_) => self.backend.authorize(&login).await?,
            None => self.backend.authenticate(&login).await?,
        };
        if grant.user != self.grant.user {
            return Err(refused("the new token belongs to another user"));
        }
        let tags = self.authn_tags.clone();
        let authn = tags.map(|tags| Grant::new(self.name(), tags, None));
        let backend = Arc::clone(&self.backend);
        Ok(Identity::new(
            &login,
            authn,
            backend,
            grant.unexpired()?,
            &self.recheck_permits,
        ))
    }

    /// The address from which a user has logged in.
    pub fn peer(&self) -> std::net::IpAddr {
        self.subject.peer
    }

    /// Makes the next checks ask the backend again. If it fails, the earlier permissions stand.
    pub fn expire_decisions(&self) {
        self.decisions.lock().expire();
    }
}

/// A text that is equal for equal requests. Jobs store it.
pub fn request_key(request: AccessRequest<'_>) -> String {
    let Request { vhost, target } = request.into();
    let target = target.map(|target| {
        (
            target.resource,
            target.name,
            target.permission,
            target.routing_key,
        )
    });
    serde_json::json!([vhost, target]).to_string()
}

impl ExternalPermissions for Identity {
    fn check(&self, request: AccessRequest<'_>) -> Result<(), String> {
        let (request, mut decisions) = (Request::from(request), self.decisions.lock());
        if let Some(known) = decisions.get(&request) {
            return known;
        }
        let authorizer = self.grant.authorizer.as_ref();
        let Some(is_allowed) = authorizer.and_then(|it| it.decide_now(&request)) else {
            decisions.unresolved.insert(request);
            return Err(String::new());
        };
        let answer = allow_if(is_allowed);
        decisions.record(request, &answer);
        answer.map_err(|_| String::new())
    }

    fn has_tag(&self, tag: &str) -> bool {
        self.tags().iter().any(|own| own == tag)
    }
}
