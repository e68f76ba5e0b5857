//! A stream's stored offsets and publisher sequences.
//!
//! The leader and the replicas make the same changes in the same order, so they also forget the same
//! references.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::ByteReader;

use super::query::StreamTracking;
use crate::Seq;
use crate::handover::{Notes, records};
use crate::memory::{Area, Charge};

/// The longest name of a publisher or of a stored offset.
pub const REFERENCE_BYTES_MAX: usize = 255;
/// The most publishers, and the most offsets, that one stream keeps.
const REFERENCES_MAX: usize = 10_000;
/// The estimated memory of a reference besides its name.
const OVERHEAD_BYTES: usize = 128;

/// One number for each reference. A full table forgets the reference that was written longest ago.
#[derive(Clone, Debug)]
pub(crate) struct References {
    /// Each reference's key in `by_age`.
    by_name: BTreeMap<Arc<[u8]>, u64>,
    by_age: BTreeMap<u64, (Arc<[u8]>, u64)>,
    bytes: usize,
    charge: Charge,
}

impl Default for References {
    fn default() -> References {
        References {
            by_name: BTreeMap::new(),
            by_age: BTreeMap::new(),
            bytes: 0,
            charge: Charge::new(Area::Deduplication, 0),
        }
    }
}

impl References {
    pub fn get(&self, name: &[u8]) -> Option<u64> {
        Some(self.by_age.get(self.by_name.get(name)?)?.1)
    }

    pub fn is_full(&self) -> bool {
        self.by_name.len() >= REFERENCES_MAX
    }

    /// The references and their numbers, in the order in which they were last written.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.by_age
            .values()
            .map(|(name, number)| (&name[..], *number))
    }

    fn set(&mut self, name: &[u8], number: u64) {
        let name = self.remove(name).unwrap_or_else(|| name.into());
        if self.is_full()
            && let Some((oldest, _)) = self.by_age.values().next().cloned()
        {
            self.remove(&oldest);
        }
        let age = self
            .by_age
            .last_key_value()
            .map_or(0, |(newest, _)| newest + 1);
        self.bytes += name.len() + OVERHEAD_BYTES;
        self.charge.set(self.bytes);
        self.by_name.insert(Arc::clone(&name), age);
        self.by_age.insert(age, (name, number));
    }

    fn remove(&mut self, name: &[u8]) -> Option<Arc<[u8]>> {
        let (name, _) = self.by_age.remove(&self.by_name.remove(name)?)?;
        self.bytes -= name.len() + OVERHEAD_BYTES;
        self.charge.set(self.bytes);
        Some(name)
    }
}

/// One logged change of a [`Tracking`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change<'a> {
    /// Raises a publisher's highest publishing id.
    Sequence(&'a [u8], u64),
    Offset(&'a [u8], u64),
    NoOffset(&'a [u8]),
    /// Raises [`Tracking::floor`].
    Floor(Seq),
}

/// The stored offsets and publisher sequences of one stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tracking {
    pub sequences: References,
    pub offsets: References,
    /// The lowest number of a new message. A stream that is restored without messages would
    /// otherwise reuse the offsets that its consumers have stored.
    pub floor: Seq,
}

/// The state of a stream that has had a change. Checkpoints and new leaders share it until the next.
pub(crate) type SharedTracking = Option<Arc<Tracking>>;

impl Change<'_> {
    pub fn apply(self, tracking: &mut SharedTracking) {
        let Tracking {
            sequences,
            offsets,
            floor,
        } = Arc::make_mut(tracking.get_or_insert_default());
        match self {
            Change::Sequence(name, id) => {
                sequences.set(name, id.max(sequences.get(name).unwrap_or(0)))
            }
            Change::Offset(name, offset) => offsets.set(name, offset),
            Change::NoOffset(name) => _ = offsets.remove(name),
            Change::Floor(seq) => *floor = seq.max(*floor),
        }
    }
}

/// The stored offsets and publisher sequences in a piece of a backup. The piece of a stream without
/// messages also gives a piece with nothing but the number at which that stream continues.
pub fn tracking_in(piece: &[u8]) -> Option<(StreamTracking, Option<Vec<u8>>)> {
    let tracking = Notes::decode(&mut ByteReader::new(piece)).ok()?.tracking?;
    let floor = (tracking.floor > 0).then(|| records::tracking(Change::Floor(tracking.floor)));
    Some((tracking.listed(), floor))
}

impl Tracking {
    pub fn listed(&self) -> StreamTracking {
        let [offsets, sequences] = [&self.offsets, &self.sequences].map(|references| {
            references
                .iter()
                .map(|(name, number)| (String::from_utf8_lossy(name).into_owned(), number))
                .collect()
        });
        StreamTracking { offsets, sequences }
    }

    /// The changes that build this state. There is at least one.
    pub fn changes(&self) -> impl Iterator<Item = Change<'_>> {
        let Tracking {
            sequences,
            offsets,
            floor,
        } = self;
        let sequences = sequences
            .iter()
            .map(|(name, id)| Change::Sequence(name, id));
        let offsets = offsets
            .iter()
            .map(|(name, offset)| Change::Offset(name, offset));
        sequences.chain(offsets).chain([Change::Floor(*floor)])
    }
}
