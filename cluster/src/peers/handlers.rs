//! The callbacks that serve each purpose of connection.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use leveret_bytes::NodeId;

use super::{Inbound, Link, PeerId, Status};
use crate::wire::hello::Purpose;

/// Handles the connections of one purpose.
pub trait Handler: Send + Sync + 'static {
    /// Serves an incoming connection. When the future ends, the connection closes and unsent frames
    /// are dropped, so it should run until [`Inbound::next`] yields no more frames. It must read
    /// promptly, because that call also processes the peer's heartbeats.
    fn serve(self: Arc<Self>, inbound: Inbound) -> BoxFuture<'static, ()>;

    /// Called when an outgoing connection is established, before any frame is read from it.
    fn connected(&self, _link: &Link) {}

    /// Called when an outgoing connection has ended.
    fn disconnected(&self, _link: &Link) {}

    /// Called when a peer reconnects while its previous connection of the same purpose still seems
    /// open. That connection's unread frames and its [`Handler::serve`] future have been dropped.
    fn replaced(&self, _peer: &PeerId) {}
}

/// A handler that discards all frames.
#[derive(Clone, Copy, Debug, Default)]
pub struct Nobody;

impl Handler for Nobody {
    fn serve(self: Arc<Self>, mut inbound: Inbound) -> BoxFuture<'static, ()> {
        // Keep reading, so that control frames are processed.
        Box::pin(async move { while let Ok(Some(_)) = inbound.next().await {} })
    }
}

/// Called with each heartbeat that comes, on the connection's task. Must not block.
pub type OnStatus = Box<dyn Fn(NodeId, &Status) + Send + Sync>;

/// The handlers of all purposes.
pub struct Handlers {
    /// The handler of [`Purpose::Raft`].
    pub raft: Arc<dyn Handler>,
    /// The handler of [`Purpose::Session`].
    pub session: Arc<dyn Handler>,
    /// The handler of [`Purpose::Stream`].
    pub stream: Arc<dyn Handler>,
    /// The handler of [`Purpose::Founding`].
    pub founding: Arc<dyn Handler>,
    /// The callback for peer statuses.
    pub on_status: OnStatus,
}

impl Default for Handlers {
    fn default() -> Self {
        Handlers {
            raft: Arc::new(Nobody),
            session: Arc::new(Nobody),
            stream: Arc::new(Nobody),
            founding: Arc::new(Nobody),
            on_status: Box::new(|_, _| ()),
        }
    }
}

impl Handlers {
    pub(super) fn of(&self, purpose: Purpose) -> &Arc<dyn Handler> {
        match purpose {
            Purpose::Raft => &self.raft,
            Purpose::Session => &self.session,
            Purpose::Stream => &self.stream,
            // Relay connections never reach a handler.
            Purpose::Founding | Purpose::Relay => &self.founding,
        }
    }
}
