//! `Registry`: a slab with an index by name. Routing tables refer to a queue or exchange by its
//! four-byte slot, so a changed record is replaced in only one place.

use std::ops::Index;

use rustc_hash::{FxHashMap, FxHashSet};

use crate::model::Name;
use crate::pattern::{Gram, Requirement, grams_of};

/// The index of an entry, which is stable until the entry is removed.
pub(crate) type Slot = u32;

/// Entries by name and by slot. Slots depend on the registry's history, so they must not determine
/// any visible order.
#[derive(Debug)]
pub(crate) struct Registry<T> {
    by_name: FxHashMap<Name, Slot>,
    entries: Vec<Option<T>>,
    free: Vec<Slot>,
    /// The entries whose names have each gram. Only a vhost with many policies keeps this.
    by_gram: Option<GramIndex>,
}

#[derive(Debug, Default)]
struct GramIndex(FxHashMap<Gram, FxHashSet<Slot>>);

impl GramIndex {
    fn add(&mut self, name: &str, slot: Slot) {
        for gram in grams_of(name) {
            self.0.entry(gram).or_default().insert(slot);
        }
    }

    fn remove(&mut self, name: &str, slot: Slot) {
        for gram in grams_of(name) {
            if self
                .0
                .get_mut(&gram)
                .is_some_and(|slots| slots.remove(&slot) && slots.is_empty())
            {
                self.0.remove(&gram);
            }
        }
    }
}

impl<T> Default for Registry<T> {
    fn default() -> Self {
        Registry {
            by_name: FxHashMap::default(),
            entries: Vec::new(),
            free: Vec::new(),
            by_gram: None,
        }
    }
}

impl<T> Registry<T> {
    /// The slot of a name.
    #[inline]
    pub fn slot(&self, name: &str) -> Option<Slot> {
        self.by_name.get(name).copied()
    }

    /// The entry at a slot.
    #[inline]
    pub fn at(&self, slot: Slot) -> Option<&T> {
        self.entries.get(slot as usize)?.as_ref()
    }

    /// A mutable reference to the entry at `slot`.
    pub fn at_mut(&mut self, slot: Slot) -> Option<&mut T> {
        self.entries.get_mut(slot as usize)?.as_mut()
    }

    /// The entry of a name.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&T> {
        self.at(self.slot(name)?)
    }

    /// A mutable reference to the entry named `name`.
    pub fn get_mut(&mut self, name: &str) -> Option<&mut T> {
        let slot = self.slot(name)?;
        self.at_mut(slot)
    }

    /// Adds an entry. An existing entry of the same name is replaced and its slot is kept.
    pub fn insert(&mut self, name: Name, entry: T) -> Slot {
        if let Some(slot) = self.slot(&name) {
            self.entries[slot as usize] = Some(entry);
            return slot;
        }
        let slot = match self.free.pop() {
            Some(slot) => {
                self.entries[slot as usize] = Some(entry);
                slot
            }
            None => {
                self.entries.push(Some(entry));
                (self.entries.len() - 1) as Slot
            }
        };
        if let Some(index) = &mut self.by_gram {
            index.add(&name, slot);
        }
        self.by_name.insert(name, slot);
        slot
    }

    /// Removes an entry, and frees its slot for reuse.
    pub fn remove(&mut self, name: &str) -> Option<T> {
        let slot = self.by_name.remove(name)?;
        if let Some(index) = &mut self.by_gram {
            index.remove(name, slot);
        }
        if self.by_name.capacity() > 4 * self.by_name.len().max(32) {
            self.by_name.shrink_to(2 * self.by_name.len());
        }
        let entry = self.entries[slot as usize].take();
        self.free.push(slot);
        entry
    }

    /// Starts to index the names by their grams, which narrows [`Self::candidates`].
    pub fn index_grams(&mut self) {
        self.by_gram.get_or_insert_with(|| {
            let mut index = GramIndex::default();
            self.by_name
                .iter()
                .for_each(|(name, slot)| index.add(name, *slot));
            index
        });
    }

    /// Undoes [`Self::index_grams`].
    pub fn forget_grams(&mut self) {
        self.by_gram = None;
    }

    /// The entries whose names may meet one of `requirements`, in no particular order.
    pub fn candidates(&self, requirements: &[Requirement]) -> Vec<&T> {
        self.candidate_slots(requirements)
            .into_iter()
            .filter_map(|slot| self.at(slot))
            .collect()
    }

    /// The slots of all entries.
    pub fn slots(&self) -> Vec<Slot> {
        (0..)
            .zip(&self.entries)
            .filter_map(|(slot, entry)| entry.as_ref().map(|_| slot))
            .collect()
    }

    /// The slots of [`Self::candidates`].
    pub fn candidate_slots(&self, requirements: &[Requirement]) -> Vec<Slot> {
        let mut slots: Vec<Slot> = Vec::new();
        for requirement in requirements {
            match (requirement, &self.by_gram) {
                (Requirement::Name(name), _) => slots.extend(self.slot(name)),
                (Requirement::Grams(grams), Some(index)) if !grams.is_empty() => {
                    let sets = grams.iter().map(|gram| index.0.get(gram));
                    let rarest = sets.min_by_key(|set| set.map_or(0, FxHashSet::len));
                    slots.extend(rarest.flatten().into_iter().flatten());
                }
                _ => return self.slots(),
            }
        }
        slots.sort_unstable();
        slots.dedup();
        slots
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    /// The entries, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.entries.iter().flatten()
    }
}

impl<T> Index<Slot> for Registry<T> {
    type Output = T;
    /// # Panics
    /// If the slot is free. Routing tables hold only the slots of live entries.
    #[inline]
    fn index(&self, slot: Slot) -> &T {
        self.at(slot)
            .expect("a routing table holds the slot of a removed entry")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_stable_and_reused() {
        let mut registry = Registry::default();
        let a = registry.insert(Name::from("a"), 1);
        let b = registry.insert(Name::from("b"), 2);
        assert_eq!(registry.insert(Name::from("a"), 3), a);
        assert_eq!(registry[a], 3);
        assert_eq!(registry.remove("a"), Some(3));
        assert_eq!(registry.get("a"), None);
        assert_eq!(registry.insert(Name::from("c"), 4), a);
        assert_eq!((registry[a], registry[b], registry.len()), (4, 2, 2));
        assert_eq!(registry.remove("a"), None);
    }
}
