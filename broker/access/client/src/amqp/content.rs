//! Reassembles messages from content frames, and splits messages into frames.

use leveret_amqp_codec::frame::{BODY, FRAME_END, HEADER};
use leveret_amqp_codec::{ContentHeaderRef, Method, ShortStr};

use super::{CHANNEL, Incoming, MESSAGE_BYTES_MAX};

/// The class id of `basic`.
const BASIC: u16 = 60;
/// Bytes of a frame around its payload.
const FRAME_OVERHEAD: usize = 8;
/// Largest allocation for a body before any of it has arrived.
const RESERVE_BYTES_MAX: usize = 1 << 20;

/// The properties and the body of a message.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Content {
    /// The encoded property flags and list.
    pub properties: Vec<u8>,
    /// The body.
    pub body: Vec<u8>,
}

/// A message for a consumer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Delivery {
    /// The delivery tag.
    pub tag: u64,
    /// Whether the message was delivered before, to any consumer.
    pub redelivered: bool,
    /// The exchange that the message was published to.
    pub exchange: ShortStr,
    /// The routing key that the message was published with.
    pub routing_key: ShortStr,
    /// The message.
    pub content: Content,
}

/// A message whose content frames are still arriving.
#[derive(Debug)]
pub struct PartialMessage {
    method: Method,
    /// The body size, once the header frame has arrived.
    size: Option<u64>,
    content: Content,
}

impl PartialMessage {
    /// Starts the message that `method` announces.
    pub fn new(method: Method) -> PartialMessage {
        PartialMessage {
            method,
            size: None,
            content: Content::default(),
        }
    }

    /// Adds the header frame. Returns whether the message is complete.
    ///
    /// # Errors
    /// The header is malformed or repeated, or the message is too large.
    pub fn header(&mut self, payload: &[u8], may_have_original: bool) -> Result<bool, String> {
        if self.size.is_some() {
            return Err("the peer sent two content headers for one message".to_owned());
        }
        let header = ContentHeaderRef::parse_from(payload, may_have_original);
        let header = header.map_err(|e| e.to_string())?;
        if header.body_size > MESSAGE_BYTES_MAX {
            return Err(format!(
                "the peer announced a message of {} bytes; the limit is {MESSAGE_BYTES_MAX}",
                header.body_size
            ));
        }
        self.size = Some(header.body_size);
        self.content.properties = header.properties.to_vec();
        let expected = usize::try_from(header.body_size).unwrap_or(RESERVE_BYTES_MAX);
        self.content.body.reserve(expected.min(RESERVE_BYTES_MAX));
        Ok(header.body_size == 0)
    }

    /// Adds a body frame. Returns whether the message is complete.
    ///
    /// # Errors
    /// The header is missing, or the body exceeds the size that it announced.
    pub fn body(&mut self, part: &[u8]) -> Result<bool, String> {
        let size = self
            .size
            .ok_or("the peer sent a message body before its content header")?;
        self.content.body.extend_from_slice(part);
        let received = self.content.body.len() as u64;
        if received > size {
            Err("a body is longer than its header declares".to_owned())
        } else {
            Ok(received == size)
        }
    }

    /// Returns the complete message.
    pub fn finish(self) -> Incoming {
        Incoming {
            channel: CHANNEL,
            method: self.method,
            content: Some(self.content),
        }
    }
}

/// Appends the header frame and the body frames that follow a `basic.publish`.
pub fn put(out: &mut Vec<u8>, channel: u16, properties: &[u8], body: &[u8], frame_max: u32) {
    let size = (body.len() as u64).to_be_bytes();
    let [class0, class1] = BASIC.to_be_bytes();
    let head = [class0, class1, 0, 0];
    put_frame(out, HEADER, channel, &[&head, &size, properties]);
    let part_max = (frame_max as usize).saturating_sub(FRAME_OVERHEAD).max(1);
    for part in body.chunks(part_max) {
        put_frame(out, BODY, channel, &[part]);
    }
}

fn put_frame(out: &mut Vec<u8>, kind: u8, channel: u16, parts: &[&[u8]]) {
    let size: usize = parts.iter().map(|part| part.len()).sum();
    out.push(kind);
    out.extend_from_slice(&channel.to_be_bytes());
    // A payload is smaller than `frame_max`, which is a `u32`.
    out.extend_from_slice(&(size as u32).to_be_bytes());
    for part in parts {
        out.extend_from_slice(part);
    }
    out.push(FRAME_END);
}
