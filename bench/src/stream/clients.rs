//! A publisher of numbered messages, and a reader that checks their sequence.

use super::link::{self, EMPTY_MAP, Fields, Link, text};
use crate::error::Result;

/// Marks the number of the last message.
const LAST: u64 = 1 << 63;
/// The id of a connection's only publisher or subscription.
const ID: u8 = 0;
const FROM_OFFSET: u16 = 4;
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
    pub filter: Option<FilterValues>,
}

/// The filter values of the messages, which take turns. The last message has the first value.
#[derive(Clone, Copy)]
pub struct FilterValues {
    pub count: u64,
    /// The consecutive messages that have the same value.
    pub run: u64,
}

impl FilterValues {
    fn index_of(self, number: u64) -> u64 {
        match number & LAST {
            0 => number.wrapping_sub(1) / self.run % self.count,
            _ => 0,
        }
    }

    /// The number of the next message with the first value, unless the last message comes earlier.
    fn next_wanted(self, previous: u64) -> u64 {
        match self.index_of(previous + 1) {
            0 => previous + 1,
            _ => previous.next_multiple_of(self.run * self.count) + 1,
        }
    }
}

/// The filter value with this index, as a string of the protocol.
fn filter_value(index: u64) -> [u8; 10] {
    let mut value = *b"\0\x08region00";
    value[8] += (index / 10) as u8;
    value[9] += (index % 10) as u8;
    value
}

/// The [`Load::prefix`] of an AMQP 1.0 message with a body of `size` bytes, at least 8, and with
/// `properties` bytes of application properties, in steps of 50.
pub fn message_prefix(size: usize, properties: usize) -> Vec<u8> {
    let mut prefix = Vec::new();
    if let count @ 1.. = properties as u32 / 50 {
        prefix.extend([0, 0x53, 0x74, 0xd1]);
        prefix.extend([4 + 50 * count, 2 * count].map(u32::to_be_bytes).concat());
        for key in 0..count {
            for string in [format!("key-{key:04}"), format!("{key:v<38}")] {
                prefix.extend([0xa1, string.len() as u8]);
                prefix.extend(string.bytes());
            }
        }
    }
    prefix.extend(match u8::try_from(size) {
        Ok(size) => vec![0, 0x53, 0x75, 0xa0, size],
        Err(_) => [[0, 0x53, 0x75, 0xb0], (size as u32).to_be_bytes()].concat(),
    });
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
    /// The messages up to this number precede the reader's start.
    skipped: u64,
    /// The reader drops all messages without the first value, as client libraries do.
    filter: Option<FilterValues>,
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
            let is_unwanted = |filter: FilterValues| filter.index_of(number) > 0;
            if (1..=self.skipped).contains(&number) || self.filter.is_some_and(is_unwanted) {
                continue;
            }
            let next = self.previous.wrapping_add(1);
            let wanted = self
                .filter
                .map_or(next, |filter| filter.next_wanted(self.previous));
            let is_next = number == wanted || (next | LAST..=wanted | LAST).contains(&number);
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
        // A frame's header has 13 bytes, and each message's has up to 22.
        let fitting = link.frame_max.saturating_sub(13) / (22 + length);
        let batch = self.batch.min(self.window).min(fitting as u64).max(1);
        let (mut sent, mut confirmed) = (0, 0);
        while confirmed < limit {
            while sent < limit && sent + batch <= confirmed + self.window {
                let count = batch.min(limit - sent);
                if is_over() {
                    limit = sent + count;
                }
                link.send_with(
                    link::PUBLISH,
                    1 + u8::from(self.filter.is_some()),
                    |output| {
                        output.push(ID);
                        output.extend_from_slice(&(count as u32).to_be_bytes());
                        for id in sent + 1..=sent + count {
                            let number = if id == limit { id | LAST } else { id };
                            output.extend_from_slice(&id.to_be_bytes());
                            if let Some(filter) = self.filter {
                                output.extend_from_slice(&filter_value(filter.index_of(number)));
                            }
                            output.extend_from_slice(&(length as u32).to_be_bytes());
                            output.extend_from_slice(&self.prefix);
                            output.extend_from_slice(&number.to_be_bytes());
                        }
                    },
                );
                link.flush_if_large()?;
                sent += count;
            }
            let mut confirm = link.expect(link::PUBLISH_CONFIRM)?;
            confirm.bytes(size_of_val(&ID))?;
            confirmed += u64::from(confirm.u32()?);
        }
        Ok(sent)
    }

    /// Reads the stream from `offset` to the publisher's last message.
    pub fn read(&self, link: &mut Link, offset: u64, is_filtered: bool) -> Result<Received> {
        let start = [&FROM_OFFSET.to_be_bytes()[..], &offset.to_be_bytes()].concat();
        let filter = self.filter.filter(|_| is_filtered);
        let properties = match filter {
            Some(_) => [&1u32.to_be_bytes()[..], &text("filter.0"), &filter_value(0)].concat(),
            None => EMPTY_MAP.to_vec(),
        };
        let credit = self.credit.to_be_bytes();
        link.call(
            link::SUBSCRIBE,
            &[&[ID], &text(&self.stream), &start, &credit, &properties],
        )?;
        let mut received = Received {
            previous: offset,
            skipped: offset,
            filter,
            ..Received::default()
        };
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
        filtered_faults(numbers, message_bytes, None)
    }

    fn filtered_faults(numbers: &[u64], message_bytes: usize, filter: Option<FilterValues>) -> u64 {
        let entry = |number: &u64| [&[0, 0, 0, 8], &number.to_be_bytes()[..]].concat();
        let entries = Vec::from_iter(numbers.iter().flat_map(entry));
        let mut received = Received {
            filter,
            ..Received::default()
        };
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

    #[test]
    fn filtered_reader_misses_only_wanted_messages() {
        let filter = Some(FilterValues { count: 2, run: 2 });
        assert_eq!(filtered_faults(&[1, 2, 3, 5, 6, 8 | LAST], 8, filter), 0);
        assert_eq!(filtered_faults(&[1, 2, 6, 7 | LAST], 8, filter), 1);
    }
}
