//! Lets several workers admit the publishes that one peer forwards.
//!
//! One task reads a `session` connection. While the node has several active workers, that task
//! passes a large batch to the *inbox* of its group, which has a task of its own. A busy group then
//! does not delay the others. A small batch costs less than the handover, so the reader admits it.
//!
//! The frames of a group keep their order, and a frame of the barrier group follows all earlier
//! ones. To the sessions, a frame in an inbox is still in flight, and is lost with its connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use leveret_cluster::wire::frame::Frame;
use leveret_cluster::wire::sender::BARRIER_GROUP;
use leveret_host::sync::WaitMutex;
use leveret_queue::SessionId;
use litemap::LiteMap;
use tokio::sync::{Notify, mpsc};

use super::frames::Forwarded;
use super::parts::Parts;
use crate::base::scaling::active_workers;
use crate::replicas::rpc::kind;

/// The size from which a frame goes to an empty inbox.
const LARGE_BYTES: usize = 16 << 10;
/// The frames of one inbox at which the reader waits. The peer's budget bounds their bytes.
const FRAMES_MAX: usize = 256;

/// The inboxes of one connection, by group.
#[derive(Default)]
pub(super) struct Inboxes(LiteMap<u16, Inbox>);

struct Inbox {
    sender: mpsc::Sender<Forwarded>,
    shared: Arc<Shared>,
}

struct Shared {
    /// The frames that wait or are being admitted.
    unfinished: AtomicUsize,
    emptied: Notify,
    /// Whether the connection lasts. The task holds this lock while it admits a frame.
    is_open: WaitMutex<bool>,
}

impl Inboxes {
    /// Takes a frame for an inbox, or returns it once the caller may handle it.
    pub(super) async fn offer(
        &mut self,
        parts: &Parts,
        session: SessionId,
        frame: Frame,
    ) -> Result<Option<Frame>, &'static str> {
        let group = frame.header.group;
        let busy = self.0.get(&group).filter(|inbox| !inbox.is_empty());
        if frame.header.kind != kind::TO_LEADER {
            if group == BARRIER_GROUP {
                self.drain().await;
            } else if let Some(inbox) = busy {
                inbox.drain().await;
            }
            return Ok(Some(frame));
        }
        let is_large = frame.body.len() >= LARGE_BYTES;
        if busy.is_none() && !(is_large && active_workers(&parts.base.config) > 1) {
            return Ok(Some(frame));
        }
        leveret_host::reached("a forwarded batch goes to the inbox of its group");
        let forwarded = Forwarded::decode(parts, &frame)?;
        let inbox = self.0.entry(group);
        let inbox = inbox.or_insert_with(|| Inbox::start(parts, session));
        inbox.shared.unfinished.fetch_add(1, Ordering::AcqRel);
        // The inbox's task ends first only when the runtime shuts down.
        let _ = inbox.sender.send(forwarded).await;
        Ok(None)
    }

    /// Waits until all frames that were taken are admitted.
    pub(super) async fn drain(&self) {
        for inbox in self.0.values() {
            inbox.drain().await;
        }
    }
}

impl Inbox {
    fn start(parts: &Parts, session: SessionId) -> Inbox {
        let (sender, mut frames) = mpsc::channel::<Forwarded>(FRAMES_MAX);
        let shared = Arc::new(Shared {
            unfinished: AtomicUsize::new(0),
            emptied: Notify::new(),
            is_open: WaitMutex::new(true),
        });
        let base = Arc::clone(&parts.base);
        let state = Arc::clone(&shared);
        leveret_host::spawn(async move {
            while let Some(forwarded) = frames.recv().await {
                {
                    let is_open = state.is_open.lock();
                    if !*is_open {
                        return;
                    }
                    forwarded.admit(session, base.now_ms());
                }
                if state.unfinished.fetch_sub(1, Ordering::AcqRel) == 1 {
                    state.emptied.notify_one();
                }
            }
        });
        Inbox { sender, shared }
    }

    fn is_empty(&self) -> bool {
        self.shared.unfinished.load(Ordering::Acquire) == 0
    }

    async fn drain(&self) {
        while !self.is_empty() {
            self.shared.emptied.notified().await;
        }
    }
}

impl Drop for Inbox {
    /// No frame of this connection may be admitted after one of the connection that replaces it.
    fn drop(&mut self) {
        *self.shared.is_open.lock() = false;
    }
}
