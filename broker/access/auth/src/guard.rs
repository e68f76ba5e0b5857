//! Bounds and counts the requests to one backend.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::backend::{Denial, failed};

/// The default timeout. It is half of the default `handshake_timeout`, so that the next backend of
/// a chain is still tried, and the client is told of a refusal.
const TIMEOUT_MS: u64 = 5_000;
const TIMEOUT_MS_MAX: u64 = leveret_config::BACKEND_TIMEOUT_MS_MAX;

/// The configured timeout, within its bound.
pub(crate) fn timeout(configured_ms: Option<u64>) -> Duration {
    Duration::from_millis(configured_ms.unwrap_or(TIMEOUT_MS).min(TIMEOUT_MS_MAX))
}

/// The outcomes of one backend's logins and permission checks since the node started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackendStatus {
    /// `ldap`, `http`, `oauth2`, `sso`, or `cache` for the answers that the cache had.
    pub backend: &'static str,
    /// Requests that it allowed.
    pub allowed: u64,
    /// Requests that it refused.
    pub refused: u64,
    /// Requests that got no usable answer.
    pub failed: u64,
    /// The reason, if the latest request failed.
    pub failure: Option<String>,
}

/// The timeout, the limit on requests in flight, and the counters of one backend.
pub(crate) struct Guard {
    timeout: Duration,
    permits: Semaphore,
    status: Mutex<BackendStatus>,
}

impl Guard {
    pub(crate) fn new(
        backend: &'static str,
        timeout: Duration,
        in_flight_max: usize,
    ) -> Arc<Guard> {
        Arc::new(Guard {
            timeout,
            permits: Semaphore::new(in_flight_max.min(Semaphore::MAX_PERMITS)),
            status: Mutex::new(BackendStatus {
                backend,
                ..BackendStatus::default()
            }),
        })
    }

    /// Runs one request. The wait for a permit counts towards the timeout.
    pub(crate) async fn run<T>(
        &self,
        request: impl Future<Output = Result<T, Denial>>,
    ) -> Result<T, Denial> {
        let permitted = async {
            let _permit = self.permits.acquire().await;
            request.await
        };
        let result = tokio::time::timeout(self.timeout, permitted).await;
        let ms = self.timeout.as_millis();
        self.count(result.unwrap_or_else(|_| Err(failed(format!("no answer within {ms} ms")))))
    }

    /// Counts a result, and names the backend in a failure.
    pub(crate) fn count<T>(&self, result: Result<T, Denial>) -> Result<T, Denial> {
        let mut status = self.status.lock();
        let (backend, was_failing) = (status.backend, status.failure.take().is_some());
        match &result {
            Ok(_) => status.allowed += 1,
            Err(Denial::Refused(_) | Denial::Throttled) => status.refused += 1,
            Err(Denial::Failed(reason)) => {
                status.failed += 1;
                status.failure = Some(reason.clone());
                if !was_failing {
                    tracing::warn!(
                        backend,
                        reason,
                        "an authentication backend failed; open connections keep their \
                         permissions, but new logins and permissions that need it are refused. \
                         Check the server and the backend's settings"
                    );
                }
                return Err(failed(format!("the {backend} backend failed: {reason}")));
            }
        }
        if was_failing {
            tracing::info!(backend, "an authentication backend answers again");
        }
        result
    }

    pub(crate) fn status(&self) -> BackendStatus {
        self.status.lock().clone()
    }
}
