//! Optional state that follows the queues in a checkpoint or a replica. Needs data version 5.
//!
//! ```text
//! sections := { tag u32, length u64, bytes }*      ascending by tag; none is empty
//! tag 1: deduplication keys
//! tag 2: amendments, from data version 7
//! tag 3: { queue id u64, records }*, the notes of a standalone node, from data version 8
//! tag 4: the records of a replica's transactions, from cluster version 10
//! ```

use leveret_bytes::ByteReader;

use crate::amendment::Amendments;
use crate::dedup::SeenKeys;
use crate::entry::EntryError;
use crate::handover::GroupNotes;
use crate::transaction::Transactions;

const KEYS: u32 = 1;
const AMENDMENTS: u32 = 2;
const NOTES: u32 = 3;
const TRANSACTIONS: u32 = 4;
/// The size of a tag and a length.
const HEADER_BYTES: usize = 12;

/// The decoded sections. A missing one leaves its field empty.
#[derive(Debug, Default)]
pub struct Sections {
    /// The deduplication keys.
    pub keys: SeenKeys,
    pub(crate) notes: GroupNotes,
    pub(crate) transactions: Transactions,
    /// What consumers have added to messages.
    pub amendments: Amendments,
}

impl Sections {
    /// Decodes the rest of the cursor's bytes.
    pub(crate) fn read(c: &mut ByteReader<'_>) -> Result<Sections, EntryError> {
        let (mut sections, mut last) = (Sections::default(), 0);
        while !c.is_empty() {
            let (tag, length) = (c.u32()?, c.u64()?);
            if tag <= last || length == 0 {
                return c.malformed();
            }
            last = tag;
            let bytes = c.bytes(usize::try_from(length).unwrap_or(usize::MAX))?;
            match tag {
                KEYS => sections.keys = SeenKeys::decode(&mut ByteReader::new(bytes))?,
                NOTES => sections.notes = GroupNotes::decode(&mut ByteReader::new(bytes))?,
                AMENDMENTS => {
                    sections.amendments = Amendments::decode(&mut ByteReader::new(bytes))?
                }
                TRANSACTIONS => {
                    sections.transactions = Transactions::decode(&mut ByteReader::new(bytes))?
                }
                _ => return c.malformed(),
            }
        }
        Ok(sections)
    }
}

/// Appends a section with the bytes that `encode` writes, if it writes any.
fn append(tag: u32, out: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&tag.to_le_bytes());
    out.extend_from_slice(&[0; 8]);
    encode(out);
    match (out.len() - start - HEADER_BYTES) as u64 {
        0 => out.truncate(start),
        length => out[start + 4..start + HEADER_BYTES].copy_from_slice(&length.to_le_bytes()),
    }
}

/// Appends the keys of journaled messages to the output of [`super::encode_with`].
pub fn append_keys(keys: &SeenKeys, out: &mut Vec<u8>) {
    append(KEYS, out, |out| keys.encode(out));
}

impl GroupNotes {
    /// Appends notes to the output of [`append_amendments`].
    pub fn append_section(&self, out: &mut Vec<u8>) {
        append(NOTES, out, |out| self.encode(out));
    }
}

impl Transactions {
    /// Appends the state to the output of [`append_amendments`].
    pub(crate) fn append_section(&self, out: &mut Vec<u8>) {
        append(TRANSACTIONS, out, |out| self.encode(out));
    }
}

/// Appends amendments to the output of [`append_keys`].
pub fn append_amendments(amendments: &Amendments, out: &mut Vec<u8>) {
    append(AMENDMENTS, out, |out| amendments.encode(out));
}
