//! A stream's stored offsets and publisher sequences.
//!
//! The leader and the replicas make the same changes in the same order. The leader refuses a new
//! reference that a table has no space for.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::{ByteReader, QueueId};

use super::query::StreamTracking;
use super::skipped::SkippedIds;
use crate::handover::{Notes, records};
use crate::memory::{Area, Charge};
use crate::{Effects, Seq};

/// The longest name of a publisher or of a stored offset.
pub const REFERENCE_BYTES_MAX: usize = 255;
/// The memory of one stream's publishers, and that of its offsets: about 110,000 short names each.
const TABLE_BYTES_MAX: usize = 16 << 20;
/// The most references in a table before [`Change::BoundByBytes`].
const REFERENCES_MAX: usize = 10_000;
/// The estimated memory of a reference besides its name.
const OVERHEAD_BYTES: usize = 128;

/// One number for each reference. Earlier releases logged changes beyond the bound, and such a change
/// removes the reference that was written longest ago.
#[derive(Clone, Debug)]
pub(crate) struct References {
    /// Each reference's key in `by_age`.
    by_name: BTreeMap<Arc<[u8]>, u64>,
    by_age: BTreeMap<u64, (Arc<[u8]>, u64)>,
    bytes: usize,
    is_bound_by_bytes: bool,
    charge: Charge,
}

impl Default for References {
    fn default() -> References {
        References {
            by_name: BTreeMap::new(),
            by_age: BTreeMap::new(),
            bytes: 0,
            is_bound_by_bytes: false,
            charge: Charge::new(Area::Deduplication, 0),
        }
    }
}

impl References {
    pub fn get(&self, name: &[u8]) -> Option<u64> {
        Some(self.by_age.get(self.by_name.get(name)?)?.1)
    }

    /// Whether a further name of this length exceeds the bound.
    fn lacks_space_for(&self, name_bytes: usize) -> bool {
        if self.is_bound_by_bytes {
            self.bytes + name_bytes + OVERHEAD_BYTES > TABLE_BYTES_MAX
        } else {
            self.by_name.len() >= REFERENCES_MAX
        }
    }

    fn has_space_for(&self, name: &[u8]) -> bool {
        !self.lacks_space_for(name.len()) || self.by_name.contains_key(name)
    }

    /// The references and their numbers, in the order in which they were last written.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.by_age
            .values()
            .map(|(name, number)| (&name[..], *number))
    }

    fn set(&mut self, name: &[u8], number: u64) {
        let name = self.remove(name).unwrap_or_else(|| name.into());
        while self.lacks_space_for(name.len())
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
    /// Replaces the limit on the number of references by that on their bytes.
    BoundByBytes,
    /// Adds the first and the last of a publisher's [`SkippedIds`].
    Skipped(&'a [u8], u64, u64),
    /// Removes an id from a publisher's [`SkippedIds`].
    Unskipped(&'a [u8], u64),
}

/// A reference that a full stream has refused.
#[derive(Clone, Debug)]
pub struct RefusedReference {
    /// The stream.
    pub stream: QueueId,
    /// `stored offset` or `publisher sequence`.
    pub kind: &'static str,
    /// The reference.
    pub name: String,
}

/// The part of [`Effects`] that concerns full tables.
#[derive(Debug, Default)]
pub(crate) struct FullTables {
    /// The first reference that was refused since the driver last asked, and the number of all.
    refused: Option<(RefusedReference, u64)>,
}

impl Effects {
    /// Takes the first reference that a stream has refused, and the number of all.
    #[inline]
    pub fn take_refused_references(&mut self) -> Option<(RefusedReference, u64)> {
        self.full_tables.refused.take()
    }
}

/// The stored offsets and publisher sequences of one stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tracking {
    pub sequences: References,
    pub offsets: References,
    pub skipped: SkippedIds,
    /// The lowest number of a new message. A stream that is restored without messages would
    /// otherwise reuse the offsets that its consumers have stored.
    pub floor: Seq,
}

/// The state of a stream that has had a change. Checkpoints and new leaders share it until the next.
pub(crate) type SharedTracking = Option<Arc<Tracking>>;

impl Change<'_> {
    /// Applies a change on the stream's leader, and returns the records that repeat it on a replica.
    pub fn admit(self, tracking: &mut SharedTracking) -> Vec<u8> {
        let mut logged = Vec::new();
        // This cannot wait for a full table: replicas apply a restored piece before the leader does.
        if !tracking.as_ref().is_some_and(|all| all.is_bound_by_bytes()) {
            Change::BoundByBytes.apply(tracking);
            logged = records::tracking(Change::BoundByBytes);
        }
        self.apply(tracking);
        if logged.is_empty() {
            return records::tracking(self);
        }
        [logged, records::tracking(self)].concat()
    }

    /// Whether the stream lacks the space for the change's reference. Notes the refusal in `full`.
    pub fn is_refused(
        self,
        stream: QueueId,
        tracking: &SharedTracking,
        full: &mut FullTables,
    ) -> bool {
        let all = tracking.as_deref();
        let Some(all) = all.filter(|all| all.is_bound_by_bytes()) else {
            return false;
        };
        let (kind, name, table) = match self {
            Change::Sequence(name, _) => ("publisher sequence", name, &all.sequences),
            Change::Offset(name, _) => ("stored offset", name, &all.offsets),
            _ => return false,
        };
        if table.has_space_for(name) {
            return false;
        }
        let first = || {
            let name = String::from_utf8_lossy(name).into_owned();
            (RefusedReference { stream, kind, name }, 0)
        };
        full.refused.get_or_insert_with(first).1 += 1;
        true
    }

    pub fn apply(self, tracking: &mut SharedTracking) {
        let Tracking {
            sequences,
            offsets,
            skipped,
            floor,
        } = Arc::make_mut(tracking.get_or_insert_default());
        match self {
            Change::Sequence(name, id) => {
                sequences.set(name, id.max(sequences.get(name).unwrap_or(0)))
            }
            Change::Offset(name, offset) => offsets.set(name, offset),
            Change::NoOffset(name) => _ = offsets.remove(name),
            Change::Floor(seq) => *floor = seq.max(*floor),
            Change::BoundByBytes => {
                (sequences.is_bound_by_bytes, offsets.is_bound_by_bytes) = (true, true);
            }
            Change::Skipped(name, first, last) => skipped.add(name, first..=last),
            Change::Unskipped(name, id) => skipped.remove(name, id),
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
    pub fn is_bound_by_bytes(&self) -> bool {
        self.offsets.is_bound_by_bytes
    }

    pub fn listed(&self) -> StreamTracking {
        let [offsets, sequences] = [&self.offsets, &self.sequences].map(|references| {
            references
                .iter()
                .map(|(name, number)| (String::from_utf8_lossy(name).into_owned(), number))
                .collect()
        });
        StreamTracking { offsets, sequences }
    }

    /// The changes that build this state, without [`Change::BoundByBytes`]. There is at least one.
    pub fn changes(&self) -> impl Iterator<Item = Change<'_>> {
        let Tracking {
            sequences,
            offsets,
            skipped,
            floor,
        } = self;
        let sequences = sequences
            .iter()
            .map(|(name, id)| Change::Sequence(name, id));
        let offsets = offsets
            .iter()
            .map(|(name, offset)| Change::Offset(name, offset));
        let skipped = skipped
            .iter()
            .map(|(name, ids)| Change::Skipped(name, *ids.start(), *ids.end()));
        sequences
            .chain(offsets)
            .chain(skipped)
            .chain([Change::Floor(*floor)])
    }
}
