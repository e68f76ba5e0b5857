//! Cross-origin requests to the API, from the origins in `management.cors.allow_origins`.

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, ALLOW,
    ORIGIN, VARY,
};
use axum::http::{HeaderMap, HeaderValue, Method, Request};
use leveret_config::internal::CorsSettings;

/// Marks a request from an allowed origin, which may change things.
#[derive(Clone, Copy)]
pub(crate) struct AllowedOrigin;

/// The CORS headers for the response to one request.
pub(crate) struct Grant(HeaderMap);

impl Grant {
    pub fn of<B>(settings: &CorsSettings, request: &mut Request<B>) -> Grant {
        let mut headers = HeaderMap::new();
        if !settings.origins.is_empty() {
            headers.insert(VARY, ORIGIN.into());
        }
        let is_allowed = |origin: &&HeaderValue| {
            let mut all = settings.origins.iter();
            all.any(|allowed| {
                allowed == "*" || allowed.as_bytes().eq_ignore_ascii_case(origin.as_bytes())
            })
        };
        if let Some(origin) = request.headers().get(ORIGIN).filter(is_allowed) {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            headers.insert(
                ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
            if request.method() == Method::OPTIONS {
                headers.insert(ACCESS_CONTROL_MAX_AGE, settings.max_age_s.into());
                if let Some(asked) = request.headers().get(ACCESS_CONTROL_REQUEST_HEADERS) {
                    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, asked.clone());
                }
            }
            request.extensions_mut().insert(AllowedOrigin);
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
