//! A timer that wakes its connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret_node::session::ClientSession;

pub(crate) struct Timer(Arc<AtomicBool>);

impl Timer {
    pub fn start(length: Duration, client: &ClientSession) -> Timer {
        let timer = Timer(Arc::default());
        let (is_over, outbox) = (Arc::clone(&timer.0), Arc::clone(client.outbox()));
        leveret_host::spawn(async move {
            tokio::time::sleep(length).await;
            is_over.store(true, Ordering::Release);
            outbox.wake();
        });
        timer
    }

    pub fn is_over(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}
