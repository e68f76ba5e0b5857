//! The name and the bytes of a locator file. `storage/FORMAT.md` section 8 describes them.

use leveret_bytes::{Location, QueueId};
use leveret_queue::{Seq, varint};

const SUFFIX: &str = ".locator";
/// Bytes of a slot of the table: a queue's id, and the offset and length of its list.
const SLOT_BYTES: usize = 16;
/// A queue's slot is among this many from its first choice on.
const PROBES: usize = 16;
/// The bytes of the table that a lookup reads.
pub(super) const PROBE_BYTES: usize = PROBES * SLOT_BYTES;
/// The most bytes in a list.
const LIST_BYTES_MAX: usize = 4 << 20;
/// Records and ops start at multiples of this.
const ALIGNMENT: u32 = 8;

/// Consecutive records of one segment that have a locator file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stretch {
    pub start: Location,
    /// The offset that follows the last record.
    pub end_offset: u32,
    /// The number of first choices in the table; at least 1.
    pub slots: u32,
}

/// One message of one queue. All offsets count from the start of the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Item {
    pub queue: QueueId,
    pub seq: Seq,
    /// Where its record starts, and where the next one does.
    pub record: u32,
    pub record_end: u32,
    /// Its record was received in a snapshot transfer.
    pub is_staged: bool,
    /// The group of its record. The file does not store it.
    pub group: u16,
    /// The offset, length and checksum of its op.
    pub op: u32,
    pub len: u32,
    pub checksum: u32,
}

impl Stretch {
    pub fn end(&self) -> Location {
        Location::new(self.start.segment(), self.end_offset)
    }

    pub fn name(&self) -> String {
        let (segment, start) = (self.start.segment(), self.start.offset());
        format!(
            "{segment:010}-{start}-{}-{}{SUFFIX}",
            self.end_offset, self.slots
        )
    }

    pub fn parse(name: &str) -> Option<Stretch> {
        let numbers = name
            .strip_suffix(SUFFIX)?
            .split('-')
            .map(|n| n.parse().ok());
        let numbers: Vec<u32> = numbers.collect::<Option<_>>()?;
        let [segment, start, end_offset, slots @ 1..=u32::MAX] = numbers[..] else {
            return None;
        };
        let stretch = Stretch {
            start: Location::new(segment, start),
            end_offset,
            slots,
        };
        (stretch.name() == name).then_some(stretch)
    }

    /// The offset in the file from which a queue's slot is searched.
    pub fn probe_offset(&self, queue: QueueId) -> u64 {
        let hash = queue.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        hash % u64::from(self.slots) * SLOT_BYTES as u64
    }

    /// The checksum of a list, bound to the journal, the stretch and the queue.
    fn checksum(&self, journal: [u8; 16], queue: QueueId, items: &[u8]) -> u32 {
        let words = [self.start.0, self.end().0, queue.0].map(u64::to_le_bytes);
        let parts = [&journal[..], words.as_flattened(), items];
        parts.into_iter().fold(0, crc32c::crc32c_append)
    }

    /// Encodes a file. Each list has all messages of one queue, sorted by record and number. A
    /// queue that finds no free slot is left out.
    pub fn encode(&self, journal: [u8; 16], lists: &[&[Item]]) -> Vec<u8> {
        let mut file = vec![0; (self.slots as usize + PROBES - 1) * SLOT_BYTES];
        for list in lists {
            let Some(queue) = list.first().map(|item| item.queue) else {
                continue;
            };
            let slots = (self.probe_offset(queue) as usize..).step_by(SLOT_BYTES);
            let is_free = |slot: &usize| file[slot + 12..slot + SLOT_BYTES] == [0; 4];
            let Some(slot) = slots.take(PROBES).find(is_free) else {
                continue;
            };
            let start = file.len();
            encode_items(list, &mut file);
            let checksum = self.checksum(journal, queue, &file[start..]);
            file.extend_from_slice(&checksum.to_le_bytes());
            let range = [start as u32, (file.len() - start) as u32].map(u32::to_le_bytes);
            file[slot..slot + 8].copy_from_slice(&queue.to_le_bytes());
            file[slot + 8..slot + SLOT_BYTES].copy_from_slice(range.as_flattened());
        }
        file
    }

    /// Verifies and decodes the list of a queue.
    pub fn decode(&self, journal: [u8; 16], queue: QueueId, list: &[u8]) -> Option<Vec<Item>> {
        let (bytes, checksum) = list.split_last_chunk()?;
        if u32::from_le_bytes(*checksum) != self.checksum(journal, queue, bytes) {
            return None;
        }
        let (mut items, mut at, mut record, mut seq) = (Vec::new(), 0, 0_u32, 0_u64);
        while at < bytes.len() {
            let step = varint::take(bytes, &mut at)?;
            seq = seq.wrapping_add(varint::take(bytes, &mut at)?);
            let scaled = |units: u64| u32::try_from(units).ok()?.checked_mul(ALIGNMENT);
            let mut next = || scaled(varint::take(bytes, &mut at)?);
            let (before, len, after) = (next()?, next()?, next()?);
            record = record.checked_add(scaled(step >> 1)?)?;
            let op = record.checked_add(before)?;
            let record_end = op.checked_add(len)?.checked_add(after)?;
            let checksum = u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?);
            at += 4;
            items.push(Item {
                queue,
                seq,
                record,
                record_end: (record_end <= self.end_offset).then_some(record_end)?,
                is_staged: step & 1 != 0,
                group: 0,
                op,
                len,
                checksum,
            });
        }
        Some(items)
    }
}

fn encode_items(items: &[Item], out: &mut Vec<u8>) {
    let (mut record, mut seq) = (0, 0);
    for item in items {
        let step = u64::from((item.record - record) / ALIGNMENT);
        varint::put(out, step << 1 | u64::from(item.is_staged));
        varint::put(out, item.seq.wrapping_sub(seq));
        let after = item.record_end - item.op - item.len;
        for bytes in [item.op - item.record, item.len, after] {
            varint::put(out, (bytes / ALIGNMENT).into());
        }
        out.extend_from_slice(&item.checksum.to_le_bytes());
        (record, seq) = (item.record, item.seq);
    }
}

/// Finds the offset and length of a queue's list among the slots that a lookup has read.
pub(super) fn find_list(slots: &[u8; PROBE_BYTES], queue: QueueId) -> Option<(u64, usize)> {
    slots.as_chunks::<SLOT_BYTES>().0.iter().find_map(|slot| {
        let word = |at: usize| Some(u32::from_le_bytes(*slot.get(at..)?.first_chunk()?));
        let (offset, len) = (word(8)?, word(12)? as usize);
        let is_own = slot.starts_with(&queue.to_le_bytes()) && (1..=LIST_BYTES_MAX).contains(&len);
        is_own.then_some((offset.into(), len))
    })
}
