//! Lets a Raft request replace the timeout that openraft puts around it.
//!
//! openraft abandons a heartbeat after one heartbeat interval, and a vote after the shortest
//! election timeout. Both are fixed when a group starts, and are shorter than a long round trip or
//! a slow sync. The runtime therefore gives openraft a [`Timeout`], which does not expire while the
//! request inside it runs under [`with_own_timeout`].

use std::cell::Cell;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

/// Timeout of a heartbeat. The next one follows before the follower's lease of 800 ms expires.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(600);
/// Timeout of a vote request. The voter may need four syncs, and a late vote does no harm.
pub const VOTE_TIMEOUT: Duration = Duration::from_secs(30);

thread_local! {
    /// The future that was just polled on this thread waits under its own timeout.
    static HAS_OWN_TIMEOUT: Cell<bool> = const { Cell::new(false) };
}

/// Runs `request`, which must end by itself, and suspends the enclosing [`Timeout`] meanwhile.
pub async fn with_own_timeout<F: Future>(request: F) -> F::Output {
    let mut request = pin!(request);
    poll_fn(|context| {
        let polled = request.as_mut().poll(context);
        HAS_OWN_TIMEOUT.set(polled.is_pending());
        polled
    })
    .await
}

/// A future that fails when its timer expires, unless it waits in [`with_own_timeout`].
pub struct Timeout<F, T> {
    future: Pin<Box<F>>,
    timer: Pin<Box<T>>,
}

impl<F, T> Timeout<F, T> {
    /// `timer` is the runtime's own timeout around a future that never completes.
    pub fn new(future: F, timer: T) -> Self {
        Timeout {
            future: Box::pin(future),
            timer: Box::pin(timer),
        }
    }
}

impl<F: Future, T: Future<Output = Result<Infallible, E>>, E> Future for Timeout<F, T> {
    type Output = Result<F::Output, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        HAS_OWN_TIMEOUT.set(false);
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        if HAS_OWN_TIMEOUT.take() {
            return Poll::Pending;
        }
        let expired = self.timer.as_mut().poll(context);
        expired.map(|result| result.map(|never| match never {}))
    }
}

#[cfg(test)]
mod tests {
    use openraft::rt::AsyncRuntime;
    use tokio::time::sleep;

    use super::*;
    use crate::raft::runtime::NodeRuntime;

    #[tokio::test(start_paused = true)]
    async fn timeout_is_suspended_only_while_a_request_has_its_own() {
        let (short, long) = (Duration::from_millis(150), Duration::from_secs(5));
        let own = || with_own_timeout(sleep(long));
        assert!(NodeRuntime::timeout(short, sleep(long)).await.is_err());
        assert!(NodeRuntime::timeout(short, own()).await.is_ok());
        let both = async {
            own().await;
            sleep(long).await;
        };
        assert!(NodeRuntime::timeout(short, both).await.is_err());
    }
}
