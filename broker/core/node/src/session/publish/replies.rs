//! Direct replies, published in confirm mode, whose consumer is on another node.
//!
//! The confirm waits for that node's answer while the connection keeps processing input. A reply
//! that is not accepted is returned ahead of its confirm if it is mandatory. Otherwise it is
//! nacked, unless its consumer is gone.

use std::sync::Arc;

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::NodeId;
use leveret_queue::Message;

use super::{Pending, SentReply};
use crate::Taken;
use crate::clients::pending_reply::{Answer, PendingReply, Question};
use crate::session::ClientSession;

/// Minimum bytes that a reply counts against the in-flight limit, so that a few connections cannot
/// use up the requests that a node may have outstanding.
const REPLY_BYTES_MIN: usize = 4 << 10;

impl ClientSession {
    /// Sends a reply to node `home`. The caller has recorded its confirm, which waits for that
    /// node's answer.
    pub fn send_reply(
        &mut self,
        home: NodeId,
        token: &str,
        message: Message,
        confirm: (u16, u64),
        mandatory: bool,
    ) {
        let ticket = PendingReply::new(Question::Reply, Arc::clone(&self.outbox));
        if let Some(answer) = self
            .parts
            .peers
            .deliver_reply_for(home, token, &message, &ticket)
        {
            ticket.set(answer);
        }
        self.publisher.batch.bytes += message.encoded_len().max(REPLY_BYTES_MIN);
        self.publisher.batch.replies.push(SentReply {
            channel: confirm.0,
            tag: confirm.1,
            mandatory: mandatory.then_some(message),
            ticket,
        });
    }

    /// Returns or nacks the replies of `pending` that were not accepted. All of them have been
    /// answered.
    pub(super) fn settle_replies(&mut self, pending: &mut Pending) {
        for reply in pending.replies.drain(..) {
            let taken = match reply.ticket.get() {
                Some(Answer::Replied(taken)) => taken,
                _ => Taken::No,
            };
            if taken == Taken::Yes {
                continue;
            }
            let returned = reply.mandatory.is_some();
            self.stats.counts.unroutable(returned);
            self.stats.missed_replies.push((reply.channel, returned));
            if let Some(message) = reply.mandatory {
                let (publish, reason) = ((reply.channel, reply.tag), ReplyCode::NoRoute.name());
                self.publisher
                    .returns
                    .hold(publish, reason, message.content());
            } else if taken == Taken::No {
                pending.nacks.push(reply.tag);
            }
        }
        pending.nacks.sort_unstable();
    }
}
