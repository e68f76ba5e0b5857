//! Views: single messages of a chunk op.
//!
//! A view knows its sizes, time and flags from the op. The first request for the content of a view
//! unpacks and converts the whole chunk, once for all views that were made together.

use std::sync::{Arc, OnceLock};

use leveret_amqp10_codec::{store_opaque, store_verbatim};

use super::{parse, share, window};
use crate::entry::{EntryBuf, EntryBuilder, EntryReader, MemoryGauge, Message, NewMessage, OpRef};
use crate::overhead::{self, FIXED_OVERHEAD_BYTES};

/// Converted properties can be far larger than their input. Once an unpacked chunk exceeds this
/// multiple of its messages and this allowance, the others become bodies without properties.
const GROWTH_MAX: usize = 4;
const GROWTH_ALLOWANCE_BYTES: usize = 1 << 20;

/// A chunk that unpacks to more bytes must not be unpacked under a group's lock.
const QUICK_BYTES_MAX: u64 = 2 << 20;

/// The state that the views of one chunk op share. A view's `at` is the index of its record.
pub(in crate::entry) struct Views {
    pub op: Message,
    /// The position of the op in the entry that it was read from.
    pub offset: u32,
    records: u16,
    /// The average size of an unpacked record.
    pub record_bytes: u32,
    unpacked: OnceLock<Unpacked>,
}

/// An entry with an Enqueue op for each record, and their positions.
struct Unpacked(Arc<EntryBuf>, Vec<u32>);

impl Views {
    /// Returns `None` unless `op` is a well-formed chunk op.
    fn share(op: Message) -> Option<Arc<EntryBuf>> {
        let chunk = parse(op.op())?;
        let records = chunk.records;
        let offset = op.offset();
        let record_bytes = chunk.unpacked_bytes.max(op.body_len()) / u32::from(records);
        // A view can live long, and no gauge counts a read buffer.
        let op = if op.is_in_read_buffer() {
            Message::new(EntryBuf::owned(op.op_bytes().to_vec(), None), 0)
        } else {
            op
        };
        Some(EntryBuf::views(Views {
            op,
            offset,
            records,
            record_bytes,
            unpacked: OnceLock::new(),
        }))
    }

    #[inline]
    pub fn body_len(&self, index: u16) -> u32 {
        share(self.op.body_len(), index, self.records)
    }

    #[inline]
    pub fn overhead(&self, index: u16) -> u32 {
        share(overhead::of_op(self.op.head()), index, self.records)
    }

    /// The entry that has a record as an ordinary op, and the position of that op.
    #[inline(never)]
    pub fn unpacked(&self, index: u16) -> (&Arc<EntryBuf>, u32) {
        let Unpacked(entry, positions) = self.unpacked.get_or_init(|| self.unpack(self.op.gauge()));
        (entry, positions[usize::from(index)])
    }

    fn unpack(&self, gauge: Option<Arc<MemoryGauge>>) -> Unpacked {
        let (routing_key, records) = (self.op.routing_key(), usize::from(self.records));
        let fixed_bytes = FIXED_OVERHEAD_BYTES as usize + routing_key.len();
        // The stated size is not trusted with an allocation.
        let mut entry = EntryBuilder::with_capacity(self.op.encoded_len() + records * fixed_bytes);
        let (mut positions, mut properties) = (Vec::with_capacity(records), Vec::new());
        let mut bytes_max = GROWTH_ALLOWANCE_BYTES;
        let mut add = |message: &[u8], filter: Option<&[u8]>| {
            bytes_max += GROWTH_MAX * message.len() + fixed_bytes + filter.map_or(0, <[u8]>::len);
            let body = if entry.len() <= bytes_max {
                store_verbatim(message, filter, &mut properties)
            } else {
                store_opaque(filter, &mut properties);
                message.into()
            };
            positions.push(entry.len() as u32);
            let message = NewMessage {
                exchange: &[],
                routing_key,
                properties: &properties,
                body: &[&body],
                persistent: true,
                expiration_ms: None,
                priority: 0,
                time_ms: self.op.time_ms(),
            };
            entry.enqueue(&[], &message, false);
            positions.len()
        };
        let mut count = 0;
        if let Some(chunk) = parse(self.op.op()) {
            // A publish has checked the entries, and every read has verified the stored bytes.
            let _ = chunk.for_each_message(|message, filter| count = add(message, filter));
        }
        while count < records {
            count = add(&[], None);
        }
        if self.op.may_be_again() {
            entry.may_be_again();
        }
        Unpacked(entry.finish(gauge), positions)
    }
}

/// Lets the consecutive messages of an entry's chunk op share their unpacked form.
#[derive(Debug, Default)]
pub struct LastChunk(Option<(u32, Arc<EntryBuf>)>);

impl EntryReader<'_> {
    /// Like [`EntryReader::message`], for a caller that reads many messages of this entry.
    #[inline(always)]
    pub fn next_message(&self, op: &OpRef<'_>, last: &mut LastChunk) -> Message {
        let Some(index) = op.record() else {
            return self.whole_op(op);
        };
        if last.0.as_ref().is_none_or(|(at, _)| *at != op.at) {
            last.0 = Views::share(self.whole_op(op)).map(|views| (op.at, views));
        }
        match &last.0 {
            Some((_, views)) => Message::new(Arc::clone(views), index.into()),
            None => self.whole_op(op),
        }
    }
}

impl Message {
    /// The views of a chunk op's messages.
    pub fn views(&self) -> impl Iterator<Item = Message> + use<> {
        self.views_in(self.chunk_window())
    }

    pub(crate) fn views_in(
        &self,
        records: std::ops::Range<u16>,
    ) -> impl Iterator<Item = Message> + use<> {
        let views = Views::share(self.clone());
        records.map_while(move |index| Some(Message::new(views.clone()?, index.into())))
    }

    /// For a view: its chunk op, and the index of its record.
    #[inline]
    pub fn chunk_of_view(&self) -> Option<(&Message, u16)> {
        self.view().map(|(views, index)| (&views.op, index))
    }

    /// For the view of a chunk's first record: the chunk op, if readers can get that as it is.
    #[inline]
    pub(crate) fn whole_chunk(&self) -> Option<&Message> {
        let (views, 0) = self.view()? else {
            return None;
        };
        (window(views.op.head()) == (0..views.records)).then_some(&views.op)
    }

    /// For a view: the next message of its chunk op.
    #[inline]
    pub(crate) fn next_view(&self) -> Option<Message> {
        let (views, index) = self.view()?;
        (index + 1 < window(views.op.head()).end).then(|| self.with_offset(u32::from(index) + 1))
    }

    /// Whether it is a view of a large chunk that has not been unpacked yet.
    #[inline]
    pub fn is_slow_to_unpack(&self) -> bool {
        self.view().is_some_and(|(views, _)| {
            let record_bytes = u64::from(views.record_bytes) + u64::from(FIXED_OVERHEAD_BYTES);
            record_bytes * u64::from(views.records) > QUICK_BYTES_MAX
                && views.unpacked.get().is_none()
        })
    }

    /// Unpacks the chunk of a view now, into memory that `gauge` counts.
    pub fn unpack_counted(&self, gauge: &Arc<MemoryGauge>) {
        if let Some((views, _)) = self.view() {
            views
                .unpacked
                .get_or_init(|| views.unpack(Some(Arc::clone(gauge))));
        }
    }

    /// The message as an ordinary op, which can be sent to another node.
    #[inline]
    pub(crate) fn unpacked(self) -> Message {
        match self.view().map(|(views, index)| views.unpacked(index)) {
            Some((entry, at)) => Message::new(Arc::clone(entry), at),
            None => self,
        }
    }

    /// The size of the body. For a view it is the average of the chunk's unpacked records.
    #[inline]
    pub(crate) fn unpacked_body_len(&self) -> u32 {
        self.view()
            .map_or_else(|| self.body_len(), |(views, _)| views.record_bytes)
    }
}
