//! A sorted map from sequence numbers, for messages that are looked up in any order.
//!
//! A lookup reads one hash bucket and one cell, whatever the map's size. A B-tree of the same
//! messages misses the processor's cache on several levels, and shifts values with each change.

use std::collections::BTreeSet;

use rustc_hash::FxHashMap;

use crate::Seq;

const CHUNK_SEQS: u64 = 64;
/// A chunk is compacted when it has more cells than both of these allow.
const CELLS_KEPT: usize = 4;
const CELLS_PER_VALUE_MAX: usize = 3;

/// The values of up to [`CHUNK_SEQS`] consecutive numbers. A removed value leaves an empty cell
/// until the chunk is compacted.
#[derive(Debug)]
struct Chunk<T> {
    /// One bit for each number that has a cell, and one for each that has a value.
    allocated: u64,
    present: u64,
    cells: Vec<Option<T>>,
}

#[inline]
fn bit(seq: Seq) -> u64 {
    1 << (seq % CHUNK_SEQS)
}

impl<T> Chunk<T> {
    /// The number of cells before that of `seq`.
    #[inline]
    fn rank(&self, seq: Seq) -> usize {
        (self.allocated & (bit(seq) - 1)).count_ones() as usize
    }

    #[inline]
    fn position(&self, seq: Seq) -> Option<usize> {
        (self.present & bit(seq) != 0).then(|| self.rank(seq))
    }

    /// Frees the empty cells, and returns their number.
    #[inline(never)]
    fn compact(&mut self) -> usize {
        let before = self.cells.capacity();
        self.cells.retain(Option::is_some);
        self.cells.shrink_to_fit();
        self.allocated = self.present;
        before - self.cells.capacity()
    }
}

#[derive(Debug)]
struct Table<T> {
    /// No chunk is empty.
    chunks: FxHashMap<u64, Chunk<T>>,
    /// The keys of `chunks`.
    order: BTreeSet<u64>,
    first: Option<Seq>,
    /// The sum of the chunks' capacities.
    capacity: usize,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Table {
            chunks: FxHashMap::default(),
            order: BTreeSet::new(),
            first: None,
            capacity: 0,
        }
    }
}

impl<T> Table<T> {
    #[inline(never)]
    fn remove_chunk(&mut self, number: u64) {
        let removed = self.chunks.remove(&number);
        self.capacity -= removed.map_or(0, |chunk| chunk.cells.capacity());
        self.order.remove(&number);
        self.first = self.order.first().map(|lowest| {
            lowest * CHUNK_SEQS + u64::from(self.chunks[lowest].present.trailing_zeros())
        });
        if self.chunks.capacity() > 8 * self.chunks.len().max(1) {
            self.chunks.shrink_to(2 * self.chunks.len());
        }
    }
}

/// The map allocates nothing until it gets its first value, which keeps an idle queue small.
#[derive(Debug)]
pub(crate) struct SeqMap<T> {
    len: usize,
    table: Option<Box<Table<T>>>,
}

impl<T> Default for SeqMap<T> {
    fn default() -> Self {
        SeqMap {
            len: 0,
            table: None,
        }
    }
}

impl<T> SeqMap<T> {
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    pub fn first_seq(&self) -> Option<Seq> {
        self.table.as_ref()?.first
    }

    /// Finds the cell of a value without reading it, for a [prefetch](mod@crate::prefetch).
    #[inline(always)]
    pub fn cell(&self, seq: Seq) -> Option<&Option<T>> {
        let chunk = self.table.as_ref()?.chunks.get(&(seq / CHUNK_SEQS))?;
        chunk.cells.get(chunk.position(seq)?)
    }

    #[inline]
    pub fn contains(&self, seq: Seq) -> bool {
        self.cell(seq).is_some()
    }

    #[inline]
    pub fn get(&self, seq: Seq) -> Option<&T> {
        self.cell(seq)?.as_ref()
    }

    #[inline]
    pub fn get_mut(&mut self, seq: Seq) -> Option<&mut T> {
        let chunk = self.table.as_mut()?.chunks.get_mut(&(seq / CHUNK_SEQS))?;
        let at = chunk.position(seq)?;
        chunk.cells.get_mut(at)?.as_mut()
    }

    /// Adds or replaces a value.
    #[inline]
    pub fn insert(&mut self, seq: Seq, value: T) {
        *self.occupy(seq) = Some(value);
    }

    /// Counts `seq` as present, and returns the cell that the caller has to fill.
    fn occupy(&mut self, seq: Seq) -> &mut Option<T> {
        let table = &mut **self.table.get_or_insert_default();
        let chunk = table.chunks.entry(seq / CHUNK_SEQS).or_insert_with(|| {
            table.order.insert(seq / CHUNK_SEQS);
            Chunk {
                allocated: 0,
                present: 0,
                cells: Vec::new(),
            }
        });
        let at = chunk.rank(seq);
        if chunk.allocated & bit(seq) == 0 {
            chunk.allocated |= bit(seq);
            table.capacity -= chunk.cells.capacity();
            chunk.cells.insert(at, None);
            table.capacity += chunk.cells.capacity();
        }
        self.len += usize::from(chunk.present & bit(seq) == 0);
        chunk.present |= bit(seq);
        table.first = Some(table.first.map_or(seq, |first| first.min(seq)));
        &mut chunk.cells[at]
    }

    pub fn remove(&mut self, seq: Seq) -> Option<T> {
        let (table, number) = (self.table.as_deref_mut()?, seq / CHUNK_SEQS);
        let chunk = table.chunks.get_mut(&number)?;
        let at = chunk.position(seq)?;
        let value = chunk.cells[at].take();
        chunk.present &= !bit(seq);
        self.len -= 1;
        if chunk.present == 0 {
            table.remove_chunk(number);
            return value;
        }
        if table.first == Some(seq) {
            table.first = Some(number * CHUNK_SEQS + u64::from(chunk.present.trailing_zeros()));
        }
        if chunk.cells.capacity()
            > CELLS_KEPT.max(CELLS_PER_VALUE_MAX * chunk.present.count_ones() as usize)
        {
            table.capacity -= chunk.compact();
        }
        value
    }

    /// The values from number `from` on, in order.
    pub fn values_from(&self, from: Seq) -> impl Iterator<Item = &T> {
        self.table.iter().flat_map(move |table| {
            table
                .order
                .range(from / CHUNK_SEQS..)
                .flat_map(move |number| {
                    let chunk = &table.chunks[number];
                    chunk.cells[chunk.rank(from.max(number * CHUNK_SEQS))..]
                        .iter()
                        .flatten()
                })
        })
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.values_from(0)
    }

    /// All values, in order. The first step sorts the chunks.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let chunks = self.table.iter_mut().flat_map(|table| {
            let mut chunks = Vec::from_iter(&mut table.chunks);
            chunks.sort_unstable_by_key(|(number, _)| **number);
            chunks
        });
        chunks.flat_map(|(_, chunk)| chunk.cells.iter_mut().flatten())
    }

    pub fn into_values(mut self) -> impl Iterator<Item = T> {
        std::iter::from_fn(move || self.remove(self.first_seq()?))
    }

    pub fn memory_bytes(&self) -> usize {
        /// A chunk's bucket in a table that is half full, and its entry in the order.
        const CHUNK_BYTES: usize = 112;
        self.table.as_ref().map_or(0, |table| {
            table.capacity * size_of::<Option<T>>() + table.chunks.len() * CHUNK_BYTES
        })
    }
}

impl<T> Extend<(Seq, T)> for SeqMap<T> {
    fn extend<I: IntoIterator<Item = (Seq, T)>>(&mut self, values: I) {
        values
            .into_iter()
            .for_each(|(seq, value)| self.insert(seq, value));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn map_agrees_with_a_btree_while_it_grows_and_shrinks() {
        let (mut map, mut model, mut random) = (SeqMap::default(), BTreeMap::new(), 1_u64);
        for step in 0..40_000_u64 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let seq = (random >> 40) % 2000;
            let inserts_of_64 = if step / 10_000 % 2 == 0 { 56 } else { 1 };
            if (random >> 30) % 64 < inserts_of_64 {
                map.insert(seq, step);
                model.insert(seq, step);
            } else {
                assert_eq!(map.remove(seq), model.remove(&seq));
            }
            assert_eq!(map.get(seq + 1), model.get(&(seq + 1)));
            assert_eq!(
                (map.len(), map.first_seq()),
                (model.len(), model.keys().next().copied())
            );
            if step % 500 == 0 {
                assert!(
                    map.values_from(seq)
                        .eq(model.range(seq..).map(|(_, value)| value))
                );
                assert!(map.values_mut().eq(model.values_mut()));
            }
        }
        assert!(map.into_values().eq(model.into_values()));
    }

    #[test]
    fn memory_follows_the_values_that_are_left() {
        let mut map = SeqMap::default();
        map.extend((0..64_000).map(|seq| (seq, [seq; 5])));
        let full = map.memory_bytes();
        (0..64_000)
            .filter(|seq| seq % 8 != 0)
            .for_each(|seq| _ = map.remove(seq));
        assert!(
            map.memory_bytes() < full / 2,
            "{} of {full}",
            map.memory_bytes()
        );
        (0..64_000).for_each(|seq| _ = map.remove(seq));
        assert_eq!(map.memory_bytes(), 0);
    }
}
