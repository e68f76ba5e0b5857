//! The checkpoint format of a group: locations and small state, without bodies.
//!
//! Version 1 lists every run in 24 bytes. Version 3 has the same frame around the states of
//! `compact`. Little-endian:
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

pub use self::compact::{BlockAddress, Load, Locate};
pub use self::sections::{Sections, append_amendments, append_keys};
use leveret_bytes::ByteReader;

use crate::entry::EntryError;
use crate::{Location, QueueId, QueueState, Run, RunSet, TtlHistory};

const PLAIN_VERSION: u32 = 1;
const COMPACT_VERSION: u32 = 3;

/// The format in which states are written.
#[derive(Clone, Copy)]
pub enum Format<'a> {
    /// Version 1, which every release reads.
    Plain,
    /// Version 3. It embeds the blocks for which the function returns no address.
    Compact(Locate<'a>),
}

impl std::fmt::Debug for Format<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Format({})", self.version())
    }
}

impl Format<'_> {
    /// Version 3 without references to index files.
    pub const SELF_CONTAINED: Format<'static> = Format::Compact(&|_| None);

    pub(crate) fn version(self) -> u32 {
        match self {
            Format::Plain => PLAIN_VERSION,
            Format::Compact(_) => COMPACT_VERSION,
        }
    }

    /// Encodes the state of one queue.
    pub(crate) fn encode_state(self, state: &QueueState, out: &mut Vec<u8>) {
        match self {
            Format::Plain => encode_plain_state(state, out),
            Format::Compact(locate) => compact::encode_state(state, locate, out),
        }
    }
}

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
        match self.is_compact {
            true => compact::STATE_BYTES_MIN,
            false => PLAIN_STATE_BYTES_MIN,
        }
    }

    /// Decodes the state of one queue.
    pub fn read(&mut self, c: &mut ByteReader<'_>) -> Result<QueueState, EntryError> {
        let state = match self.is_compact {
            true => compact::decode_state(c, self.load)?,
            false => decode_plain_state(c)?,
        };
        if state.bytes > state.bytes_max() {
            return c.malformed();
        }
        Ok(state)
    }
}

/// Encodes the state of a group's queues in version 1.
pub fn encode(queues: &[(QueueId, QueueState)]) -> Vec<u8> {
    encode_as(queues, Format::Plain)
}

/// Encodes the state of a group's queues.
pub fn encode_as(queues: &[(QueueId, QueueState)], format: Format<'_>) -> Vec<u8> {
    let mut out = Vec::with_capacity(64 + queues.len() * 64);
    out.extend_from_slice(&format.version().to_le_bytes());
    out.extend_from_slice(&(queues.len() as u32).to_le_bytes());
    for (id, state) in queues {
        out.extend_from_slice(&id.to_le_bytes());
        format.encode_state(state, &mut out);
    }
    out
}

fn encode_plain_state(state: &QueueState, out: &mut Vec<u8>) {
    for word in [state.next_seq, state.delivered_end, state.bytes] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    out.extend_from_slice(&(state.levels.len() as u16).to_le_bytes());
    out.extend_from_slice(&(state.ttls.words().len() as u16).to_le_bytes());
    out.extend_from_slice(&(state.returns.len() as u32).to_le_bytes());
    for level in &state.levels {
        out.extend_from_slice(&(level.run_count() as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        for run in level.iter() {
            out.extend_from_slice(&run.first.to_le_bytes());
            out.extend_from_slice(&run.location.0.to_le_bytes());
            out.extend_from_slice(&run.count.to_le_bytes());
            out.extend_from_slice(&run.span.to_le_bytes());
        }
    }
    for (seq, count) in &state.returns {
        out.extend_from_slice(&seq.to_le_bytes());
        out.extend_from_slice(&count.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
    }
    for (first, ttl) in state.ttls.words() {
        out.extend_from_slice(&first.to_le_bytes());
        out.extend_from_slice(&ttl.to_le_bytes());
    }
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

/// Decodes what [`encode_as`] wrote. `load` supplies the blocks that are not embedded.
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
        let id = c.u64()?;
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
