//! Cross-origin requests to the API, from the origins in `management.cors.allow_origins`.
//!
//! Only an origin that is listed by name may use the password that a browser remembers. Under `*`, a
//! page must send its own `Authorization` header.

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, ALLOW,
    CONTENT_TYPE, ORIGIN, VARY,
};
use axum::http::{HeaderMap, HeaderValue, Method, Request};
use leveret_config::internal::CorsSettings;

/// Marks a request from an allowed origin, which may change things.
#[derive(Clone, Copy)]
pub(crate) struct AllowedOrigin;

/// The CORS headers for the response to one request.
pub(crate) struct Grant(HeaderMap);

/// Whether a browser asks before it sends this change. It posts a form or plain text without asking,
/// and adds a remembered password.
fn needs_preflight<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    request.method() != Method::POST
        || content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/json"))
}

impl Grant {
    pub fn of<B>(settings: &CorsSettings, request: &mut Request<B>) -> Grant {
        let mut headers = HeaderMap::new();
        if !settings.origins.is_empty() {
            headers.insert(VARY, ORIGIN.into());
        }
        let is_listed = |origin: &[u8]| {
            let mut all = settings.origins.iter();
            all.any(|listed| listed.as_bytes().eq_ignore_ascii_case(origin))
        };
        let origin = request.headers().get(ORIGIN);
        let is_named = origin.is_some_and(|origin| is_listed(origin.as_bytes()));
        if let Some(origin) = origin.filter(|_| is_named || is_listed(b"*")) {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            if is_named {
                headers.insert(
                    ACCESS_CONTROL_ALLOW_CREDENTIALS,
                    HeaderValue::from_static("true"),
                );
            }
            if request.method() == Method::OPTIONS {
                headers.insert(ACCESS_CONTROL_MAX_AGE, settings.max_age_s.into());
                if let Some(asked) = request.headers().get(ACCESS_CONTROL_REQUEST_HEADERS) {
                    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, asked.clone());
                }
            }
            if is_named || needs_preflight(request) {
                request.extensions_mut().insert(AllowedOrigin);
            }
        }
        Grant(headers)
    }

    /// Adds the headers. A preflight is granted the methods of the response's `Allow`.
    pub fn add_to(self, response: &mut HeaderMap) {
        if self.0.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN)
            && let Some(methods) = response.get(ALLOW).cloned()
        {
            response.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
        }
        for (name, value) in &self.0 {
            response.append(name, value.clone());
        }
    }
}
