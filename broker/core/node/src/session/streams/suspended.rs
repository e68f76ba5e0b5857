//! Takes a waiting request out of its session, so that the connection can make further requests.

use std::sync::Arc;

use leveret_topology::QueueInfo;

use super::Inbox;
use crate::clients::pending_reply::Asked;
use crate::session::{ClientSession, SessionChannel};

/// What the session keeps between two runs of one request. Dropping it abandons the request.
#[derive(Debug, Default)]
pub struct SuspendedRequest {
    asked: Asked,
    discarding: Option<Box<leveret_audit::Pending>>,
    /// The channel keeps this index reserved.
    attaching: Option<(u32, Arc<QueueInfo>)>,
    inbox: Option<Arc<Inbox>>,
}

impl SuspendedRequest {
    /// Whether the session's current request has asked a stream's leader last.
    pub fn is_for_leader(client: &ClientSession) -> bool {
        client.request.asked.asks_leader()
    }

    /// Takes the current request, in place of [`ClientSession::end_request`].
    pub fn take(channel: &mut SessionChannel, client: &mut ClientSession) -> SuspendedRequest {
        if let Some((index, _)) = &channel.attaching {
            channel.consumers.reserve(*index);
        }
        SuspendedRequest {
            asked: std::mem::take(&mut client.request.asked),
            discarding: client.request.discarding.take(),
            attaching: channel.attaching.take(),
            inbox: channel.attaching_inbox.take(),
        }
    }

    /// Makes this the current request again. The session must have none.
    pub fn resume(self, channel: &mut SessionChannel, client: &mut ClientSession) {
        if let Some((index, _)) = &self.attaching {
            channel.consumers.unreserve(*index);
        }
        (client.request.asked, client.request.discarding) = (self.asked, self.discarding);
        (channel.attaching, channel.attaching_inbox) = (self.attaching, self.inbox);
    }

    /// Ends a resumed request, also one whose handler has not come back to its consumer.
    pub fn end(channel: &mut SessionChannel, client: &mut ClientSession) {
        (channel.attaching, channel.attaching_inbox) = (None, None);
        client.end_request();
    }

    /// Whether an answer is missing. Its arrival wakes the connection.
    pub fn is_waiting(&self) -> bool {
        self.asked.is_waiting()
    }

    /// Makes the next run of the request fail with 541, unless its answer has arrived.
    pub fn give_up(&mut self) {
        if self.is_waiting() {
            self.asked.give_up("the stream's leader does not answer");
        }
    }
}
