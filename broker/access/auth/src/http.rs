//! The HTTP backend: a web service answers `allow` or `deny`, as for RabbitMQ's plugin.

use std::sync::Arc;

use leveret_config::HttpAuthSettings;

use crate::backend::{Authorizer, Backend, Boxed, Denial, Grant, Login, Request, Subject, refused};
use crate::guard::{self, Guard};
use crate::web::{self, Call, Endpoint, Pool};

const IN_FLIGHT_MAX: usize = 64;
/// Longest answer, with its tags or its reason.
const ANSWER_BYTES_MAX: usize = 4096;

struct Service {
    user: Endpoint,
    /// For virtual hosts, resources and topics. Without a URL, the refusal takes its place.
    checks: [Result<Endpoint, Denial>; 3],
    posts: bool,
    discloses_reasons: bool,
    guard: Arc<Guard>,
}

pub(crate) struct Http(Arc<Service>);

impl Http {
    pub(crate) fn new(
        settings: &HttpAuthSettings,
        guards: &mut Vec<Arc<Guard>>,
    ) -> Result<Http, String> {
        let tls = web::load_tls(&settings.tls, "auth_http.ssl_options");
        let request_ms = settings.request_timeout_ms;
        let connect_ms = settings.connection_timeout_ms.or(request_ms);
        let pool = Pool::new(tls, guard::timeout(connect_ms));
        let endpoint = |name: &str, url: &str| {
            Endpoint::new(url, &pool).map_err(|why| format!("`auth_http.{name}_path`: {why}"))
        };
        let check = |name: &str, url: &Option<String>| match url {
            Some(url) => endpoint(name, url).map(Ok),
            None => Ok(Err(refused(format!("`auth_http.{name}_path` is not set")))),
        };
        let guard = Guard::new("http", guard::timeout(request_ms), IN_FLIGHT_MAX);
        guards.push(Arc::clone(&guard));
        Ok(Http(Arc::new(Service {
            user: endpoint("user", settings.user_path.as_deref().unwrap_or_default())?,
            checks: [
                check("vhost", &settings.vhost_path)?,
                check("resource", &settings.resource_path)?,
                check("topic", &settings.topic_path)?,
            ],
            posts: settings.posts,
            discloses_reasons: settings.authorization_failure_disclosure,
            guard,
        })))
    }
}

impl Service {
    /// Returns the words after `allow`. A refusal holds the words after `deny`.
    async fn ask(&self, endpoint: &Endpoint, parameters: String) -> Result<String, Denial> {
        let request = async {
            let call = if self.posts {
                Call::Form(&parameters, None)
            } else {
                Call::Query(&parameters)
            };
            let response = endpoint.send(call).await?;
            if !matches!(response.status, 200 | 201) {
                return Err(endpoint.failure(&format!("status {}", response.status)));
            }
            let text = std::str::from_utf8(&response.body)
                .unwrap_or_default()
                .trim();
            let (verdict, rest) = text.split_once(' ').unwrap_or((text, ""));
            match verdict.to_ascii_lowercase().as_str() {
                "allow" if text.len() <= ANSWER_BYTES_MAX => Ok(rest.to_owned()),
                "deny" if text.len() <= ANSWER_BYTES_MAX => Err(refused(rest)),
                _ => Err(endpoint.failure("the answer is neither `allow` nor `deny`")),
            }
        };
        self.guard.run(request).await
    }
}

impl Backend for Http {
    fn resume<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        let grant = Grant::new(&login.user, Vec::new(), Some(self.0.clone()));
        Box::pin(std::future::ready(Ok(grant)))
    }

    fn authenticate<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        Box::pin(async move {
            if login.user.is_empty() {
                return Err(refused("the HTTP backend needs a user name"));
            }
            let mut parameters = vec![("username", login.user.as_bytes())];
            parameters.extend(login.secret.as_deref().map(|secret| ("password", secret)));
            for (name, value) in [("vhost", &login.vhost), ("client_id", &login.client_id)] {
                parameters.extend(value.as_ref().map(|value| (name, value.as_bytes())));
            }
            let tags = match self.0.ask(&self.0.user, web::form(&parameters)).await {
                // The service's reason could repeat the password.
                Err(Denial::Refused(_)) => return Err(refused("denied by the HTTP service")),
                answer => answer?.to_lowercase(),
            };
            let tags = tags.split_whitespace().map(str::to_owned).collect();
            Ok(Grant::new(&login.user, tags, Some(self.0.clone())))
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

impl Authorizer for Service {
    fn decide<'a>(&'a self, subject: &'a Subject, request: &'a Request) -> Boxed<'a, ()> {
        Box::pin(async move {
            let (ip, tags) = (subject.peer.to_string(), subject.tags.join(" "));
            let mut parameters = request.variables(subject);
            parameters.extend(request.target.is_none().then_some(("ip", ip.as_str())));
            parameters.push(("tags", &tags));
            let endpoint = request
                .select(&self.checks)
                .as_ref()
                .map_err(Denial::clone)?;
            match self.ask(endpoint, web::form(&parameters)).await {
                Err(Denial::Refused(_)) if !self.discloses_reasons => Err(refused("")),
                answer => answer.map(drop),
            }
        })
    }
}
