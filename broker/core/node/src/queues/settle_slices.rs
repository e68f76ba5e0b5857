//! Splits the settlement of very many messages, such as a multiple ack, into slices.

use leveret_queue::SettleRange;

/// The most messages in one slice.
pub(super) const MESSAGES_MAX: u32 = 32 * 1024;

/// The number of messages in `settles`.
#[inline]
pub(super) fn count(settles: &[SettleRange]) -> u64 {
    let counts = settles.iter().map(|settle| u64::from(settle.range.count));
    counts.sum()
}

/// Sorts `settles` by consumer and delivery, and joins adjacent ranges.
pub(super) fn join(settles: &mut Vec<SettleRange>) {
    settles.sort_unstable_by_key(|s| (s.queue, s.range.slot.key(), s.range.first));
    settles.dedup_by(|next, last| {
        let follows = last.range.first + u64::from(last.range.count) == next.range.first;
        let is_alike =
            (last.queue, last.range.slot, last.how) == (next.queue, next.range.slot, next.how);
        let sum = last.range.count.checked_add(next.range.count);
        let joined = sum.filter(|_| follows && is_alike);
        joined.map(|sum| last.range.count = sum).is_some()
    });
}

/// Whether `settles` are too many for one poll. A range costs as much as several messages.
#[inline]
pub(super) fn are_many(settles: &[SettleRange]) -> bool {
    count(settles).max(4 * settles.len() as u64) > u64::from(MESSAGES_MAX)
}

/// Splits `settles` into slices, in order. A range for which `stays_whole` holds is not divided.
pub(super) fn split(
    settles: &[SettleRange],
    stays_whole: impl Fn(&SettleRange) -> bool,
) -> Vec<Vec<SettleRange>> {
    let (mut slices, mut slice, mut room) = (Vec::new(), Vec::new(), MESSAGES_MAX);
    for mut rest in settles.iter().copied() {
        while rest.range.count > 0 {
            let mut part = rest;
            if !stays_whole(&rest) {
                part.range.count = rest.range.count.min(room);
            }
            rest.range.first += u64::from(part.range.count);
            rest.range.count -= part.range.count;
            room = room.saturating_sub(part.range.count);
            slice.push(part);
            if room == 0 {
                slices.push(std::mem::take(&mut slice));
                room = MESSAGES_MAX;
            }
        }
    }
    slices.extend((!slice.is_empty()).then_some(slice));
    slices
}

#[cfg(test)]
mod tests {
    use leveret_bytes::QueueId;
    use leveret_queue::{ConsumerSlot, Settle, UnackedRange};

    use super::*;

    #[test]
    fn only_adjacent_settles_of_one_consumer_and_kind_are_joined() {
        let one = |(key, how, first)| SettleRange {
            queue: QueueId(1),
            how,
            range: UnackedRange {
                slot: ConsumerSlot::from_key(key),
                first,
                count: 1,
            },
        };
        let (ack, drop) = (Settle::Ack, Settle::Drop);
        let given = [
            (1, ack, 2),
            (2, ack, 7),
            (1, ack, 1),
            (1, drop, 3),
            (1, ack, 6),
            (1, ack, 4),
        ];
        let mut settles = Vec::from(given.map(one));
        join(&mut settles);
        let ranges = settles.iter().map(|s| (s.range.first, s.range.count));
        assert!(ranges.eq([(1, 2), (3, 1), (4, 1), (6, 1), (7, 1)]));
    }

    #[test]
    fn slices_are_full_and_cover_the_ranges_in_order() {
        let settle = |how, first, count| SettleRange {
            queue: QueueId(1),
            how,
            range: UnackedRange {
                slot: ConsumerSlot::from_key(1),
                first,
                count,
            },
        };
        let settles = [
            settle(Settle::Ack, 1, 10),
            settle(Settle::Drop, 11, 40_000),
            settle(Settle::Requeue, 50_000, 90_000),
            settle(Settle::Ack, 200_000, 1),
        ];
        let slices = split(&settles, |settle| settle.how == Settle::Requeue);
        let ranges = |slice: &Vec<SettleRange>| {
            Vec::from_iter(slice.iter().map(|s| (s.range.first, s.range.count)))
        };
        let expected = [
            vec![(1, 10), (11, 32_758)],
            vec![(32_769, 7242), (50_000, 90_000)],
            vec![(200_000, 1)],
        ];
        assert_eq!(Vec::from_iter(slices.iter().map(ranges)), expected);
    }
}
