//! The encoding of the queries to a stream, their answers, and the members of consumer groups.

use leveret_queue::{
    COUNTED_OFFSETS_MAX, GroupRole, Membership, REFERENCE_BYTES_MAX, StreamAnswer, StreamQuery,
    StreamStats, StreamTracking,
};

use super::Malformed;
use super::codec::{Reader, Writer};

/// The encoded size of a listed reference without its name.
const LISTED_BYTES: usize = 12;

impl Writer<'_> {
    fn optional(&mut self, number: Option<u64>) -> &mut Self {
        self.u8(number.is_some().into()).u64(number.unwrap_or(0))
    }

    fn references(&mut self, references: &[(String, u64)]) -> &mut Self {
        self.count(references.len());
        for (name, number) in references {
            self.bytes(name.as_bytes()).u64(*number);
        }
        self
    }

    fn stream_numbers(&mut self, numbers: &[u64]) -> &mut Self {
        self.count(numbers.len());
        for number in numbers {
            self.u64(*number);
        }
        self
    }

    pub(super) fn membership(&mut self, membership: &Membership) {
        let Membership {
            group: [low, high],
            partition,
            arrival,
            role,
        } = *membership;
        self.u64(low).u64(high).optional(partition.map(u64::from));
        self.u64(arrival).u8(role as u8);
    }

    pub(super) fn stream_query(&mut self, query: &StreamQuery) {
        match query {
            StreamQuery::Stats => self.u8(1),
            StreamQuery::Resolve(start) => {
                self.u8(2).start(Some(*start));
                self
            }
            StreamQuery::Offset(name) => self.u8(3).bytes(name.as_bytes()),
            StreamQuery::Sequence(name) => self.u8(4).bytes(name.as_bytes()),
            StreamQuery::Tracking => self.u8(5),
            StreamQuery::StoreOffset(name, offset) => {
                self.u8(6).bytes(name.as_bytes()).u64(*offset)
            }
            StreamQuery::DeleteOffset(name) => self.u8(7).bytes(name.as_bytes()),
            StreamQuery::RaiseSequence(name, id) => self.u8(8).bytes(name.as_bytes()).u64(*id),
            StreamQuery::Activate([low, high]) => self.u8(9).u64(*low).u64(*high),
            StreamQuery::CountFrom(offsets) => self.u8(10).stream_numbers(offsets),
            StreamQuery::Publisher(name) => self.u8(11).bytes(name.as_bytes()),
        };
    }

    pub(super) fn stream_answer(&mut self, answer: &StreamAnswer) {
        match answer {
            StreamAnswer::NoStream => self.u8(1),
            StreamAnswer::Unfinished => self.u8(2),
            StreamAnswer::Number(number) => self.u8(3).optional(*number),
            StreamAnswer::Found(is_found) => self.u8(4).u8(u8::from(*is_found)),
            StreamAnswer::Stats(stats) => {
                self.u8(5).optional(stats.first).optional(stats.last);
                self.u64(stats.next).u64(stats.messages)
            }
            StreamAnswer::Tracking(all) => self
                .u8(6)
                .references(&all.offsets)
                .references(&all.sequences),
            StreamAnswer::Counts(counts) => self.u8(7).stream_numbers(counts),
        };
    }
}

impl Reader<'_> {
    fn optional(&mut self) -> Result<Option<u64>, Malformed> {
        Ok(self.flag()?.then_some(self.u64()?))
    }

    fn text(&mut self) -> Result<String, Malformed> {
        String::from_utf8(self.slice()?.to_vec()).or_else(|_| self.malformed())
    }

    fn reference(&mut self) -> Result<String, Malformed> {
        match self.text()? {
            name if name.len() <= REFERENCE_BYTES_MAX => Ok(name),
            _ => self.malformed(),
        }
    }

    fn references(&mut self) -> Result<Vec<(String, u64)>, Malformed> {
        self.many(LISTED_BYTES, |reader| Ok((reader.text()?, reader.u64()?)))
    }

    fn stream_numbers(&mut self) -> Result<Vec<u64>, Malformed> {
        match self.many(size_of::<u64>(), |reader| Ok(reader.u64()?))? {
            numbers if numbers.len() <= COUNTED_OFFSETS_MAX => Ok(numbers),
            _ => self.malformed(),
        }
    }

    pub(super) fn membership(&mut self) -> Result<Membership, Malformed> {
        Ok(Membership {
            group: [self.u64()?, self.u64()?],
            partition: self.optional()?.map(|index| index as u32),
            arrival: self.u64()?,
            role: match self.u8()? {
                0 => GroupRole::Waiting,
                1 => GroupRole::Active,
                2 => GroupRole::Deactivating,
                _ => return self.malformed(),
            },
        })
    }

    pub(super) fn stream_query(&mut self) -> Result<StreamQuery, Malformed> {
        Ok(match self.u8()? {
            1 => StreamQuery::Stats,
            2 => StreamQuery::Resolve(self.start()?.ok_or(Malformed(self.offset()))?),
            3 => StreamQuery::Offset(self.reference()?),
            4 => StreamQuery::Sequence(self.reference()?),
            5 => StreamQuery::Tracking,
            6 => StreamQuery::StoreOffset(self.reference()?, self.u64()?),
            7 => StreamQuery::DeleteOffset(self.reference()?),
            8 => StreamQuery::RaiseSequence(self.reference()?, self.u64()?),
            9 => StreamQuery::Activate([self.u64()?, self.u64()?]),
            10 => StreamQuery::CountFrom(self.stream_numbers()?),
            11 => StreamQuery::Publisher(self.reference()?),
            _ => return self.malformed(),
        })
    }

    pub(super) fn stream_answer(&mut self) -> Result<StreamAnswer, Malformed> {
        Ok(match self.u8()? {
            1 => StreamAnswer::NoStream,
            2 => StreamAnswer::Unfinished,
            3 => StreamAnswer::Number(self.optional()?),
            4 => StreamAnswer::Found(self.flag()?),
            5 => StreamAnswer::Stats(StreamStats {
                first: self.optional()?,
                last: self.optional()?,
                next: self.u64()?,
                messages: self.u64()?,
            }),
            6 => StreamAnswer::Tracking(Box::new(StreamTracking {
                offsets: self.references()?,
                sequences: self.references()?,
            })),
            7 => StreamAnswer::Counts(self.stream_numbers()?),
            _ => return self.malformed(),
        })
    }
}
