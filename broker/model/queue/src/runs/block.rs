//! An immutable block of delta-coded runs. `storage/FORMAT.md` describes the bytes.

use std::any::Any;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leveret_bytes::Location;
use smallvec::SmallVec;

use super::Run;
use crate::memory::{Area, Charge};
use crate::{Seq, varint};

/// The most runs in a block.
pub(super) const RUNS_MAX: usize = 512;

/// Flags in the low bits of a run's first integer. The other bits are the distance from the
/// previous location, in units of [`ALIGNMENT`].
const FLAG_BITS: u32 = 4;
/// The run does not start where the previous one ends; the gap follows.
const GAP: u64 = 1;
/// The run has several messages or a span; both numbers follow.
const MANY: u64 = 2;
/// The location is in the pager.
const PAGED: u64 = 4;
/// The distance is negative, unaligned or too large; it follows in bytes, zigzag-coded.
const FAR: u64 = 8;
/// Records start at multiples of this.
const ALIGNMENT: u64 = 8;

/// A file that holds the bytes of blocks that were paged out.
pub trait BlockFile: Any + Send + Sync {
    /// Returns the bytes of the block in `slot`. It never returns other bytes than were written:
    /// if it cannot read them, it does not return.
    fn read(&self, slot: u32) -> Arc<[u8]>;

    /// Whether [`BlockFile::read`] would not wait for the disk. Otherwise it starts to load the
    /// block in the background.
    fn is_cached(&self, _slot: u32) -> bool {
        true
    }
}

/// Where a block's bytes are.
#[derive(Clone)]
enum Data {
    Heap(Arc<[u8]>),
    Paged(Arc<dyn BlockFile>, u32),
}

/// The values against which the next run is coded.
#[derive(Clone, Copy)]
struct Previous {
    end: Seq,
    /// The last location in the journal and the last one in the pager.
    locations: [u64; 2],
}

impl Previous {
    const START: Previous = Previous {
        end: 0,
        locations: [0, Location::PAGED],
    };

    #[inline]
    fn encode(&mut self, run: Run, out: &mut Vec<u8>) {
        let is_paged = !run.location.is_journaled();
        let before = std::mem::replace(&mut self.locations[is_paged as usize], run.location.0);
        let distance = run.location.0.wrapping_sub(before);
        let gap = run.first.wrapping_sub(self.end);
        self.end = run.end();
        let is_far = !distance.is_multiple_of(ALIGNMENT) || distance >> (64 - FLAG_BITS) != 0;
        let is_many = run.count != 1 || run.span != 0;
        let near = (distance / ALIGNMENT) << FLAG_BITS;
        let flags = ((gap != 0) as u64 * GAP) | (is_many as u64 * MANY) | (is_paged as u64 * PAGED);
        varint::put(out, flags | if is_far { FAR } else { near });
        if is_far {
            varint::put(out, (distance << 1) ^ ((distance as i64 >> 63) as u64));
        }
        if gap != 0 {
            varint::put(out, gap);
        }
        if is_many {
            varint::put(out, run.count.into());
            varint::put(out, run.span.into());
        }
    }

    #[inline]
    fn decode(&mut self, bytes: &[u8], at: &mut usize) -> Option<Run> {
        let tag = varint::take(bytes, at)?;
        let mut distance = (tag >> FLAG_BITS) * ALIGNMENT;
        if tag & FAR != 0 {
            let zigzag = varint::take(bytes, at)?;
            distance = (zigzag >> 1) ^ (zigzag & 1).wrapping_neg();
        }
        let location = &mut self.locations[(tag & PAGED != 0) as usize];
        *location = location.wrapping_add(distance);
        let mut run = Run::single(self.end, Location(*location));
        if tag & GAP != 0 {
            run.first = run.first.wrapping_add(varint::take(bytes, at)?);
        }
        if tag & MANY != 0 {
            run.count = u32::try_from(varint::take(bytes, at)?).ok()?;
            run.span = u32::try_from(varint::take(bytes, at)?).ok()?;
        }
        self.end = run.end();
        Some(run)
    }
}

/// Up to 512 consecutive runs of one priority level of a queue.
///
/// A summary stays in memory, so that searches and space accounting do not read the block.
pub struct Block {
    first: Seq,
    messages: u64,
    runs: u32,
    location_max: Location,
    /// The coder's state after the last run.
    previous: Previous,
    /// Pairs of integers: the distance from the previous segment, and the number of messages.
    segments: Box<[u8]>,
    data: Mutex<(Data, Charge)>,
    /// How often [`Block::is_ready`] has found the bytes on disk only.
    misses: AtomicU32,
}

impl std::fmt::Debug for Block {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Block({}..{})", self.first, self.end())
    }
}

/// A block under construction.
struct Packer {
    first: Seq,
    messages: u64,
    runs: u32,
    location_max: Location,
    previous: Previous,
    /// The number of messages in each segment, ascending.
    segments: SmallVec<(u32, u64), 8>,
    bytes: Vec<u8>,
}

impl Packer {
    fn new(bytes: Vec<u8>) -> Packer {
        Packer {
            first: 0,
            messages: 0,
            runs: 0,
            location_max: Location::ZERO,
            previous: Previous::START,
            segments: SmallVec::new(),
            bytes,
        }
    }

    /// Adds a run to the summary.
    #[inline]
    fn count(&mut self, run: Run) {
        if self.runs == 0 {
            self.first = run.first;
        }
        self.runs += 1;
        let (segment, messages) = (run.location.segment(), u64::from(run.count));
        self.messages += messages;
        self.location_max = self.location_max.max(run.location);
        match self.segments.last_mut() {
            Some((last, sum)) if *last == segment => *sum += messages,
            _ => match self.segments.binary_search_by_key(&segment, |(id, _)| *id) {
                Ok(at) => self.segments[at].1 += messages,
                Err(at) => self.segments.insert(at, (segment, messages)),
            },
        }
    }

    fn finish(mut self, runs: impl Iterator<Item = Run>) -> Block {
        for run in runs {
            self.count(run);
            self.previous.encode(run, &mut self.bytes);
        }
        let data = Data::Heap(self.bytes.as_slice().into());
        self.bytes.clear();
        let mut before = 0;
        for (segment, messages) in self.segments {
            varint::put(&mut self.bytes, (segment - before).into());
            varint::put(&mut self.bytes, messages);
            before = segment;
        }
        let block = Block {
            first: self.first,
            messages: self.messages,
            runs: self.runs,
            location_max: self.location_max,
            previous: self.previous,
            segments: self.bytes.as_slice().into(),
            data: Mutex::new((data.clone(), Charge::new(Area::Index, 0))),
            misses: AtomicU32::new(0),
        };
        block.set_data(data);
        block
    }
}

impl Block {
    /// The most bytes in a block: a run takes at most 32.
    pub const BYTES_MAX: usize = RUNS_MAX * 32;

    /// Packs between one and [`RUNS_MAX`] ascending runs.
    pub(super) fn pack(runs: impl Iterator<Item = Run>) -> Block {
        Packer::new(Vec::with_capacity(1024)).finish(runs)
    }

    /// Packs any number of ascending runs.
    pub(crate) fn pack_all(runs: impl Iterator<Item = Run>) -> impl Iterator<Item = Block> {
        let mut runs = runs.peekable();
        std::iter::from_fn(move || {
            runs.peek()?;
            Some(Block::pack(runs.by_ref().take(RUNS_MAX)))
        })
    }

    /// A copy with further runs at its end. The present runs are not decoded.
    pub(super) fn extended(&self, runs: impl Iterator<Item = Run>) -> Block {
        let own = self.bytes();
        let mut bytes = Vec::with_capacity(own.len() + 128);
        bytes.extend_from_slice(&own);
        let packer = Packer {
            first: self.first,
            messages: self.messages,
            runs: self.runs,
            location_max: self.location_max,
            previous: self.previous,
            segments: self.segments().collect(),
            bytes,
        };
        packer.finish(runs)
    }

    /// Validates stored bytes. Returns `None` unless they are 1 to 512 ascending, non-empty runs.
    pub fn parse(bytes: &[u8]) -> Option<Block> {
        if bytes.is_empty() || bytes.len() > Block::BYTES_MAX {
            return None;
        }
        let (mut packer, mut at) = (Packer::new(bytes.to_vec()), 0);
        while at < bytes.len() {
            let end = packer.previous.end;
            let run = packer.previous.decode(bytes, &mut at)?;
            run.first.checked_add(run.count.into())?;
            if run.count == 0 || run.first < end || packer.runs as usize == RUNS_MAX {
                return None;
            }
            packer.count(run);
        }
        Some(packer.finish(std::iter::empty()))
    }

    /// The first number.
    pub fn first(&self) -> Seq {
        self.first
    }

    /// One past the last number.
    pub fn end(&self) -> Seq {
        self.previous.end
    }

    pub(super) fn messages(&self) -> u64 {
        self.messages
    }

    pub(crate) fn run_count(&self) -> usize {
        self.runs as usize
    }

    pub(super) fn location_max(&self) -> Location {
        self.location_max
    }

    /// The number of messages in each segment, ascending.
    pub(super) fn segments(&self) -> impl Iterator<Item = (u32, u64)> + '_ {
        let (mut at, mut segment) = (0, 0);
        std::iter::from_fn(move || {
            segment += varint::take(&self.segments, &mut at)? as u32;
            Some((segment, varint::take(&self.segments, &mut at)?))
        })
    }

    /// Decodes the runs.
    pub(crate) fn runs(&self) -> impl Iterator<Item = Run> + use<> {
        let (bytes, mut at, mut previous) = (self.bytes(), 0, Previous::START);
        std::iter::from_fn(move || previous.decode(&bytes, &mut at))
    }

    fn data(&self) -> MutexGuard<'_, (Data, Charge)> {
        self.data.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_data(&self, data: Data) {
        let heap = match &data {
            Data::Heap(bytes) => bytes.len(),
            Data::Paged(..) => 0,
        };
        let mut guard = self.data();
        guard.0 = data;
        guard.1.set(size_of::<Block>() + self.segments.len() + heap);
    }

    /// The coded runs. A block that is paged out reads them from its file.
    pub fn bytes(&self) -> Arc<[u8]> {
        let data = self.data().0.clone();
        match data {
            Data::Heap(bytes) => bytes,
            Data::Paged(file, slot) => file.read(slot),
        }
    }

    /// Whether the block should be read now, because that does not wait for the disk. Otherwise it
    /// is loaded in the background.
    pub(super) fn is_ready(&self) -> bool {
        /// A bad sector never reaches the page cache. Only a read finds it, and rebuilds the block.
        const MISSES_MAX: u32 = 32;
        let is_cached = self.file().is_none_or(|(file, slot)| file.is_cached(slot));
        is_cached || self.misses.fetch_add(1, Ordering::Relaxed) >= MISSES_MAX
    }

    /// The file and slot that hold the bytes, if the block is paged out.
    pub fn file(&self) -> Option<(Arc<dyn BlockFile>, u32)> {
        match &self.data().0 {
            Data::Heap(_) => None,
            Data::Paged(file, slot) => Some((Arc::clone(file), *slot)),
        }
    }

    /// Frees the bytes, for all sets that share the block. `file` must have them in `slot`.
    pub fn page_out(&self, file: Arc<dyn BlockFile>, slot: u32) {
        self.set_data(Data::Paged(file, slot));
    }

    /// Reads the bytes back into memory, and releases the file.
    pub fn page_in(&self) {
        self.set_data(Data::Heap(self.bytes()));
    }
}
