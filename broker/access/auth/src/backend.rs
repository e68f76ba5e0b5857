//! The interface that every backend implements.

use std::fmt;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use leveret_stats::Logins;
use leveret_topology::{AccessRequest, Permission, ResourceKind, Topology};
use parking_lot::RwLockReadGuard;

/// The result of an asynchronous trait method.
pub(crate) type Boxed<'a, T> = Pin<Box<dyn Future<Output = Result<T, Denial>> + Send + 'a>>;

/// The node at which a user logs in.
pub trait Host: Send + Sync {
    /// The metadata, with the stored users.
    fn topology(&self) -> RwLockReadGuard<'_, Topology>;
    /// The login counters and the throttle.
    fn logins(&self) -> &Logins;
    /// The node's time in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;
}

/// Selects the chain of backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// `auth_backends`.
    Amqp,
    /// `http_dispatch.auth_backends`.
    Http,
}

/// A login attempt. It has no `Debug`, because it holds a secret.
#[derive(Clone)]
pub struct Login {
    /// The node.
    pub host: Arc<dyn Host>,
    /// The chain to use.
    pub protocol: Protocol,
    /// The name that the client gave. It is empty with a bearer token.
    pub user: String,
    /// A password or a token; `None` if a client certificate has proved the name.
    pub secret: Option<Vec<u8>>,
    /// The client's address.
    pub peer: IpAddr,
    /// The virtual host, if the client names it with its login: over MQTT, STOMP or HTTP.
    pub vhost: Option<String>,
    /// The id of an MQTT client. The backends get it with the login and with each check.
    pub client_id: Option<String>,
    /// The attempt came from a socket, so the login throttle applies.
    pub is_remote: bool,
}

/// Why a login or a request was not allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Denial {
    /// The backend said no.
    Refused(String),
    /// The backend is down, slow or misconfigured, or its answer made no sense.
    Failed(String),
    /// The client's address has tried too many passwords.
    Throttled,
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Denial::Refused(why) | Denial::Failed(why) => why,
            Denial::Throttled => "too many different passwords were tried from this address, wait",
        })
    }
}

pub(crate) fn refused(why: impl Into<String>) -> Denial {
    Denial::Refused(why.into())
}

pub(crate) fn failed(why: impl Into<String>) -> Denial {
    Denial::Failed(why.into())
}

/// A backend's answer to a login.
#[derive(Clone)]
pub(crate) struct Grant {
    pub(crate) user: String,
    pub(crate) tags: Vec<String>,
    /// Decides the user's permissions; `None` if the stored ones apply.
    pub(crate) authorizer: Option<Arc<dyn Authorizer>>,
    /// The token's expiry in milliseconds since the Unix epoch.
    pub(crate) expires_ms: Option<u64>,
    /// The secret was a token, which `connection.update-secret` can replace.
    pub(crate) is_token: bool,
}

impl Grant {
    /// A grant that never expires.
    pub(crate) fn new(
        user: &str,
        tags: Vec<String>,
        authorizer: Option<Arc<dyn Authorizer>>,
    ) -> Grant {
        Grant {
            user: user.to_owned(),
            tags,
            authorizer,
            expires_ms: None,
            is_token: false,
        }
    }

    /// Refuses a grant whose token has expired.
    pub(crate) fn unexpired(self) -> Result<Grant, Denial> {
        if self.expires_ms.is_some_and(|ms| ms <= now_ms()) {
            Err(refused("the token has expired"))
        } else {
            Ok(self)
        }
    }
}

/// A source of users.
pub(crate) trait Backend: Send + Sync {
    /// Checks the credentials.
    fn authenticate<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant>;

    /// Looks up the permissions and further tags of a user whom another backend has authenticated.
    fn authorize<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant>;

    /// Looks up the permissions of a user who has logged in earlier. `login` has no secret.
    fn resume<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        self.authorize(login)
    }

    /// Whether [`Backend::resume`] fails, because the backend needs the user's secret.
    fn needs_secret(&self) -> bool {
        false
    }
}

/// A backend that lacks the key with this name, and so accepts nobody.
pub(crate) struct Incomplete(pub(crate) &'static str);

impl Backend for Incomplete {
    fn authenticate<'a>(&'a self, _: &'a Login) -> Boxed<'a, Grant> {
        Box::pin(std::future::ready(Err(refused(format!(
            "`{}` is not set",
            self.0
        )))))
    }

    fn authorize<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        self.authenticate(login)
    }
}

/// The permissions of a logged-in user. The text of a refusal is shown to the client.
pub(crate) trait Authorizer: Send + Sync {
    /// Whether the request is allowed, if that is known without waiting.
    fn decide_now(&self, _request: &Request) -> Option<bool> {
        None
    }

    /// Decides a request.
    fn decide<'a>(&'a self, subject: &'a Subject, request: &'a Request) -> Boxed<'a, ()>;
}

/// Turns a decision into a result without a reason.
pub(crate) fn allow_if(is_allowed: bool) -> Result<(), Denial> {
    is_allowed.then_some(()).ok_or_else(|| refused(""))
}

/// A logged-in user.
#[derive(Debug, Clone)]
pub(crate) struct Subject {
    pub(crate) user: String,
    pub(crate) tags: Vec<String>,
    pub(crate) peer: IpAddr,
    /// The id of an MQTT client.
    pub(crate) client_id: Option<String>,
}

/// An owned [`AccessRequest`], in RabbitMQ's words.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Request {
    pub(crate) vhost: String,
    /// `None` asks for the virtual host itself.
    pub(crate) target: Option<Target>,
}

/// The queue, exchange or topic of a request.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Target {
    pub(crate) resource: &'static str,
    pub(crate) name: String,
    pub(crate) permission: &'static str,
    pub(crate) routing_key: Option<String>,
}

impl From<AccessRequest<'_>> for Request {
    fn from(request: AccessRequest<'_>) -> Request {
        let (resource, permission, key) = match request {
            AccessRequest::Vhost(vhost) => {
                let vhost = vhost.to_owned();
                return Request {
                    vhost,
                    target: None,
                };
            }
            AccessRequest::Resource(resource, permission) => (resource, permission, None),
            AccessRequest::Topic(resource, permission, key) => (resource, permission, Some(key)),
        };
        let target = Target {
            resource: match (resource.kind, key) {
                (_, Some(_)) => "topic",
                (ResourceKind::Queue, _) => "queue",
                (ResourceKind::Exchange, _) => "exchange",
            },
            name: resource.name.to_owned(),
            permission: match permission {
                Permission::Configure => "configure",
                Permission::Write => "write",
                Permission::Read => "read",
            },
            routing_key: key.map(|key| String::from_utf8_lossy(key).into_owned()),
        };
        Request {
            vhost: resource.vhost.to_owned(),
            target: Some(target),
        }
    }
}

impl Request {
    /// Selects among the settings for virtual hosts, resources and topics.
    pub(crate) fn select<'a, T>(&self, [vhost, resource, topic]: &'a [T; 3]) -> &'a T {
        match &self.target {
            None => vhost,
            Some(target) if target.routing_key.is_none() => resource,
            Some(_) => topic,
        }
    }

    /// The request as parameters of the HTTP backend, or variables of an LDAP query.
    pub(crate) fn variables<'a>(&'a self, subject: &'a Subject) -> Vec<(&'static str, &'a str)> {
        let user = subject.user.as_str();
        let mut all = vec![("username", user), ("vhost", self.vhost.as_str())];
        if let Some(target) = &self.target {
            all.push(("resource", target.resource));
            all.push(("name", &target.name));
            all.push(("permission", target.permission));
            if let Some(key) = &target.routing_key {
                all.push(("routing_key", key));
                all.push(("variable_map.username", user));
                all.push(("variable_map.vhost", &self.vhost));
            }
        }
        let name = self.select(&["client_id", "client_id", "variable_map.client_id"]);
        all.extend(subject.client_id.as_deref().map(|id| (*name, id)));
        all
    }
}

/// The system's time, against which tokens expire, in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    elapsed.map_or(0, |elapsed| elapsed.as_millis() as u64)
}

/// Replaces each variable, written as `open`, its name and `}`, in one pass. A value is therefore
/// never searched for variables. A variable without a value stays as it is.
pub(crate) fn fill(pattern: &str, open: &str, value: impl Fn(&str) -> Option<String>) -> String {
    let (mut filled, mut rest) = (String::new(), pattern);
    while let Some((before, reference)) = rest.split_once(open)
        && let Some((name, after)) = reference.split_once('}')
    {
        filled += before;
        filled += &value(name).unwrap_or_else(|| format!("{open}{name}}}"));
        rest = after;
    }
    filled + rest
}
