//! Carries direct reply-to messages to the node of their consumer.

use std::borrow::Cow;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_cluster::METADATA_GROUP;
use leveret_queue::{EntryBuf, Message};

use crate::clients::reply_routes::Taken;
use crate::replicas::rpc::{Answer, PeerRpc, Request, Sending, code, kind};

/// Whether the direct reply-to consumer with this token exists.
#[cfg_attr(test, derive(Debug))]
pub(crate) struct HasReplyConsumer<'a>(pub &'a str);

impl<'a> Request<'a> for HasReplyConsumer<'a> {
    const CODE: u8 = code::HAS_REPLY_CONSUMER;
    const SENDING: Sending = Sending::Always;
    type Answer = bool;

    fn encode(&self) -> Option<(Vec<u8>, Bytes)> {
        Some((self.0.into(), Bytes::new()))
    }

    fn decode(body: &'a Bytes) -> Option<Self> {
        std::str::from_utf8(body).ok().map(HasReplyConsumer)
    }
}

/// A direct reply whose publisher needs the outcome, with its consumer's token.
#[cfg_attr(test, derive(Debug))]
pub(crate) struct DeliverReply<'a>(pub &'a str, pub Cow<'a, Message>);

impl<'a> Request<'a> for DeliverReply<'a> {
    const CODE: u8 = code::DELIVER_REPLY;
    const SENDING: Sending = Sending::Always;
    type Answer = Taken;

    fn encode(&self) -> Option<(Vec<u8>, Bytes)> {
        encode_reply(self.0, &self.1)
    }

    fn decode(body: &'a Bytes) -> Option<Self> {
        let (token, message) = decode_reply(body).ok()?;
        Some(DeliverReply(token, Cow::Owned(message)))
    }
}

impl Answer for Taken {
    fn encode(self) -> Vec<u8> {
        vec![self as u8]
    }

    fn decode(bytes: Bytes) -> Option<Taken> {
        let all = [Taken::Yes, Taken::Gone, Taken::No];
        all.into_iter().find(|taken| bytes[..] == [*taken as u8])
    }
}

impl PeerRpc {
    /// Sends a direct reply to its consumer's node, without acknowledgement.
    pub fn send_reply(&self, node: NodeId, token: &str, message: &Message) {
        if let Some((head, body)) = encode_reply(token, message) {
            self.push(node, kind::REPLY, METADATA_GROUP, head, Some(body));
        }
    }
}

/// Encodes a direct reply for another node: `length u8, token`, and the message. Returns `None` if
/// the token is too long.
fn encode_reply(token: &str, message: &Message) -> Option<(Vec<u8>, Bytes)> {
    let mut head = vec![u8::try_from(token.len()).ok()?];
    head.extend_from_slice(token.as_bytes());
    Some((head, Bytes::copy_from_slice(message.op_bytes())))
}

/// Decodes a direct reply into its token and message.
pub(crate) fn decode_reply(body: &Bytes) -> Result<(&str, Message), &'static str> {
    const SHORT: &str = "truncated direct reply";
    let (length, rest) = body.split_first().ok_or(SHORT)?;
    let (token, message) = rest.split_at_checked(usize::from(*length)).ok_or(SHORT)?;
    let token =
        std::str::from_utf8(token).map_err(|_| "the token of a direct reply is not UTF-8")?;
    let entry = EntryBuf::shared(body.clone());
    let start = body.len() - message.len();
    let message = Message::in_buffer(&entry, start..body.len());
    Ok((
        token,
        message.ok_or("a direct reply has a malformed message")?,
    ))
}
