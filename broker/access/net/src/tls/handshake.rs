//! Runs the cryptography of TLS handshakes on a bounded number of threads other than the workers.
//!
//! A handshake holds a thread only while it computes, so silent clients delay no other client.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::TlsState;
use super::sessions::Resumption;

/// Signals that a handshake's socket is ready.
#[derive(Default)]
struct Readiness(Notify);

impl Wake for Readiness {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// The handshakes of a set of listeners.
#[derive(Debug)]
pub(crate) struct Handshakes {
    /// Permits for the first step, which signs.
    starting: Semaphore,
    /// Permits for later steps, so that a started handshake does not queue behind all new ones.
    finishing: Semaphore,
}

impl Handshakes {
    /// Allows each kind of step on half of the cores. The workers have the other half.
    pub(crate) fn new() -> Self {
        let threads = (leveret_host::machine::cores() / 2).max(1);
        Self {
            starting: Semaphore::new(threads),
            finishing: Semaphore::new(threads),
        }
    }

    /// Performs the server's side of a handshake. Returns `None` once it has waited for the client
    /// for `limit` in total.
    pub(crate) async fn accept<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
        &self,
        stream: S,
        state: &TlsState,
        limit: Duration,
    ) -> io::Result<Option<TlsStream<S>>> {
        let mut deadline = Instant::now() + limit;
        let hello = LazyConfigAcceptor::new(Acceptor::default(), stream);
        let Ok(hello) = timeout_at(deadline, hello).await else {
            return Ok(None);
        };
        let hello = hello?;
        // The files may have been reloaded while the client has delayed its hello.
        let acceptor = state.for_name(hello.client_hello().server_name());
        let chain = Arc::new(OnceLock::new());
        let mut config = acceptor.config.clone();
        if let Some(sessions) = &acceptor.sessions {
            config.session_storage = Arc::new(Resumption {
                sessions: Arc::clone(sessions),
                verifier: Arc::clone(&acceptor.verifier),
                chain: Arc::clone(&chain),
            });
        }
        let start = move || hello.into_stream(Arc::new(config));
        let mut handshake = compute(&self.starting, &mut deadline, start).await?;
        let readiness = Arc::new(Readiness::default());
        loop {
            let waker = Waker::from(Arc::clone(&readiness));
            let step = move || {
                let polled = Pin::new(&mut handshake).poll(&mut Context::from_waker(&waker));
                (polled, handshake)
            };
            handshake = match compute(&self.finishing, &mut deadline, step).await? {
                (Poll::Ready(stream), _) => {
                    let stream = stream?;
                    let sent = stream.get_ref().1.peer_certificates();
                    chain.get_or_init(|| sent.unwrap_or_default().to_vec());
                    return Ok(Some(stream));
                }
                (Poll::Pending, handshake) => handshake,
            };
            if timeout_at(deadline, readiness.0.notified()).await.is_err() {
                return Ok(None);
            }
        }
    }
}

/// Runs `step` on another thread, and postpones `deadline` by the time that this takes.
async fn compute<T: Send + 'static>(
    permits: &Semaphore,
    deadline: &mut Instant,
    step: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let queued = Instant::now();
    let _permit = permits.acquire().await;
    let result = leveret_host::spawn_blocking(step).await;
    *deadline += queued.elapsed();
    result.map_err(io::Error::other)
}
