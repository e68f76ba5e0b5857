//! Serves HTTP on an accepted connection: enforces limits, then routes requests.

mod body;
mod scrape;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{RawPathParams, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Response, Uri, header};
use axum::routing::{any, get, post};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use leveret_audit::{Origin, Via};
use leveret_config::{ApiRestrictions, ApiStatistics, CorsSettings, HttpConfig};
use leveret_net::WorkTracker;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};

use self::body::body_of;
use self::scrape::scrape;
pub use crate::api::Api;
use crate::call::Call;
use crate::conditions::{self, Condition};
use crate::cors::AllowedOrigin;
use crate::handlers::health;
use crate::login::{self, Access, Caller, Credentials, Peer, check, log_in};
use crate::metrics::{self, Scope};
use crate::reply::{Failure, blocking, empty, json_response};
use crate::routes::{ROUTES, Route};
use crate::shares::{CONNECTIONS_MAX, Permit, Seat};
use crate::{audit, external, openapi, page, plans, restrictions, text};

/// Maximum size of a request body, unless `management.http.max_body_size` is set.
pub(crate) const BODY_BYTES_MAX: usize = 20_000_000;
/// Timeout for a request head and for an idle connection. Many tools poll every 30 s or 60 s, and a
/// timeout equal to their interval would race with their requests.
const HEAD_TIMEOUT: Duration = Duration::from_secs(75);
/// Size limit of a login form, which is read before authentication.
const FORM_BYTES_MAX: usize = 4 << 10;
/// Size limit of a request head.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// An HTTP service: the API or the metrics endpoint.
#[derive(Debug, Clone)]
pub struct Http {
    router: Router,
    /// Decides the headers of every response.
    rules: Arc<ApiRestrictions>,
    cors: Arc<CorsSettings>,
    statistics: ApiStatistics,
    clients: WorkTracker,
}

impl Http {
    /// The API, below the path of `config` (RabbitMQ's `management.path_prefix`; mostly empty).
    pub fn api(api: &Arc<Api>, config: &HttpConfig) -> Http {
        let mut router = Router::new();
        for route in ROUTES {
            let handler = |is_dry_run| {
                let api = Arc::clone(api);
                any(move |params: RawPathParams, request: Request| {
                    let params = params
                        .iter()
                        .map(|(name, value)| (name.to_owned(), value.to_owned()))
                        .collect();
                    answer(Arc::clone(&api), route, params, is_dry_run, request)
                })
            };
            router = router.route(&format!("/api{}", route.path), handler(false));
            if route
                .ops
                .iter()
                .any(|op| plans::has_plan(op.method, route.path))
            {
                router = router.route(
                    &format!("{}{}", plans::DRY_RUN_PATH, route.path),
                    handler(true),
                );
            }
        }
        let rules = Arc::new(api.config().restrictions.api.clone());
        let guard = rules.reference_needs_login.then(|| Arc::clone(api));
        let description = {
            let guard = guard.clone();
            move |request: Request| {
                reference(guard, request, |_| {
                    json_response(200, &openapi::description())
                })
            }
        };
        router = router.route("/api/openapi.json", get(description));
        for file in page::FILES {
            let folder = file.path.trim_end_matches("index.html");
            let guard = guard.clone().filter(|_| matches!(folder, "api/" | "cli/"));
            let serve = move |request: Request| {
                reference(guard, request, move |headers| file.serve(headers))
            };
            router = router.route(&format!("/{}", file.path), get(serve).options(pass_check));
        }
        router = router.merge(single_sign_on(api));
        // Redirect, because the page uses relative links.
        router = router.route("/cli", get(|| async { moved("cli/") }));
        router = router.route("/api", get(|| async { moved("api/") }));
        // Bookmarks of RabbitMQ's page.
        router = router.route("/index.html", get(|| async { moved("./") }));
        let missing = |method: Method, uri: Uri| async move {
            if method == Method::OPTIONS && uri.path() == "/" {
                return pass_check().await;
            }
            Failure::missing().into_response()
        };
        let router = match config.path.trim_matches('/') {
            "" => router,
            prefix => {
                let page = format!("/{prefix}/");
                let nested = Router::new().nest(&page, router);
                nested.route(
                    &format!("/{prefix}"),
                    get(move || async move { moved(&page) }),
                )
            }
        };
        Http {
            router: router.fallback(missing),
            cors: Arc::new(config.cors.clone()),
            statistics: config.statistics,
            rules,
            clients: api.clients.clone(),
        }
    }

    /// The Prometheus endpoint under the path of `config`.
    pub fn metrics(api: &Arc<Api>, config: &HttpConfig) -> Http {
        let mut router = Router::new();
        let root = format!("/{}", config.path.trim_matches('/'));
        for (end, scope) in metrics::SCOPES {
            let scope = match scope {
                Scope::Aggregated if config.per_object => Scope::PerObject,
                scope => *scope,
            };
            let api = Arc::clone(api);
            let handler = move |request: Request| scrape(Arc::clone(&api), scope, request);
            router = router.route(&format!("{root}{end}"), get(handler).options(pass_check));
        }
        if root != "/" {
            router = router.route("/", get(pass_check).options(pass_check));
        }
        let missing = || async { Failure::missing().into_response() };
        Http {
            router: router.fallback(missing),
            cors: Arc::default(),
            statistics: ApiStatistics::default(),
            rules: Arc::default(),
            clients: api.clients.clone(),
        }
    }

    /// Serves a connection until it is over. When the node stops, the connection closes after the
    /// response to its request in flight. Each request gets the `current` service, so a reload
    /// reaches the connections that a client keeps open.
    pub async fn serve(
        current: watch::Receiver<Http>,
        io: impl AsyncRead + AsyncWrite + Unpin + Send,
        origin: leveret_net::Origin,
    ) {
        let (peer, seat) = (origin.peer, Arc::<Seat>::default());
        let mut work = current.borrow().clients.begin();
        let service = hyper::service::service_fn(move |request: hyper::Request<_>| {
            let Http {
                router,
                rules,
                cors,
                statistics,
                ..
            } = current.borrow().clone();
            let mut request = request.map(Body::new);
            if let Some(uri) = without_last_slash(request.uri()) {
                *request.uri_mut() = uri;
            }
            let locality = origin
                .locality
                .with_request(request.headers(), &cors.origins);
            request.extensions_mut().insert(Peer {
                address: peer,
                locality,
            });
            request.extensions_mut().insert(statistics);
            request.extensions_mut().insert(Arc::clone(&seat));
            let response = crate::cors::serve(cors, router, request);
            async move {
                let mut response = response.await?;
                restrictions::set_headers(&rules, &mut response);
                Ok::<_, !>(response)
            }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            // hyper reads the date from the operating system.
            .auto_date_header(!leveret_host::is_simulated())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(io), service);
        let mut connection = pin!(connection);
        let served = tokio::select! {
            biased;
            served = connection.as_mut() => served,
            () = work.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = served {
            tracing::debug!(%peer, %error, "HTTP connection ended");
        }
    }
}

/// The routes of the page's single sign-on. They need no login.
fn single_sign_on(api: &Arc<Api>) -> Router {
    let (settings, api) = (external::settings(api), Arc::clone(api));
    let step = move |request: Request| async move {
        if is_foreign(request.headers()) {
            return empty(403);
        }
        let origin = request.headers().get(header::ORIGIN).cloned();
        let answer = async {
            external::sign_on(&api, origin, &body_of(request, HEAD_BYTES_MAX).await?).await
        };
        let answer = answer.await.map(|value| json_response(200, &value));
        answer.unwrap_or_else(Failure::into_response)
    };
    // Providers are registered with the callback of RabbitMQ's page.
    let callback = |uri: Uri| async move {
        let mut response = moved(&format!("../../?{}", uri.query().unwrap_or_default()));
        *response.status_mut() = axum::http::StatusCode::SEE_OTHER;
        response
    };
    Router::new()
        .route(
            "/oauth/settings",
            get(move || async move { json_response(200, &settings) }),
        )
        .route("/oauth/step", post(step))
        .route("/js/oidc-oauth/login-callback.html", get(callback))
}

/// Answers a load balancer's health check. HAProxy's default is `OPTIONS /`.
async fn pass_check() -> Response<Body> {
    empty(200)
}

/// A 301 redirect to `to`, which may be relative.
fn moved(to: &str) -> Response<Body> {
    let mut response = empty(301);
    if let Ok(to) = HeaderValue::from_str(to) {
        response.headers_mut().insert(header::LOCATION, to);
    }
    response
}

/// As in RabbitMQ, a path of the API may have a slash at its end.
fn without_last_slash(uri: &Uri) -> Option<Uri> {
    let path = uri
        .path()
        .strip_suffix('/')
        .filter(|path| path.contains("/api/"))?;
    let query = uri.query().map(|query| format!("?{query}"));
    format!("{path}{}", query.unwrap_or_default()).parse().ok()
}

fn allow(route: &Route) -> String {
    let mut methods = Vec::new();
    for op in route.ops {
        if op.method == "GET" {
            methods.push("HEAD");
        }
        methods.push(op.method);
    }
    methods.push("OPTIONS");
    methods.join(", ")
}

/// A header that the management UI adds to each request. Another site would need a CORS preflight
/// to add it, which only the configured origins get.
const OF_PAGE: &str = "x-leveret-page";
/// A header that `leveret migrate` adds to its requests.
const OF_TOOL: &str = "x-leveret-tool";

/// The settings of statistics that apply to a request. The management UI and Leveret's tools are
/// exempt, because they need the statistics.
fn statistics_of(request: &Request) -> ApiStatistics {
    let headers = request.headers();
    let is_exempt = headers.contains_key(OF_PAGE) || headers.contains_key(OF_TOOL);
    let configured = request.extensions().get().copied();
    configured.filter(|_| !is_exempt).unwrap_or_default()
}

/// Whether a browser sent this request for another site, possibly with cached credentials. Browsers
/// report this in `Sec-Fetch-Site`, except over plain HTTP to a remote host. There, `Origin` (RFC
/// 6454 section 7) is compared with `Host`. The management UI is exempt, since a proxy may rewrite
/// `Host`. Other clients send neither `Sec-Fetch-Site` nor `Origin`.
fn is_foreign(headers: &HeaderMap) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return !matches!(site.as_bytes(), b"same-origin" | b"none");
    }
    let (origin, host) = (headers.get(header::ORIGIN), headers.get(header::HOST));
    let Some(origin) = origin.filter(|_| !headers.contains_key(OF_PAGE)) else {
        return false;
    };
    let place = origin.to_str().ok().and_then(|o| o.split_once("://"));
    let place = place.map(|(_, place)| place.as_bytes());
    place.is_none() || place != host.map(|host| host.as_bytes())
}

/// Whether a request only reads state, and so waits for no write.
fn is_read_only(route: &Route, method: &str) -> bool {
    // The aliveness test declares, publishes and fetches, and load balancers poll it constantly.
    method == "GET" && !route.path.starts_with("/aliveness-test/")
}

/// Whether a route reads messages, which can take seconds.
fn reads_messages(route: &Route) -> bool {
    [
        "/search", "/summary", "/export", "/unacked", "/keys", "/peek",
    ]
    .iter()
    .any(|end| route.path.ends_with(end))
}

/// Whether a route lists objects of which there may be very many.
fn is_long_listing(route: &Route) -> bool {
    let path = route.path.trim_start_matches("/vhosts/{vhost}");
    let path = path.trim_end_matches("/{vhost}");
    matches!(
        path.trim_end_matches("/detailed"),
        "/queues"
            | "/exchanges"
            | "/bindings"
            | "/connections"
            | "/channels"
            | "/consumers"
            | "/definitions"
    )
}

async fn answer(
    api: Arc<Api>,
    route: &'static Route,
    params: Vec<(String, String)>,
    is_dry_run: bool,
    request: Request,
) -> Response<Body> {
    let allowed = |status| {
        let mut response = empty(status);
        if let Ok(value) = HeaderValue::from_str(&allow(route)) {
            response.headers_mut().insert(header::ALLOW, value);
        }
        response
    };
    let method = match *request.method() {
        Method::OPTIONS => return allowed(200),
        Method::HEAD => "GET",
        Method::GET => "GET",
        Method::PUT => "PUT",
        Method::POST => "POST",
        Method::DELETE => "DELETE",
        _ => return allowed(405),
    };
    let Some(op) = route.ops.iter().find(|op| op.method == method) else {
        return allowed(405);
    };
    let Some(peer) = request.extensions().get::<Peer>().copied() else {
        return empty(500);
    };
    let headers = request.headers().clone();
    let seat = request.extensions().get::<Arc<Seat>>().cloned();
    let reject = |user: &str, failure: Failure| {
        let origin = Origin::new(Via::Http, user, peer.address);
        audit::rejected(&api, origin, (method, route.path, &params), &failure);
        failure.into_response()
    };
    if method != "GET"
        && is_foreign(&headers)
        && request.extensions().get::<AllowedOrigin>().is_none()
    {
        let reason = "requests of other sites change nothing here";
        return reject("", Failure::new(403, "forbidden", reason));
    }
    let path = request.uri().path().to_owned();
    let mut query = text::query(request.uri().query().unwrap_or_default());
    if is_dry_run {
        query.insert(0, ("dry_run".to_owned(), "true".to_owned()));
    }
    let statistics = statistics_of(&request);
    // Authenticate before reading any body other than a short login form.
    let rules = &api.config().restrictions.api;
    let (request, credentials) = match op.access {
        Access::Form => match body_of(request, FORM_BYTES_MAX).await {
            Ok(body) => (
                Request::default(),
                restrictions::check_basic_auth(rules).map(|()| login::form(&body)),
            ),
            Err(failure) => return failure.into_response(),
        },
        _ => (
            request,
            credentials(&api, &headers, restrictions::check_basic_auth(rules)),
        ),
    };
    let mut user = String::new();
    let logging_in = async {
        let vhost = params.iter().find(|(name, _)| name == "vhost");
        let vhost = vhost.map(|(_, value)| value.clone());
        let caller = enter(&api, credentials?, peer, op.access, vhost, &mut user).await?;
        restrictions::check_route(rules, method, route.path)?;
        let reason = headers
            .get("x-reason")
            .and_then(|value| value.to_str().ok());
        Ok::<_, Failure>((caller, reason.map(str::to_owned)))
    };
    let (caller, reason) = match logging_in.await {
        Ok(logged_in) => logged_in,
        Err(failure) => {
            let Some(probe) = health::probe(route.path) else {
                return reject(&user, failure);
            };
            let permit = probe_permits(route.path).acquire().await;
            let answer = blocking(move || {
                let _permit = permit;
                Ok(probe(&api)?.into_response())
            });
            return answer.await.unwrap_or_else(Failure::into_response);
        }
    };
    let limit = api.config().restrictions.api.connections_max;
    let limit = limit.map_or(CONNECTIONS_MAX, |configured| {
        configured.min(CONNECTIONS_MAX)
    });
    if seat.is_some_and(|seat| !api.seats.take(&seat, &caller, limit)) {
        let reason = format!(
            "user '{}' has used its share of the {limit} connections to the HTTP API; close some",
            caller.name
        );
        let mut response = Failure::new(503, "service_unavailable", reason).into_response();
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
        return response;
    }
    let bytes_max = restrictions::body_bytes_max(&api.config().restrictions.api);
    let body = match body_of(request, bytes_max).await {
        Ok(body) => body,
        Err(failure) => return reject(&user, failure),
    };
    let condition = match Condition::of(method, &headers) {
        Ok(condition) => condition,
        Err(failure) => return reject(&user, failure),
    };
    let confirmed = match plans::confirmed(&headers) {
        Ok(confirmed) => confirmed,
        Err(failure) => return reject(&user, failure),
    };
    let call = Call {
        api,
        caller,
        method,
        route: route.path,
        condition,
        expectation: Default::default(),
        confirmed,
        rehearsal: None,
        dropped: Default::default(),
        path,
        params,
        query,
        statistics,
        reason,
        body,
        runtime: Handle::current(),
    };
    let response = handle(Arc::new(call), route, op.handler).await;
    response.unwrap_or_else(Failure::into_response)
}

/// Runs a handler, again if it lacked a backend's decision. A lacking decision is a refusal, so a
/// handler that changes something has failed before the change.
async fn handle(
    call: Arc<Call>,
    route: &'static Route,
    handler: fn(&Call) -> crate::reply::Result,
) -> Result<Response<Body>, Failure> {
    loop {
        let permit = if reads_messages(route) {
            call.api.searches.acquire(&call.caller).await
        } else if is_read_only(route, call.method) {
            if is_long_listing(route) {
                call.api.listings.acquire(&call.caller).await
            } else {
                Permit::new()
            }
        } else {
            call.api.changes.acquire(&call.caller).await
        };
        let shared = Arc::clone(&call);
        // Rendering a long list is blocking work too.
        let work = move || {
            let tag = conditions::tag(&shared);
            let attempt = || {
                let reply =
                    conditions::prepare(&shared).and_then(|()| plans::run(&shared, handler));
                let runs_again =
                    shared.caller.has_unresolved() && (shared.method == "GET" || reply.is_err());
                (!runs_again).then_some(reply)
            };
            let Some(reply) = audit::run(&shared, attempt) else {
                return Ok(None);
            };
            // The permit is held until here even if the client has gone meanwhile.
            let mut response = reply?.into_response_with(permit);
            if let Some(tag) = tag {
                response.headers_mut().insert(header::ETAG, tag);
            }
            if let Some(dropped) = plans::dropped(&shared) {
                response.headers_mut().insert(plans::DROPPED, dropped);
            }
            Ok(Some(response))
        };
        match blocking(work).await? {
            Some(response) => return Ok(response),
            None => external::resolve(&call.api, &call.caller).await?,
        }
    }
}

/// The credentials in the headers. `basic_allowed` is the refusal of passwords, if they are off.
fn credentials(
    api: &Api,
    headers: &HeaderMap,
    basic_allowed: Result<(), Failure>,
) -> Result<Option<Credentials>, Failure> {
    match api.node.auth().and_then(|_| external::bearer(headers)) {
        Some(token) => Ok(Some(token)),
        None => basic_allowed.and_then(|()| login::basic(headers)),
    }
}

/// Logs a request in, and checks that it may use a route. `user` receives the name for the audit
/// trail, also after a refusal.
async fn enter(
    api: &Arc<Api>,
    credentials: Option<Credentials>,
    peer: Peer,
    access: Access,
    vhost: Option<String>,
    user: &mut String,
) -> Result<Caller, Failure> {
    let credentials = credentials.ok_or_else(login::failed)?;
    leveret_auth::printable_name(&credentials.0).clone_into(user);
    let caller = match api.node.auth() {
        Some(auth) => external::log_in(api, &auth, credentials, peer, vhost.clone()).await?,
        None => log_in(api, credentials, peer).await?,
    };
    user.clone_from(&caller.name);
    loop {
        let (shared, user, vhost) = (Arc::clone(api), caller.clone(), vhost.clone());
        let work = move || check(&user, access, vhost.as_deref(), &shared.metadata.topology());
        let checked = blocking(work).await;
        if !caller.has_unresolved() {
            return checked.map(|()| caller);
        }
        external::resolve(api, &caller).await?;
    }
}

/// Limits the health checks that run at once for callers without a login. Each occupies a blocking
/// thread and walks all connections. The check that waits for other nodes has its own limit, so
/// that a hung peer does not delay the readiness probes.
fn probe_permits(path: &str) -> &'static Semaphore {
    static LOCAL: Semaphore = Semaphore::const_new(2);
    static CLUSTER_WIDE: Semaphore = Semaphore::const_new(2);
    if path.ends_with("/reached-target-cluster-size") {
        &CLUSTER_WIDE
    } else {
        &LOCAL
    }
}

/// Logs in a request that has no entry in the route table.
async fn admit(
    api: &Arc<Api>,
    request: &Parts,
    access: Access,
    basic_allowed: Result<(), Failure>,
) -> Result<Caller, Failure> {
    let Some(peer) = request.extensions.get::<Peer>().copied() else {
        return Err(Failure::new(
            500,
            "internal_server_error",
            "no peer address",
        ));
    };
    let credentials = credentials(api, &request.headers, basic_allowed)?;
    enter(api, credentials, peer, access, None, &mut String::new()).await
}

/// Serves a static document. If there is a `guard`, the request must log in to it first.
async fn reference(
    guard: Option<Arc<Api>>,
    request: Request,
    serve: impl FnOnce(&HeaderMap) -> Response<Body> + Send + 'static,
) -> Response<Body> {
    let (request, _) = request.into_parts();
    let Some(api) = guard else {
        return serve(&request.headers);
    };
    let basic_allowed = restrictions::check_basic_auth(&api.config().restrictions.api);
    if let Err(failure) = admit(&api, &request, Access::Any, basic_allowed).await {
        return failure.into_response();
    }
    let work = move || Ok(serve(&request.headers));
    blocking(work).await.unwrap_or_else(Failure::into_response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliveness_test_and_posts_are_not_read_only() {
        let waits = |route: &&Route| !is_read_only(route, "GET");
        let waiting: Vec<&str> = ROUTES.iter().filter(waits).map(|r| r.path).collect();
        assert_eq!(waiting, ["/aliveness-test/{vhost}"]);
        assert!(!ROUTES.iter().any(|route| is_read_only(route, "POST")));
    }
}
