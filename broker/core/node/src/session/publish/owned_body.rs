//! Moves a large body that a protocol has assembled into its entry, instead of copying it.
//!
//! A publish borrows the body while it is checked and routed. The message is therefore enqueued
//! without it, in an entry of its own, which gets the buffer when the publish has returned.

use std::sync::Arc;

use leveret_bytes::GroupId;
use leveret_queue::entry::BodyBuffer;
use leveret_queue::{EntryBuilder, NewMessage};
use leveret_topology::QueueInfo;

use crate::session::{ClientSession, Encoder, Fault, Publish, SessionChannel};

/// The state of [`SessionChannel::publish_owned`]. It is `None` outside that call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::session) enum OwnedBody {
    None,
    /// The body of the current publish may be moved.
    Offered,
    /// This group's entry has the message, and waits for its body.
    Awaited(GroupId),
}

impl SessionChannel {
    /// Like [`SessionChannel::publish`], with `body` in place of that of `publish`. It may take the
    /// buffer if it succeeds.
    pub fn publish_owned(
        &mut self,
        client: &mut ClientSession,
        publish: &Publish<'_>,
        body: &mut BodyBuffer,
        out: &mut dyn Encoder,
    ) -> Result<(), Fault> {
        if body.len() >= BodyBuffer::LARGE_BYTES {
            client.publisher.owned_body = OwnedBody::Offered;
        }
        let published = self.publish(client, &Publish { body, ..*publish }, out);
        if let OwnedBody::Awaited(group) =
            std::mem::replace(&mut client.publisher.owned_body, OwnedBody::None)
            && let Some(entry) = &mut client.publisher.batch.part(group).entry
        {
            leveret_host::blocking::run_blocking(body.len(), || {
                entry.set_body(std::mem::take(body))
            });
        }
        published
    }
}

impl ClientSession {
    /// Enqueues a message whose body is offered. This must be the last step of its publish.
    #[cold]
    pub(super) fn enqueue_without_body(
        &mut self,
        queue: &Arc<QueueInfo>,
        message: &NewMessage<'_>,
        mark: Option<(u16, u64)>,
    ) {
        if self.publisher.batch.part(queue.group).entry.is_some() {
            self.submit_full_entry(queue.group);
        }
        self.publisher.batch.group(queue.group).entry = Some(EntryBuilder::default());
        self.enqueue(
            std::slice::from_ref(queue),
            &NewMessage {
                body: &[],
                ..*message
            },
            mark,
        );
        self.publisher.owned_body = OwnedBody::Awaited(queue.group);
    }
}
