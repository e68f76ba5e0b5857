//! Items of earlier releases that Leveret itself does not use: a timeout that a request can suspend.

#![doc(hidden)]

use std::cell::Cell;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

pub use crate::timeouts::{HEARTBEAT_TIMEOUT, VOTE_TIMEOUT};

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
