//! The history of a queue's `message-ttl`. As in RabbitMQ, a message keeps the TTL in effect when
//! it arrived, across leader changes and restarts. Changes are keyed by sequence number, so no
//! clock is involved.

use crate::Seq;

/// A queue's TTLs in milliseconds, each with the first sequence number that it applies to. `None`
/// means no expiry.
///
/// Numbers ascend. Messages below the first have no TTL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TtlHistory(Vec<(Seq, Option<u64>)>);

impl TtlHistory {
    /// The maximum number of changes kept. Older ones merge into their longest TTL, so that nothing
    /// expires early.
    const CHANGES_MAX: usize = 16;

    /// A history with one TTL for all messages.
    pub(crate) fn always(ttl_ms: Option<u64>) -> Self {
        TtlHistory(ttl_ms.map(|ttl| (0, Some(ttl))).into_iter().collect())
    }

    /// The TTL of new messages.
    #[inline]
    pub(crate) fn now_ms(&self) -> Option<u64> {
        self.0.last().and_then(|(_, ttl)| *ttl)
    }

    /// Whether any message may have a TTL.
    #[inline]
    pub(crate) fn any(&self) -> bool {
        self.0.iter().any(|(_, ttl)| ttl.is_some())
    }

    /// The TTL of a message.
    #[inline]
    pub(crate) fn of(&self, seq: Seq) -> Option<u64> {
        let found = self.0.iter().rev().find(|(first, _)| *first <= seq);
        found.and_then(|(_, ttl)| *ttl)
    }

    /// Sets the TTL from `first` on. A change before the latest one is a replay and is ignored.
    pub(crate) fn set(&mut self, first: Seq, ttl_ms: Option<u64>) {
        let last = self.0.last().map_or(0, |(last, _)| *last);
        if last > first {
            return;
        }
        if last == first {
            // No message came in between.
            self.0.pop();
        }
        if ttl_ms != self.now_ms() {
            self.0.push((first, ttl_ms));
        }
        if self.0.len() > Self::CHANGES_MAX {
            let (_, second) = self.0.remove(1);
            if let Some((_, ttl)) = self.0.first_mut() {
                *ttl = second.zip(*ttl).map(|(one, other)| one.max(other));
            }
        }
    }

    /// The history in checkpoint encoding.
    pub(crate) fn words(&self) -> impl ExactSizeIterator<Item = (Seq, u64)> {
        self.0.iter().map(|(first, ttl)| (*first, to_word(*ttl)))
    }

    /// Appends an item of [`TtlHistory::words`]. Returns `false` if it is out of order or the
    /// history is full.
    pub(crate) fn add_words(&mut self, (first, ttl): (Seq, u64)) -> bool {
        let ascends = self.0.last().is_none_or(|(last, _)| *last < first);
        let is_good = ascends && self.0.len() < Self::CHANGES_MAX;
        if is_good {
            self.0.push((first, from_word(ttl)));
        }
        is_good
    }
}

/// Encodes a TTL for entries and checkpoints.
pub(crate) fn to_word(ttl_ms: Option<u64>) -> u64 {
    ttl_ms.unwrap_or(u64::MAX)
}

/// The inverse of [`to_word`].
pub(crate) fn from_word(word: u64) -> Option<u64> {
    (word != u64::MAX).then_some(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_keeps_the_ttl_in_effect_at_enqueue() {
        let mut history = TtlHistory::default();
        assert!(!history.any());
        history.set(5, Some(100));
        // No message arrives under this TTL.
        history.set(8, Some(7));
        history.set(8, None);
        history.set(9, None);
        let ttls = [1, 4, 5, 7, 8, 20].map(|seq| history.of(seq));
        assert_eq!(ttls, [None, None, Some(100), Some(100), None, None]);
        assert_eq!((history.any(), history.now_ms()), (true, None));
        // The log replays a change that the checkpoint already has.
        history.set(5, Some(100));
        assert_eq!(history.words().len(), 2);
    }

    #[test]
    fn change_reverted_before_any_message_is_not_recorded() {
        let mut history = TtlHistory::always(Some(5));
        history.set(3, None);
        history.set(3, Some(5));
        assert_eq!(history, TtlHistory::always(Some(5)));
    }

    #[test]
    fn oldest_changes_merge_into_their_longest_ttl() {
        let mut history = TtlHistory::default();
        let changes = TtlHistory::CHANGES_MAX as u64 + 3;
        for seq in 1..=changes {
            history.set(seq * 10, Some(1000 - seq));
        }
        assert_eq!(history.words().len(), TtlHistory::CHANGES_MAX);
        assert_eq!(history.of(9), None);
        // Three changes were merged into the first.
        assert_eq!([10, 45].map(|seq| history.of(seq)), [Some(999); 2]);
        assert_eq!(history.of(50), Some(995));
        assert_eq!(history.now_ms(), Some(1000 - changes));
        let mut forever = TtlHistory::always(Some(1));
        for seq in 1..=changes {
            forever.set(seq, seq.is_multiple_of(2).then_some(1));
        }
        assert_eq!(forever.of(2), None);
    }

    #[test]
    fn checkpoint_encoding_round_trips() {
        let mut history = TtlHistory::always(Some(0));
        history.set(7, None);
        let mut again = TtlHistory::default();
        assert!(history.words().all(|words| again.add_words(words)));
        assert_eq!(again, history);
        assert!(!again.add_words((7, 1)), "numbers ascend");
    }
}
