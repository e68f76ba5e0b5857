//! The delivery counts of a queue's restored messages. Most queues have none.

use std::ops::Deref;

use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::Seq;

type Counts = FxHashMap<Seq, u32>;

/// A map that takes one word while it is empty.
#[derive(Debug, Default)]
#[allow(clippy::box_collection, reason = "an empty map takes four words")]
pub(crate) struct RestoredCounts(Option<Box<Counts>>);

impl RestoredCounts {
    pub fn insert(&mut self, seq: Seq, count: u32) {
        self.0.get_or_insert_default().insert(seq, count);
    }

    pub fn remove(&mut self, seq: &Seq) {
        if let Some(counts) = &mut self.0 {
            counts.remove(seq);
        }
    }

    pub fn retain(&mut self, keeps: impl FnMut(&Seq, &mut u32) -> bool) {
        if let Some(counts) = &mut self.0 {
            counts.retain(keeps);
        }
    }
}

impl Deref for RestoredCounts {
    type Target = Counts;

    #[inline]
    fn deref(&self) -> &Counts {
        static NONE: Counts = Counts::with_hasher(FxBuildHasher);
        self.0.as_deref().unwrap_or(&NONE)
    }
}

impl FromIterator<(Seq, u32)> for RestoredCounts {
    fn from_iter<I: IntoIterator<Item = (Seq, u32)>>(counts: I) -> Self {
        let counts = Counts::from_iter(counts);
        RestoredCounts((!counts.is_empty()).then(|| Box::new(counts)))
    }
}
