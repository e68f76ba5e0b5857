//! Version 3 of a queue's stored state. Runs are in blocks, which are either embedded or named by
//! their address in an index file. `storage/FORMAT.md` describes the bytes.

use std::sync::Arc;

use leveret_bytes::ByteReader;

use crate::entry::EntryError;
use crate::{Block, QueueState, RunSet, varint};

/// Where a block is stored outside the checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockAddress {
    /// The number of the index file.
    pub file: u64,
    /// The block's position among those of the file.
    pub slot: u32,
}

/// Returns the address of a block that need not be embedded.
pub type Locate<'a> = &'a dyn Fn(&Block) -> Option<BlockAddress>;
/// Returns the block at an address, or `None` if it is missing.
pub type Load<'a> = &'a mut dyn FnMut(BlockAddress) -> Option<Arc<Block>>;

/// The least bytes of a state.
pub(super) const STATE_BYTES_MIN: usize = 6;

/// The kinds of a level's parts.
const END: u64 = 0;
const EMBEDDED: u64 = 1;
/// An embedded block of the newest runs, which stay unpacked.
const RECENT: u64 = 2;
/// Blocks in consecutive slots of one file.
const EXTENT: u64 = 3;

fn put_all<const N: usize>(out: &mut Vec<u8>, values: [u64; N]) {
    values.into_iter().for_each(|value| varint::put(out, value));
}

pub(crate) fn encode_state(state: &QueueState, locate: Locate<'_>, out: &mut Vec<u8>) {
    put_all(out, [state.next_seq, state.delivered_end, state.bytes]);
    varint::put(out, state.levels.len() as u64);
    for level in &state.levels {
        encode_level(level, locate, out);
    }
    varint::put(out, state.returns.len() as u64);
    let mut before = 0;
    for (seq, count) in &state.returns {
        put_all(out, [seq - before, u64::from(*count)]);
        before = *seq;
    }
    varint::put(out, state.ttls.words().len() as u64);
    for (first, ttl) in state.ttls.words() {
        put_all(out, [first, ttl]);
    }
}

fn embed(kind: u64, block: &Block, out: &mut Vec<u8>) {
    let bytes = block.bytes();
    put_all(out, [kind, bytes.len() as u64]);
    out.extend_from_slice(&bytes);
}

fn encode_level(level: &RunSet, locate: Locate<'_>, out: &mut Vec<u8>) {
    let (front, recent) = level.unpacked();
    for block in Block::pack_all(front.iter().copied()) {
        embed(EMBEDDED, &block, out);
    }
    let mut blocks = level.blocks().map(|b| (b, locate(b))).peekable();
    while let Some((block, address)) = blocks.next() {
        let Some(BlockAddress { file, slot }) = address else {
            embed(EMBEDDED, block, out);
            continue;
        };
        let mut end = slot + 1;
        while let Some(_next) = blocks.next_if(|b| b.1 == Some(BlockAddress { file, slot: end })) {
            end += 1;
        }
        put_all(out, [EXTENT, file, slot.into(), (end - slot).into()]);
    }
    for block in Block::pack_all(recent.iter().copied()) {
        embed(RECENT, &block, out);
    }
    varint::put(out, END);
}

pub(super) fn decode_state(
    c: &mut ByteReader<'_>,
    load: Load<'_>,
) -> Result<QueueState, EntryError> {
    let mut state = QueueState {
        next_seq: c.varint()?,
        delivered_end: c.varint()?,
        bytes: c.varint()?,
        ..QueueState::default()
    };
    for _ in 0..c.varint::<u16>()? {
        state.levels.push(decode_level(c, state.next_seq, load)?);
    }
    let mut seq = 0_u64;
    for at in 0..c.varint::<u32>()? {
        let step: u64 = c.varint()?;
        match seq.checked_add(step).filter(|_| step > 0 || at == 0) {
            Some(next) => seq = next,
            None => return c.malformed(),
        }
        state.returns.insert(seq, c.varint()?);
    }
    for _ in 0..c.varint::<u16>()? {
        if !state.ttls.add_words((c.varint()?, c.varint()?)) {
            return c.malformed();
        }
    }
    Ok(state)
}

fn decode_level(
    c: &mut ByteReader<'_>,
    next_seq: u64,
    load: Load<'_>,
) -> Result<RunSet, EntryError> {
    let (mut level, mut end) = (RunSet::default(), 0);
    // A block must exist, follow the previous one, and have only numbers that were given out.
    let mut check = |block: Option<Arc<Block>>| {
        let block = block.filter(|block| block.first() >= end && block.end() <= next_seq)?;
        end = block.end();
        Some(block)
    };
    loop {
        match c.varint::<u64>()? {
            END => return Ok(level),
            kind @ (EMBEDDED | RECENT) => {
                let len = c.varint()?;
                match check(Block::parse(c.bytes(len)?).map(Arc::new)) {
                    Some(block) if kind == RECENT => block.runs().for_each(|r| level.push_run(r)),
                    Some(block) => level.push_block(block),
                    None => return c.malformed(),
                }
            }
            EXTENT => {
                let (file, first, count) = (c.varint()?, c.varint::<u32>()?, c.varint::<u32>()?);
                for slot in first..first.saturating_add(count) {
                    match check(load(BlockAddress { file, slot })) {
                        Some(block) => level.push_block(block),
                        None => return c.malformed(),
                    }
                }
            }
            _ => return c.malformed(),
        }
    }
}
