//! Ends the node's *turns*, in which the submissions of its connections share batches.

use std::sync::Arc;

use leveret_replication::session::GroupSession;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The sessions that have an open batch.
#[derive(Default)]
pub(crate) struct Turns {
    waiting: Mutex<Vec<Arc<GroupSession>>>,
    wakeup: Notify,
}

impl Turns {
    /// Has [`Turns::run`] end the session's turn.
    pub(crate) fn await_end(&self, session: &Arc<GroupSession>) {
        let mut waiting = self.waiting.lock();
        waiting.push(Arc::clone(session));
        if waiting.len() == 1 {
            self.wakeup.notify_one();
        }
    }

    /// Ends each turn once the connections that are ready have run.
    pub(super) async fn run(&self) {
        let mut sessions = Vec::new();
        loop {
            self.wakeup.notified().await;
            tokio::task::yield_now().await;
            std::mem::swap(&mut sessions, &mut self.waiting.lock());
            for session in sessions.drain(..) {
                session.end_turn();
            }
        }
    }
}
