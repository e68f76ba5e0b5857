//! The form in which `leveret migrate` hands the messages of another broker's stream to a node.

use crate::field::{Field, Malformed, Reader, put_fields};

/// A message with its place in the source's stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopiedMessage<'a> {
    pub offset: u64,
    pub timestamp_ms: u64,
    /// The message may have had a filter value. The protocol does not give that to a reader.
    pub may_have_filter: bool,
    /// The bytes as they were published.
    pub content: &'a [u8],
}

impl<'a> CopiedMessage<'a> {
    /// Appends the message to a list.
    pub fn encode(&self, list: &mut Vec<u8>) {
        let flags = u8::from(self.may_have_filter);
        put_fields!(list, self.offset, self.timestamp_ms, flags, self.content);
    }

    /// Reads a whole list.
    pub fn decode_all(list: &'a [u8]) -> Result<Vec<Self>, Malformed> {
        let (mut reader, mut messages) = (Reader(list), Vec::new());
        while !reader.0.is_empty() {
            messages.push(CopiedMessage {
                offset: reader.read()?,
                timestamp_ms: reader.read()?,
                may_have_filter: reader.read::<u8>()? != 0,
                content: reader.read()?,
            });
        }
        Ok(messages)
    }
}
