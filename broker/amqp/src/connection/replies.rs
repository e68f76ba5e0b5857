//! Direct replies to consumers on other nodes, in confirm mode: their confirms wait for what those nodes say.
//!
//! The connection goes on meanwhile. A reply that was not taken comes back before its confirm, or is refused.

use std::sync::Arc;

use leveret_node::Taken;
use leveret_node::pending_reply::{Answer, Question, Ticket};
use leveret_queue::Message;

use super::confirms::Pending;
use super::core::Core;
use crate::channel::put_return;

/// What a reply counts at least of the bytes that a connection may have unconfirmed: so few connections cannot use up the questions
/// that a node may have open.
const REPLY_BYTES_MIN: usize = 4 << 10;

/// A reply that is on its way.
#[derive(Debug)]
pub struct SentReply {
    /// The publisher's channel.
    pub channel: u16,
    /// The tag of its confirm.
    pub tag: u64,
    /// What comes back if it is not taken: a mandatory one.
    pub mandatory: Option<Message>,
    /// Its consumer's node was asked with this.
    pub ticket: Arc<Ticket>,
}

impl Core {
    /// Sends a reply to the node `home`. Its confirm, which is noted already, waits for the answer.
    pub fn send_reply(
        &mut self,
        home: u64,
        token: &str,
        message: Message,
        confirm: (u16, u64),
        mandatory: bool,
    ) {
        let ticket = Ticket::new(Question::Reply, Arc::clone(&self.outbox));
        if let Some(answer) = self.node.deliver_reply_for(home, token, &message, &ticket) {
            ticket.set(answer);
        }
        self.batch.bytes += message.encoded_len().max(REPLY_BYTES_MIN);
        self.batch.replies.push(SentReply {
            channel: confirm.0,
            tag: confirm.1,
            mandatory: mandatory.then_some(message),
            ticket,
        });
    }

    /// All replies of a batch are answered: those that were not taken come back, or are refused.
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
            self.counts.unroutable(returned);
            self.missed.push((reply.channel, returned));
            if let Some(message) = reply.mandatory {
                put_return(self, reply.channel, message.content());
            } else if taken == Taken::No {
                pending.nacks.push(reply.tag);
            }
        }
        pending.nacks.sort_unstable();
    }
}
