//! A publisher of numbered messages, and a reader that checks their sequence.

use super::link::{self, EMPTY_MAP, Fields, Link, text};
use crate::error::Result;

/// Marks the number of the last message.
const LAST: u64 = 1 << 63;
/// The id of a connection's only publisher or subscription.
const ID: u8 = 0;
const FROM_FIRST: u16 = 1;
const CHUNK_HEADER_BYTES: usize = 48;

pub struct Load {
    pub stream: String,
    /// The publisher's name, or an empty text for no deduplication.
    pub reference: String,
    /// An encoded message without its last eight bytes, which are its number.
    pub prefix: Vec<u8>,
    pub batch: u64,
    pub window: u64,
    pub credit: u16,
}

/// The [`Load::prefix`] of an AMQP 1.0 message with a body of `size` bytes, at least 8.
pub fn message_prefix(size: usize) -> Vec<u8> {
    let mut prefix = match u8::try_from(size) {
        Ok(size) => vec![0, 0x53, 0x75, 0xa0, size],
        Err(_) => [[0, 0x53, 0x75, 0xb0], (size as u32).to_be_bytes()].concat(),
    };
    prefix.extend(std::iter::repeat_with(|| fastrand::u8(..)).take(size - 8));
    prefix
}

/// The messages that one reader has received.
#[derive(Default)]
pub struct Received {
    pub messages: u64,
    /// The messages that had a wrong size, or did not follow their predecessor.
    pub faults: u64,
    previous: u64,
}

impl Received {
    fn add_entries(&mut self, mut entries: Fields, message_bytes: usize) -> Result<()> {
        while !entries.0.is_empty() {
            let length = entries.u32()? as usize;
            let number = entries
                .bytes(length)?
                .last_chunk()
                .copied()
                .map_or(0, u64::from_be_bytes);
            let is_next = number & !LAST == self.previous.wrapping_add(1);
            self.faults += u64::from(!is_next || length != message_bytes);
            (self.messages, self.previous) = (self.messages + 1, number);
        }
        Ok(())
    }
}

impl Load {
    /// Publishes `limit` messages, or fewer if `is_over`. Returns their number when all are confirmed.
    pub fn publish(
        &self,
        link: &mut Link,
        mut limit: u64,
        is_over: impl Fn() -> bool,
    ) -> Result<u64> {
        link.call(
            link::DECLARE_PUBLISHER,
            &[&[ID], &text(&self.reference), &text(&self.stream)],
        )?;
        let length = self.prefix.len() + 8;
        // A frame's header has 13 bytes, and each message's has 12.
        let fitting = link.frame_max.saturating_sub(13) / (12 + length);
        let batch = self.batch.min(self.window).min(fitting as u64).max(1);
        let (mut sent, mut confirmed) = (0, 0);
        while confirmed < limit {
            while sent < limit && sent + batch <= confirmed + self.window {
                let count = batch.min(limit - sent);
                if is_over() {
                    limit = sent + count;
                }
                link.send_with(link::PUBLISH, |output| {
                    output.push(ID);
                    output.extend_from_slice(&(count as u32).to_be_bytes());
                    for id in sent + 1..=sent + count {
                        let number = if id == limit { id | LAST } else { id };
                        output.extend_from_slice(&id.to_be_bytes());
                        output.extend_from_slice(&(length as u32).to_be_bytes());
                        output.extend_from_slice(&self.prefix);
                        output.extend_from_slice(&number.to_be_bytes());
                    }
                });
                link.flush_if_large()?;
                sent += count;
            }
            let mut confirm = link.expect(link::PUBLISH_CONFIRM)?;
            confirm.bytes(size_of_val(&ID))?;
            confirmed += u64::from(confirm.u32()?);
        }
        Ok(sent)
    }

    /// Reads the stream from its first message to the publisher's last one.
    pub fn read(&self, link: &mut Link) -> Result<Received> {
        let (start, credit) = (FROM_FIRST.to_be_bytes(), self.credit.to_be_bytes());
        link.call(
            link::SUBSCRIBE,
            &[&[ID], &text(&self.stream), &start, &credit, EMPTY_MAP],
        )?;
        let mut received = Received::default();
        while received.previous & LAST == 0 {
            let mut chunk = link.expect(link::DELIVER)?;
            chunk.bytes(size_of_val(&ID) + CHUNK_HEADER_BYTES)?;
            received.add_entries(chunk, self.prefix.len() + 8)?;
            link.send(link::CREDIT, &[&[ID], &1u16.to_be_bytes()]);
        }
        Ok(received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(numbers: &[u64], message_bytes: usize) -> u64 {
        let entry = |number: &u64| [&[0, 0, 0, 8], &number.to_be_bytes()[..]].concat();
        let entries = Vec::from_iter(numbers.iter().flat_map(entry));
        let mut received = Received::default();
        received
            .add_entries(Fields(&entries), message_bytes)
            .unwrap();
        received.faults
    }

    #[test]
    fn lost_repeated_and_resized_messages_are_faults() {
        assert_eq!(faults(&[1, 2, 3 | LAST], 8), 0);
        assert_eq!(faults(&[2, 3 | LAST], 8), 1);
        assert_eq!(faults(&[1, 1, 2 | LAST], 8), 1);
        assert_eq!(faults(&[1 | LAST], 9), 1);
    }
}
