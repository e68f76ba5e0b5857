//! Basic authentication, and authorization by RabbitMQ's user tags.

use std::fmt;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use axum::http::{HeaderMap, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_auth::Identity;
use leveret_net::Locality;
use leveret_stats::OldLogin;
use leveret_topology::{Actor, Topology, User};

use crate::api::Api;
use crate::reply::{Failure, Result, blocking};
use crate::text;

/// The access that a route requires. Every user also needs a management tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Any management user.
    Any,
    /// Any management user, with the credentials in a form body.
    Form,
    /// `administrator`.
    Admin,
    /// `administrator` or `monitoring`.
    Monitor,
    /// Access to the virtual host in the path, or `administrator`.
    Vhost,
    /// Access to the virtual host in the path, `administrator` or `monitoring`.
    VhostVisible,
    /// `policymaker` with access to the virtual host in the path, or `administrator`.
    Policies,
    /// `policymaker` or `administrator`.
    GlobalParameters,
}

/// Where a request came from.
#[derive(Debug, Clone, Copy)]
pub struct Peer {
    /// The client's address.
    pub address: SocketAddr,
    /// Whether the client is local.
    pub locality: Locality,
}

/// An authenticated user.
#[derive(Clone)]
pub struct Caller {
    /// The user's name.
    pub name: String,
    /// The name that came with the request. It is empty with a bearer token.
    pub login_name: String,
    /// The request's password, used to open the in-process AMQP connection.
    pub password: String,
    /// The user's tags.
    pub tags: Vec<String>,
    /// Where the request came from.
    pub peer: SocketAddr,
    /// The user as the chain of backends knows it; `None` on a node without external backends.
    pub identity: Option<Arc<Identity>>,
}

/// Shows no password.
impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Caller").field(&self.name).finish()
    }
}

impl Caller {
    /// The user's identity for permission checks.
    pub(crate) fn actor(&self) -> Actor<'_> {
        let external = self.identity.as_deref().and_then(Identity::permissions);
        Actor::named(&self.name, external)
    }

    /// Whether a check was refused only because the backend has not been asked yet.
    pub(crate) fn has_unresolved(&self) -> bool {
        self.identity
            .as_ref()
            .is_some_and(|identity| identity.has_unresolved())
    }

    fn has(&self, tags: &[&str]) -> bool {
        self.tags.iter().any(|tag| tags.contains(&tag.as_str()))
    }

    /// `administrator`.
    pub(crate) fn is_admin(&self) -> bool {
        self.has(&["administrator"])
    }

    /// `administrator` or `monitoring`.
    pub(crate) fn is_monitor(&self) -> bool {
        self.has(&["administrator", "monitoring"])
    }

    /// `administrator` or `policymaker`.
    pub(crate) fn is_policymaker(&self) -> bool {
        self.has(&["administrator", "policymaker"])
    }

    fn is_management(&self) -> bool {
        self.has(&["administrator", "monitoring", "policymaker", "management"])
    }

    /// Whether the user may enter a virtual host.
    pub(crate) fn enters(&self, topology: &Topology, vhost: &str) -> bool {
        topology.check_vhost_access(&self.actor(), vhost).is_ok()
    }

    /// Whether a monitoring user sees the methods and ids of calls. These come from messages, so
    /// the user also needs access to the virtual host.
    pub(crate) fn sees_calls(&self, topology: &Topology, vhost: &str) -> bool {
        self.is_admin() || self.enters(topology, vhost)
    }

    /// Whether the user sees that a virtual host exists.
    pub(crate) fn sees(&self, topology: &Topology, vhost: &str) -> bool {
        self.is_monitor() || self.enters(topology, vhost)
    }
}

/// A user's name and password.
pub type Credentials = (String, String);

/// Parses Basic credentials; `None` if the Authorization header is absent or has another scheme.
///
/// # Errors
/// 400 for a malformed header, as in RabbitMQ.
pub fn basic(headers: &HeaderMap) -> Result<Option<Credentials>> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        return Ok(None);
    };
    let pair = || {
        let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") {
            return Some(None);
        }
        let decoded = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
        let (user, password) = decoded.split_once(':')?;
        Some(Some((user.to_owned(), password.to_owned())))
    };
    pair().ok_or_else(|| Failure::bad_request("the Authorization header is malformed"))
}

/// Parses credentials from a form: `username=…&password=…`.
pub fn form(body: &[u8]) -> Option<Credentials> {
    let fields = text::query(std::str::from_utf8(body).ok()?);
    let field = |wanted: &str| {
        let found = fields.iter().find(|(name, _)| name == wanted)?;
        Some(found.1.clone())
    };
    Some((field("username")?, field("password")?))
}

/// 401 for missing or wrong credentials.
pub fn failed() -> Failure {
    Failure::new(401, "not_authorized", "Login failed")
}

/// 429 for an address that has tried too many passwords.
pub fn throttled() -> Failure {
    let reason = "too many different passwords were tried from this address, wait";
    Failure::new(429, "too_many_requests", reason)
}

/// Logs a request in as a stored user. A throttled request waits for its turn.
///
/// # Errors
/// 401, or 429 after too many wrong passwords.
pub async fn log_in(api: &Arc<Api>, credentials: Credentials, peer: Peer) -> Result<Caller> {
    let (shared, (name, password)) = (Arc::clone(api), credentials.clone());
    // One step asks the throttle and verifies, so that parallel guesses cannot all pass in between.
    let first = blocking(move || {
        let attempt = (peer.address.ip(), name.as_str(), password.as_bytes());
        match shared
            .node
            .logins()
            .guesses
            .take_turn(attempt, shared.node.now_ms())
        {
            None => verify(&shared, (name, password), peer).map(ControlFlow::Break),
            Some(turn) => Ok(ControlFlow::Continue(turn)),
        }
    });
    let turn = match first.await? {
        ControlFlow::Break(caller) => return Ok(caller),
        ControlFlow::Continue(turn) => turn,
    };
    tokio::time::sleep(turn.wait).await;
    if !turn.may_verify {
        return Err(throttled());
    }
    let api = Arc::clone(api);
    blocking(move || verify(&api, credentials, peer)).await
}

fn verify(api: &Api, (name, password): Credentials, peer: Peer) -> Result<Caller> {
    let tags = |user: &User| user.tags.iter().map(|tag| tag.to_string()).collect();
    let verified = api
        .metadata
        .topology()
        .authenticate(&name, password.as_bytes())
        .map(tags);
    let attempt = (peer.address.ip(), name.as_str(), password.as_bytes());
    api.node
        .logins()
        .guesses
        .record(attempt, verified.is_ok(), api.node.now_ms());
    let caller = verified.map(|tags| Caller {
        tags,
        name: name.clone(),
        login_name: name.clone(),
        password,
        peer: peer.address,
        identity: None,
    });
    admit(api, &name, peer, caller)
}

/// Counts a login, and refuses a user who may not use the API. `name` is the one that was given.
///
/// # Errors
/// 401.
pub fn admit(
    api: &Api,
    name: &str,
    Peer { address, locality }: Peer,
    caller: Result<Caller, String>,
) -> Result<Caller> {
    let name = caller
        .as_ref()
        .map_or(name, |caller| &caller.name)
        .to_owned();
    let deny = |why: String, failure: Failure| {
        tracing::warn!(peer = %address, "HTTP access denied: {why}");
        Err(failure)
    };
    let access = &api.config().access;
    let caller = match caller {
        Err(why) => deny(why, failed()),
        Ok(caller) if let Err(why) = locality.admit(access, &name, caller.password.as_bytes()) => {
            deny(
                why,
                Failure::not_authorised("User can only log in via localhost"),
            )
        }
        Ok(caller) if !caller.is_management() => {
            Err(Failure::not_authorised("Not management user"))
        }
        Ok(caller) => Ok(caller),
    };
    let logins = api.node.logins();
    logins.tried("http", address.ip().to_canonical(), &name, caller.is_ok());
    caller.inspect(|caller| note_old_password(api, caller))
}

/// Records a login with the old password of a stored user.
fn note_old_password(api: &Api, caller: &Caller) {
    let topology = api.metadata.topology();
    let old = topology
        .user(&caller.name)
        .and_then(|user| user.old_password.as_ref());
    if let Some(old) = old.filter(|old| old.verify(caller.password.as_bytes())) {
        let login = OldLogin {
            user: caller.name.clone(),
            password_id: old.id(),
            protocol: "http",
            from: caller.peer.ip().to_canonical(),
        };
        let old_logins = &api.node.logins().with_old_password;
        old_logins.record(login, api.node.now_ms());
    }
}

/// Authorizes the caller for a route. `vhost` is the virtual host in the path, if any.
///
/// # Errors
/// 401 with RabbitMQ's reason.
pub fn check(
    caller: &Caller,
    access: Access,
    vhost: Option<&str>,
    topology: &Topology,
) -> Result<()> {
    // The handler reports a missing virtual host later.
    let enters = || {
        vhost.is_none_or(|vhost| topology.vhost(vhost).is_none() || caller.enters(topology, vhost))
    };
    let (may, reason) = match access {
        Access::Any | Access::Form => (true, ""),
        Access::Admin => (caller.is_admin(), "Not administrator user"),
        Access::Monitor => (caller.is_monitor(), "Not monitor user"),
        Access::Vhost => (
            caller.is_admin() || enters(),
            "User not authorised to access virtual host",
        ),
        Access::VhostVisible => (
            caller.is_monitor() || enters(),
            "User not authorised to access virtual host",
        ),
        Access::Policies => (
            caller.is_admin() || (caller.is_policymaker() && enters()),
            "User not authorised to access object",
        ),
        Access::GlobalParameters => (
            caller.is_policymaker(),
            "User not authorised to access object",
        ),
    };
    if may {
        Ok(())
    } else {
        Err(Failure::not_authorised(reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_are_read() {
        let pair = |a: &str, b: &str| Some((a.to_owned(), b.to_owned()));
        assert_eq!(form(b"username=a+b&password=%26%C3%BC"), pair("a b", "&ü"));
        assert_eq!(form(b"password=&x=y&username="), pair("", ""));
        for bad in [&b"username=a"[..], b"{}", b"", b"username=a&password=\xff"] {
            assert_eq!(form(bad), None);
        }
    }

    #[test]
    fn credentials_are_read() {
        let of = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, value.parse().unwrap());
            basic(&headers)
        };
        let pair = |a: &str, b: &str| Some((a.to_owned(), b.to_owned()));
        assert_eq!(
            of("Basic Z3Vlc3Q6Z3Vlc3Q=").unwrap(),
            pair("guest", "guest")
        );
        assert_eq!(of("basic YTpiOmM=").unwrap(), pair("a", "b:c"));
        assert_eq!(of("Bearer x").unwrap(), None);
        assert_eq!(basic(&HeaderMap::new()).unwrap(), None);
        for bad in ["Basic", "Basic !!", "Basic YQ==", ""] {
            assert_eq!(of(bad).unwrap_err().status, 400, "{bad}");
        }
    }
}
