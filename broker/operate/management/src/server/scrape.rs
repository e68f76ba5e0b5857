//! Answers a request for metrics, after a login if the configuration asks for one.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Response, header};

use super::{admit, blocking};
use crate::api::Api;
use crate::login::Access;
use crate::metrics::{self, Scope};
use crate::reply::{Failure, typed};
use crate::{external, text};

pub(super) async fn scrape(api: Arc<Api>, scope: Scope, request: Request) -> Response<Body> {
    let (request, _) = request.into_parts();
    let mut response = match render_metrics(&api, scope, &request).await {
        Ok(text) => typed(200, "text/plain; version=0.0.4", text),
        Err(failure) => return failure.into_response(),
    };
    let headers = response.headers_mut();
    headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    if accepts_gzip(&request) {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// Whether `Accept-Encoding` names `gzip`, with a weight above 0 (RFC 9110, section 12.5.3).
fn accepts_gzip(request: &Parts) -> bool {
    let values = request.headers.get_all(header::ACCEPT_ENCODING).iter();
    let mut codings = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    codings.any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        let weight = weight.split_once('=').map(|(_, q)| q.trim().parse::<f32>());
        name.trim().eq_ignore_ascii_case("gzip") && matches!(weight, Some(Ok(q)) if q > 0.0)
    })
}

/// Starts again if the user's backend must first be asked about a virtual host.
async fn render_metrics(api: &Arc<Api>, scope: Scope, request: &Parts) -> Result<Body, Failure> {
    let mut caller = None;
    if api.config().restrictions.metrics_need_login {
        caller = Some(admit(api, request, Access::Monitor, Ok(())).await?);
    }
    loop {
        let permit = match scope {
            Scope::PerObject | Scope::Detailed => api.scrape_permit().await,
            Scope::Aggregated | Scope::Memory => None,
        };
        let query = text::query(request.uri.query().unwrap_or_default());
        let (shared, user) = (Arc::clone(api), caller.clone());
        let is_compressed = accepts_gzip(request);
        let work = move || {
            let mut pieces = metrics::pieces(&shared, scope, &query, user.as_ref());
            if scope == Scope::Detailed {
                pieces = metrics::queue_filter::apply(&shared, &query, pieces)?;
            }
            if is_compressed {
                return Ok(pieces.into_gzip_body(permit));
            }
            Ok(pieces.into_body(permit))
        };
        let body = blocking(work).await?;
        let Some(unresolved) = caller.as_ref().filter(|caller| caller.has_unresolved()) else {
            return Ok(body);
        };
        drop(body);
        external::resolve(api, unresolved).await?;
    }
}
