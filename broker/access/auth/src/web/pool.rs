//! hyper's pooled HTTP client, over the broker's own TLS client.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::{Request, Response, Uri};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tower_service::Service;

use super::Tls;

/// Largest response body.
const BODY_BYTES_MAX: usize = 1 << 20;
/// Limit on the idle connections to one origin.
const IDLE_MAX: usize = 64;
/// The age at which all connections are replaced, so that new addresses and certificates apply.
const AGE_MAX: Duration = Duration::from_secs(60);

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// Opens the connections of a pool.
#[derive(Clone)]
struct Dialer {
    tls: Tls,
    timeout: Duration,
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (Dialer { tls, timeout }, mut tcp) = (self.clone(), HttpConnector::new());
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(timeout));
        Box::pin(async move {
            let socket = tcp.call(uri.clone()).await?.into_inner();
            if uri.scheme_str() == Some("http") {
                return Ok(TokioIo::new(Box::new(socket) as Box<dyn Stream>));
            }
            let (tls, host) = (
                tls?,
                uri.host().unwrap_or_default().trim_matches(['[', ']']),
            );
            let stream = tokio::time::timeout(timeout, tls.handshake(socket, host)).await;
            let stream = stream.map_err(|_| "the TLS handshake timed out")??;
            Ok(TokioIo::new(Box::new(stream) as Box<dyn Stream>))
        })
    }
}

type Pooled = Client<Dialer, Full<Bytes>>;

impl Dialer {
    fn client(&self) -> Pooled {
        Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(AGE_MAX)
            .pool_max_idle_per_host(IDLE_MAX)
            .build(self.clone())
    }
}

/// The connections of one backend or provider.
pub(crate) struct Pool {
    dialer: Dialer,
    /// The client, and when it was built.
    current: Mutex<(Pooled, Instant)>,
}

/// The innermost cause. hyper's own errors name only the step that failed.
fn cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), cause)
}

impl Pool {
    /// `timeout` limits a TCP connect, and a TLS handshake.
    pub(crate) fn new(tls: Tls, timeout: Duration) -> Arc<Pool> {
        let dialer = Dialer { tls, timeout };
        let current = Mutex::new((dialer.client(), Instant::now()));
        Arc::new(Pool { dialer, current })
    }

    pub(super) fn tls(&self) -> &Tls {
        &self.dialer.tls
    }

    fn client(&self) -> Pooled {
        let mut current = self.current.lock();
        if current.1.elapsed() >= AGE_MAX {
            *current = (self.dialer.client(), Instant::now());
        }
        current.0.clone()
    }

    /// Sends one request, and reads the whole response. The caller bounds the time.
    pub(super) async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, String> {
        let request = request.map(Full::new);
        let response = match self.client().request(request.clone()).await {
            // A server may close an idle connection just as it is reused. Retry on a new one.
            Err(error) if !error.is_connect() => self.dialer.client().request(request).await,
            response => response,
        };
        let (head, body) = response.map_err(|error| cause(&error))?.into_parts();
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
        let body = body.map_err(|error| cause(&*error))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}
