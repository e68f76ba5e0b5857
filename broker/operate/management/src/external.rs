//! HTTP logins through external authentication backends, and the page's single sign-on.
//!
//! A request waits for a backend as a task, so a slow backend occupies no thread and no permit.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue, header};
use leveret_auth::{Auth, Denial, Host, Login, Protocol};
use leveret_stats::Logins;
use leveret_topology::Topology;
use parking_lot::RwLockReadGuard;
use serde_json::{Value, json};

use crate::api::Api;
use crate::call::Call;
use crate::login::{self, Caller, Credentials, Peer};
use crate::reply::{Failure, Result};

impl Host for Api {
    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        self.metadata.topology()
    }

    fn logins(&self) -> &Logins {
        self.node.logins()
    }

    fn now_ms(&self) -> u64 {
        self.node.now_ms()
    }
}

impl Api {
    /// Checks a password or a token as an AMQP login from this host would. Blocks.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub fn check_login(
        self: &Arc<Self>,
        auth: &Arc<Auth>,
        user: &str,
        secret: &str,
    ) -> Result<(), String> {
        let login = Login {
            host: self.clone(),
            protocol: Protocol::Amqp,
            user: user.to_owned(),
            secret: Some(secret.into()),
            peer: Ipv4Addr::LOCALHOST.into(),
            vhost: None,
            client_id: None,
            is_remote: false,
        };
        auth.log_in_blocking(login)
            .map(drop)
            .map_err(|denial| denial.to_string())
    }
}

/// Runs `work` on the backends' thread.
async fn on_backends<T: Send + 'static>(
    auth: &Auth,
    work: impl Future<Output = Result<T, Denial>> + Send + 'static,
) -> Result<T, Denial> {
    let stopped = || Err(Denial::Failed("the node is stopping".to_owned()));
    auth.spawn(work).await.unwrap_or_else(stopped)
}

/// The reason stays in the log, because it names the backend's address.
fn unavailable() -> Failure {
    let reason = "an authentication backend failed; see the log";
    Failure::new(503, "service_unavailable", reason)
}

/// The token of an `Authorization: Bearer` header, as the password of an empty name.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<Credentials> {
    let (scheme, token) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    let is_bearer = scheme.eq_ignore_ascii_case("bearer");
    is_bearer.then(|| (String::new(), token.trim().to_owned()))
}

/// Logs a request in through the chain of backends.
///
/// # Errors
/// 401, or 429 after too many wrong passwords.
pub(crate) async fn log_in(
    api: &Arc<Api>,
    auth: &Arc<Auth>,
    (name, password): Credentials,
    peer: Peer,
    vhost: Option<String>,
) -> Result<Caller> {
    let login = Login {
        host: api.clone(),
        protocol: Protocol::Http,
        user: name.clone(),
        secret: Some(password.clone().into_bytes()),
        peer: peer.address.ip().to_canonical(),
        vhost,
        client_id: None,
        is_remote: true,
    };
    let caller = match on_backends(auth, Arc::clone(auth).log_in(login)).await {
        Ok(identity) => Ok(Caller {
            name: identity.name().to_owned(),
            login_name: name.clone(),
            password,
            tags: identity.tags().to_vec(),
            peer: peer.address,
            identity: Some(Arc::new(identity)),
        }),
        Err(Denial::Throttled) => return Err(login::throttled()),
        Err(denial) => Err(denial.to_string()),
    };
    login::admit(api, leveret_auth::printable_name(&name), peer, caller)
}

/// Obtains the decisions that the caller's checks have lacked.
///
/// # Errors
/// 503 if the backend fails.
pub(crate) async fn resolve(api: &Api, caller: &Caller) -> Result<()> {
    let (Some(auth), Some(identity)) = (api.node.auth(), caller.identity.clone()) else {
        return Err(unavailable());
    };
    let resolved = on_backends(&auth, async move { identity.resolve().await }).await;
    resolved.map_err(|_| unavailable())
}

/// The ways to log in that the page offers.
pub(crate) fn settings(api: &Api) -> Value {
    let auth = api.node.auth();
    let sso = auth.as_ref().and_then(|auth| auth.single_sign_on());
    sso.map_or_else(|| json!({"oauth_enabled": false}), |sso| sso.settings())
}

/// Takes one step of a single sign-on.
///
/// # Errors
/// 404 without single sign-on, 400 for a refusal, and 503 if the provider fails.
pub(crate) async fn sign_on(api: &Api, origin: Option<HeaderValue>, body: &[u8]) -> Result<Value> {
    let auth = api
        .node
        .auth()
        .filter(|auth| auth.single_sign_on().is_some());
    let auth = auth.ok_or_else(Failure::missing)?;
    let (shared, mut request) = (Arc::clone(&auth), Value::Object(crate::json::body(body)?));
    request["origin"] = origin
        .as_ref()
        .and_then(|header| header.to_str().ok())
        .into();
    let step = async move {
        match shared.single_sign_on() {
            Some(sso) => sso.step(&request).await,
            None => Ok(Value::Null),
        }
    };
    on_backends(&auth, step)
        .await
        .map_err(|denial| match denial {
            Denial::Refused(reason) => Failure::bad_request(reason),
            _ => unavailable(),
        })
}

/// The external backends of the node that answers.
pub(crate) fn backends(call: &Call) -> Result {
    let auth = call.api.node.auth();
    let all = auth.map(|auth| auth.status()).unwrap_or_default();
    let rows = all.into_iter().map(|status| {
        json!({
            "name": status.backend, "allowed": status.allowed, "refused": status.refused,
            "failed": status.failed, "failure": status.failure,
        })
    });
    call.list(rows.collect(), &["name"])
}
