//! Reads the body of a request, within limits on its size and its time.

use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::header;
use bytes::Bytes;
use http_body_util::BodyExt;
use tokio::time::timeout;

use crate::reply::Failure;

/// How long a client may take for a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the rest of a refused body may pause.
const DISCARD_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the rest of a refused body is read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// The body; it is read whole, or the request is refused. A `Content-Length` above `bytes_max` is
/// refused before any of the body has arrived.
pub(super) async fn body_of(request: Request, bytes_max: usize) -> Result<Bytes, Failure> {
    let awaits_continue = request.headers().contains_key(header::EXPECT);
    let mut body = request.into_body();
    let is_too_long = body.size_hint().lower() > bytes_max as u64;
    if !is_too_long {
        let read = timeout(BODY_TIMEOUT, read(&mut body, bytes_max)).await;
        let late = |_| Failure::new(408, "timeout", "the body did not come in time");
        if let Some(bytes) = read.map_err(late)?? {
            return Ok(bytes);
        }
    }
    // Reading would invite the body of a client that has not begun to send it.
    if !(is_too_long && awaits_continue) {
        leveret_host::spawn(timeout(DISCARD_TIMEOUT, discard(body)));
    }
    Err(Failure::bad_request(
        "Exceeded HTTP request body size limit",
    ))
}

/// Returns `None` if the body exceeds `bytes_max`.
async fn read(body: &mut Body, bytes_max: usize) -> Result<Option<Bytes>, Failure> {
    let mut bytes = Vec::with_capacity(body.size_hint().lower() as usize);
    while let Some(frame) = body.frame().await {
        let broken = |_| Failure::bad_request("the request's body is incomplete or malformed");
        let data = frame.map_err(broken)?.into_data().unwrap_or_default();
        if bytes.len() + data.len() > bytes_max {
            return Ok(None);
        }
        bytes.extend_from_slice(&data);
    }
    Ok(Some(bytes.into()))
}

/// Reads and drops a refused body. Most clients send all of it before they read the response, which
/// they would lose if the connection were reset.
async fn discard(mut body: Body) {
    while let Ok(Some(Ok(_))) = timeout(DISCARD_IDLE_TIMEOUT, body.frame()).await {}
}
