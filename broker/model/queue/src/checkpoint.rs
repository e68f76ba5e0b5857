//! The checkpoint format of a group: locations and small state, without bodies.
//!
//! Version 1, which is only read, lists every run in 24 bytes. Version 3 has the same frame around
//! the states of `compact`. Little-endian:
//! ```text
//! version u32 = 1 | queues u32
//! queues × { queue_id u64, state }
//! sections                                         see `sections.rs`
//!
//! state := next_seq u64, delivered_end u64, bytes u64, levels u16, ttls u16, returns u32,
//!          levels × { runs u32, reserved u32, runs × { first u64, location u64, count u32, span u32 } },
//!          returns × { seq u64, count u32, reserved u32 },
//!          ttls × { first u64, ttl_ms u64 }       for messages from `first` on; all ones: none
//! ```
//! Runs, returns and TTLs ascend by number.

mod compact;
mod sections;

use std::collections::BTreeMap;

pub(crate) use self::compact::encode_state;
pub use self::compact::{BlockAddress, Load, Locate};
pub use self::sections::{Sections, append_amendments, append_keys};
use leveret_bytes::{ByteReader, Location, QueueId};

use crate::entry::EntryError;
use crate::{QueueState, Run, RunSet, TtlHistory};

const PLAIN_VERSION: u32 = 1;
pub(crate) const COMPACT_VERSION: u32 = 3;

/// Reads the states of a checkpoint in either format.
pub(crate) struct StateReader<'a> {
    is_compact: bool,
    load: Load<'a>,
}

impl<'a> StateReader<'a> {
    pub fn new(version: u32, load: Load<'a>) -> Result<Self, EntryError> {
        let is_compact = match version {
            PLAIN_VERSION => false,
            COMPACT_VERSION => true,
            _ => return Err(EntryError::Version(version as u8)),
        };
        Ok(StateReader { is_compact, load })
    }

    /// The least bytes of a state.
    pub fn bytes_min(&self) -> usize {
        if self.is_compact {
            compact::STATE_BYTES_MIN
        } else {
            PLAIN_STATE_BYTES_MIN
        }
    }

    /// Decodes the state of one queue.
    pub fn read(&mut self, c: &mut ByteReader<'_>) -> Result<QueueState, EntryError> {
        let state = if self.is_compact {
            compact::decode_state(c, self.load)?
        } else {
            decode_plain_state(c)?
        };
        if state.bytes > state.bytes_max() {
            return c.malformed();
        }
        Ok(state)
    }
}

/// Encodes the state of a group's queues, without references to index files.
pub fn encode(queues: &[(QueueId, QueueState)]) -> Vec<u8> {
    encode_with(queues, &|_| None)
}

/// Encodes the state of a group's queues. It embeds the blocks for which `locate` has no address.
pub fn encode_with(queues: &[(QueueId, QueueState)], locate: Locate<'_>) -> Vec<u8> {
    let mut out = Vec::with_capacity(64 + queues.len() * 64);
    out.extend_from_slice(&COMPACT_VERSION.to_le_bytes());
    out.extend_from_slice(&(queues.len() as u32).to_le_bytes());
    for (id, state) in queues {
        out.extend_from_slice(&id.to_le_bytes());
        encode_state(state, locate, &mut out);
    }
    out
}

fn decode_run(c: &mut ByteReader<'_>) -> Result<Run, EntryError> {
    Ok(Run {
        first: c.u64()?,
        location: Location(c.u64()?),
        count: c.u32()?,
        span: c.u32()?,
    })
}

/// The least bytes of a state in version 1.
const PLAIN_STATE_BYTES_MIN: usize = 32;

/// Decodes a checkpoint that names no index file.
///
/// # Errors
/// An unknown version, or lengths that do not add up.
pub fn decode(bytes: &[u8]) -> Result<Vec<(QueueId, QueueState)>, EntryError> {
    decode_with(bytes, &mut |_| None)
}

/// Decodes what [`encode_with`] wrote. `load` supplies the blocks that are not embedded.
///
/// # Errors
/// An unknown version, lengths that do not add up, or a missing block.
pub fn decode_with(bytes: &[u8], load: Load<'_>) -> Result<Vec<(QueueId, QueueState)>, EntryError> {
    Ok(decode_whole(bytes, load)?.0)
}

/// Like [`decode_with`], and also returns the sections that follow the queues.
///
/// # Errors
/// As [`decode_with`].
pub fn decode_whole(
    bytes: &[u8],
    load: Load<'_>,
) -> Result<(Vec<(QueueId, QueueState)>, Sections), EntryError> {
    let mut c = ByteReader::new(bytes);
    let mut states = StateReader::new(c.u32()?, load)?;
    let queues = c.count(8 + states.bytes_min())?;
    let mut all = Vec::with_capacity(queues);
    for _ in 0..queues {
        let id = QueueId(c.u64()?);
        all.push((id, states.read(&mut c)?));
    }
    Ok((all, Sections::read(&mut c)?))
}

fn decode_plain_state(c: &mut ByteReader<'_>) -> Result<QueueState, EntryError> {
    let (next_seq, delivered_end, bytes) = (c.u64()?, c.u64()?, c.u64()?);
    let counts = c.u32()?;
    let (levels, ttls) = (counts & 0xffff, counts >> 16);
    let returns = c.count(16)?;
    let mut state = QueueState {
        next_seq,
        delivered_end,
        bytes,
        levels: Vec::new(),
        returns: BTreeMap::new(),
        ttls: TtlHistory::default(),
    };
    for _ in 0..levels {
        let runs = c.count(24)?;
        c.u32()?;
        let mut set = RunSet::default();
        let mut next = 0;
        for _ in 0..runs {
            let run = decode_run(c)?;
            let end = run.first.checked_add(u64::from(run.count));
            next = match end.filter(|_| run.count > 0 && run.first >= next) {
                Some(end) => end,
                None => return c.malformed(),
            };
            set.push_run(run);
        }
        if next > state.next_seq {
            return c.malformed();
        }
        state.levels.push(set);
    }
    let mut next = 0;
    for _ in 0..returns {
        let (seq, count) = (c.u64()?, c.u32()?);
        c.u32()?;
        if seq < next {
            return c.malformed();
        }
        next = seq.saturating_add(1);
        state.returns.insert(seq, count);
    }
    for _ in 0..ttls {
        if !state.ttls.add_words((c.u64()?, c.u64()?)) {
            return c.malformed();
        }
    }
    Ok(state)
}
