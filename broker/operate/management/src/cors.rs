//! Cross-origin requests to the API, from the origins in `management.cors.allow_origins`.
//!
//! Only an origin that is listed by name may use the password that a browser remembers. Under `*`, a
//! page must send its own `Authorization` header.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, ETAG, ORIGIN};
use axum::http::{HeaderValue, Method};
use axum::response::Response;
use leveret_config::CorsSettings;
use tower_http::cors::{AllowHeaders, AllowOrigin, Cors};
use tower_service::Service;

/// Marks a request from an allowed origin, which may change things.
#[derive(Clone, Copy)]
pub(crate) struct AllowedOrigin;

/// Whether a browser asks before it sends this change. It posts a form or plain text without asking,
/// and adds a remembered password.
fn needs_preflight(request: &Request) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    request.method() != Method::POST
        || content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/json"))
}

/// Passes a request to `router`, which is always ready, or answers its preflight.
pub(crate) async fn serve(
    settings: Arc<CorsSettings>,
    mut router: Router,
    mut request: Request,
) -> Result<Response, !> {
    let origin = request.headers().get(ORIGIN).map(HeaderValue::as_bytes);
    // `Cors` takes every `OPTIONS` for a preflight, but other clients expect the route's `Allow`.
    let asks_for_methods = request.method() == Method::OPTIONS && origin.is_none();
    if settings.origins.is_empty() || asks_for_methods || !request.uri().path().contains("/api/") {
        return router.call(request).await;
    }
    let is_listed = |origin: &[u8]| {
        let mut all = settings.origins.iter();
        all.any(|listed| listed.as_bytes().eq_ignore_ascii_case(origin))
    };
    let is_named = origin.is_some_and(is_listed);
    let is_allowed = is_named || origin.is_some() && is_listed(b"*");
    if is_named || is_allowed && needs_preflight(&request) {
        request.extensions_mut().insert(AllowedOrigin);
    }
    Cors::new(router)
        .allow_origin(AllowOrigin::predicate(move |_, _| is_allowed))
        .allow_credentials(is_named)
        .allow_methods([
            Method::GET,
            Method::HEAD,
            Method::PUT,
            Method::POST,
            Method::DELETE,
        ])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers([ETAG])
        .max_age(Duration::from_secs(settings.max_age_s))
        .call(request)
        .await
}
