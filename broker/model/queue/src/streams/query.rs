//! The requests that a stream's leader answers. All may be repeated under a later leader.

use crate::{Seq, Start};

/// Limit on the offsets in one [`StreamQuery::CountFrom`]. Each may read a block of the index.
pub const COUNTED_OFFSETS_MAX: usize = 64;

/// A request to a stream. A reference has at most 255 bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamQuery {
    /// Asks for [`StreamAnswer::Stats`].
    Stats,
    /// Asks for the offset at which a consumer would start.
    Resolve(Start),
    /// Asks for a stored offset.
    Offset(String),
    /// Asks for a publisher's highest publishing id.
    Sequence(String),
    /// Like [`StreamQuery::Sequence`], for a new publisher, whose name the stream may refuse. Needs
    /// cluster version 10.
    Publisher(String),
    /// Asks for [`StreamAnswer::Tracking`].
    Tracking,
    /// Stores an offset. The answer has the previous one.
    StoreOffset(String, u64),
    /// Removes a stored offset. The answer has it.
    DeleteOffset(String),
    /// Raises a publisher's highest publishing id. The answer has the previous one.
    RaiseSequence(String, u64),
    /// Ends the deactivations in a consumer group. The answer is [`StreamAnswer::Found`].
    Activate([u64; 2]),
    /// Asks for the number of messages from each of at most [`COUNTED_OFFSETS_MAX`] offsets on.
    CountFrom(Vec<u64>),
}

impl StreamQuery {
    /// Whether the answer must wait until all that the stream has admitted is committed.
    pub fn awaits_commit(&self) -> bool {
        !matches!(
            self,
            StreamQuery::Stats
                | StreamQuery::Resolve(_)
                | StreamQuery::Activate(_)
                | StreamQuery::CountFrom(_)
        )
    }
}

/// The answer to a [`StreamQuery`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamAnswer {
    /// The queue is deleted, or is not a stream.
    NoStream,
    /// The stream is reading from its disk. The caller must ask again.
    Unfinished,
    /// An offset or a publishing id, if there is one.
    Number(Option<u64>),
    /// Whether the consumer group exists. For any other query, `false` refuses a new reference that
    /// the stream has no space for.
    Found(bool),
    /// The stream's offsets.
    Stats(StreamStats),
    /// All references.
    Tracking(Box<StreamTracking>),
    /// One number of messages for each offset of [`StreamQuery::CountFrom`].
    Counts(Vec<u64>),
}

/// The offsets of the messages that a stream's consumers can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamStats {
    /// The offset of the oldest message.
    pub first: Option<u64>,
    /// The offset of the newest message.
    pub last: Option<u64>,
    /// The lowest offset that a new message can have.
    pub next: u64,
    /// The number of messages. Their offsets may have gaps.
    pub messages: u64,
}

impl StreamStats {
    /// The number of messages from `offset` on, unless it depends on where the gaps are.
    pub fn messages_from(&self, offset: u64) -> Option<u64> {
        match self.first.zip(self.last) {
            Some((first, _)) if offset <= first => Some(self.messages),
            Some((first, last)) if offset <= last => {
                let has_gaps = self.messages != last - first + 1;
                (!has_gaps).then(|| last - offset + 1)
            }
            _ => Some(0),
        }
    }

    /// Converts sequence numbers, which start at 1, to offsets.
    pub(crate) fn of_seqs(
        first: Option<Seq>,
        last: Option<Seq>,
        end: Seq,
        messages: u64,
    ) -> StreamStats {
        let offset = |seq: Seq| seq.saturating_sub(1);
        StreamStats {
            first: first.map(offset),
            last: last.map(offset),
            next: offset(end),
            messages,
        }
    }
}

/// A stream's references.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamTracking {
    /// The stored offsets.
    pub offsets: Vec<(String, u64)>,
    /// The highest publishing id of each named publisher.
    pub sequences: Vec<(String, u64)>,
}
