//! Records which messages were delivered, also if they overtook others.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

use crate::Seq;

/// The sequence numbers in one word of a [`SeqSet`].
pub(super) const WORD_SEQS: u64 = 64;

/// A sparse bitmap of sequence numbers. No stored word is zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::box_collection, reason = "keeps an idle queue small")]
pub(crate) struct SeqSet(Option<Box<BTreeMap<u64, u64>>>);

/// The bits of word `at` whose numbers are below `end`.
fn bits_below(at: u64, end: Seq) -> u64 {
    match end.saturating_sub(at * WORD_SEQS) {
        count @ 0..WORD_SEQS => (1 << count) - 1,
        _ => u64::MAX,
    }
}

impl SeqSet {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(|words| words.is_empty())
    }

    #[inline]
    fn word(&self, at: u64) -> u64 {
        self.0
            .as_ref()
            .and_then(|words| words.get(&at))
            .map_or(0, |bits| *bits)
    }

    #[inline]
    pub fn contains(&self, seq: Seq) -> bool {
        self.word(seq / WORD_SEQS) & (1 << (seq % WORD_SEQS)) != 0
    }

    /// Adds a number, and returns whether it is new.
    pub fn insert(&mut self, seq: Seq) -> bool {
        self.insert_word(seq / WORD_SEQS, 1 << (seq % WORD_SEQS))
    }

    pub(super) fn insert_word(&mut self, at: u64, bits: u64) -> bool {
        if bits == 0 {
            return false;
        }
        let word = self.0.get_or_insert_default().entry(at).or_default();
        let is_new = bits & !*word != 0;
        *word |= bits;
        is_new
    }

    /// Adds the numbers that both sets have.
    pub fn insert_common(&mut self, smaller: &SeqSet, larger: &SeqSet) {
        for (at, bits) in smaller.words() {
            self.insert_word(at, bits & larger.word(at));
        }
    }

    #[inline]
    pub fn remove(&mut self, seqs: Range<Seq>) {
        if let Some(words) = self.0.as_mut().filter(|words| !words.is_empty()) {
            Self::remove_from(words, seqs);
        }
    }

    #[inline(never)]
    fn remove_from(words: &mut BTreeMap<u64, u64>, seqs: Range<Seq>) {
        if seqs.end.checked_sub(seqs.start) == Some(1) {
            if let Entry::Occupied(mut word) = words.entry(seqs.start / WORD_SEQS) {
                *word.get_mut() &= !(1 << (seqs.start % WORD_SEQS));
                if *word.get() == 0 {
                    word.remove();
                }
            }
            return;
        }
        let mut left = seqs.start / WORD_SEQS..seqs.end.div_ceil(WORD_SEQS);
        while !left.is_empty()
            && let Some((&at, bits)) = words.range_mut(left.clone()).next()
        {
            *bits &= bits_below(at, seqs.start) | !bits_below(at, seqs.end);
            if *bits == 0 {
                words.remove(&at);
            }
            left.start = at + 1;
        }
    }

    /// The position and the bits of each word, ascending.
    pub(super) fn words(&self) -> impl DoubleEndedIterator<Item = (u64, u64)> {
        self.0
            .iter()
            .flat_map(|words| words.iter())
            .map(|(at, bits)| (*at, *bits))
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Seq> {
        self.words().flat_map(|(at, bits)| {
            let set = (0..WORD_SEQS).filter(move |bit| bits & (1 << bit) != 0);
            set.map(move |bit| at * WORD_SEQS + bit)
        })
    }
}

/// The messages that were, or may have been, delivered. It can include some that have left.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delivered {
    /// The watermark: all lower numbers are included.
    pub below: Seq,
    /// The further messages, which overtook others by their priority or key.
    pub marks: SeqSet,
}

impl Delivered {
    pub const NONE: Delivered = Delivered {
        below: 0,
        marks: SeqSet(None),
    };

    /// Leaves out the numbers from `next_seq` on, which no message has yet.
    pub fn new(below: Seq, mut marks: SeqSet, next_seq: Seq) -> Delivered {
        marks.remove(0..below);
        marks.remove(next_seq..Seq::MAX);
        Delivered {
            below: below.min(next_seq),
            marks,
        }
    }

    #[inline]
    pub fn contains(&self, seq: Seq) -> bool {
        seq < self.below || self.marks.contains(seq)
    }

    /// Adds a message. `is_oldest` says that no older one waits for its first delivery.
    #[inline]
    pub fn insert(&mut self, seq: Seq, is_oldest: bool) {
        if seq < self.below {
            return;
        }
        if is_oldest {
            self.below = seq.saturating_add(1);
            self.marks.remove(0..self.below);
        } else {
            self.marks.insert(seq);
        }
    }

    /// The number after the highest one.
    pub fn end(&self) -> Seq {
        let last = self.marks.iter().next_back();
        last.map_or(self.below, |seq| seq.saturating_add(1))
    }
}
