//! Carries direct reply-to messages to the node of their consumer.

use std::borrow::Cow;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_cluster::METADATA_GROUP;
use leveret_queue::{EntryBuf, Message};

use crate::replicas::rpc::{OnResponse, PeerRequest, PeerRpc, kind};

impl PeerRpc {
    /// Sends a direct reply to its consumer's node, without acknowledgement.
    pub fn send_reply(&self, node: NodeId, token: &str, message: &Message) {
        if let Some((head, body)) = encode_reply(token, message) {
            self.push(node, kind::REPLY, METADATA_GROUP, head, Some(body));
        }
    }

    /// Sends a direct reply to its consumer's node. The callback learns whether the consumer took
    /// it.
    pub fn deliver_reply(&self, node: NodeId, token: &str, message: &Message, on_done: OnResponse) {
        let message = Cow::Borrowed(message);
        self.send(node, &PeerRequest::DeliverReply { token, message }, on_done);
    }
}

/// Encodes a direct reply for another node: `length u8, token`, and the message. Returns `None` if
/// the token is too long.
pub(super) fn encode_reply(token: &str, message: &Message) -> Option<(Vec<u8>, Bytes)> {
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
