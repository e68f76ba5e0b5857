//! The format in which nodes exchange queue statistics: 20 little-endian `u64` words per queue.

use leveret_queue::{Counters, Depth, QueueView};

/// The number of `u64` words in an encoded [`QueueView`].
const VIEW_WORDS: usize = 20;

/// Encodes views one after another.
pub(super) fn encode_views(views: &[QueueView]) -> Vec<u8> {
    let words = views.iter().flat_map(words_of);
    words.flat_map(u64::to_le_bytes).collect()
}

/// Decodes the output of `encode_views`. Trailing bytes that are not a whole view are ignored.
pub(super) fn decode_views(bytes: &[u8]) -> Vec<QueueView> {
    let views = bytes.chunks_exact(8 * VIEW_WORDS);
    let view = |bytes: &[u8]| {
        let mut words = [0; VIEW_WORDS];
        for (word, bytes) in words.iter_mut().zip(bytes.as_chunks::<8>().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        view_of(&words)
    };
    views.map(view).collect()
}

fn words_of(view: &QueueView) -> [u64; VIEW_WORDS] {
    let (depth, counters) = (&view.depth, &view.counters);
    // No timestamp or consumer handle reaches `u64::MAX`.
    let or_none = |value: Option<u64>| value.unwrap_or(u64::MAX);
    [
        view.id,
        depth.ready,
        depth.unacked,
        depth.ready_bytes,
        depth.unacked_bytes,
        u64::from(depth.consumers),
        counters.published,
        counters.delivered,
        counters.delivered_no_ack,
        counters.got,
        counters.got_no_ack,
        counters.got_empty,
        counters.redelivered,
        counters.acked,
        counters.expired,
        counters.dropped,
        or_none(view.idle_since_ms),
        or_none(view.active_consumer),
        view.hot_messages,
        view.journaled_messages,
    ]
}

fn view_of(words: &[u64; VIEW_WORDS]) -> QueueView {
    let [
        id,
        ready,
        unacked,
        ready_bytes,
        unacked_bytes,
        consumers,
        published,
        delivered,
        delivered_no_ack,
        got,
        got_no_ack,
        got_empty,
        redelivered,
        acked,
        expired,
        dropped,
        idle,
        active,
        hot_messages,
        journaled_messages,
    ] = *words;
    QueueView {
        id,
        depth: Depth {
            ready,
            unacked,
            ready_bytes,
            unacked_bytes,
            consumers: u32::try_from(consumers).unwrap_or(u32::MAX),
        },
        counters: Counters {
            published,
            delivered,
            delivered_no_ack,
            got,
            got_no_ack,
            got_empty,
            redelivered,
            acked,
            expired,
            dropped,
        },
        idle_since_ms: (idle != u64::MAX).then_some(idle),
        active_consumer: (active != u64::MAX).then_some(active),
        hot_messages,
        journaled_messages,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_view_survives_encode_and_decode() {
        let words: [u64; VIEW_WORDS] = std::array::from_fn(|at| at as u64 + 1);
        let mut words = words.to_vec();
        for none in [false, true] {
            if none {
                (words[16], words[17]) = (u64::MAX, u64::MAX);
            }
            let array: [u64; VIEW_WORDS] = words[..].try_into().expect("as many");
            let view = view_of(&array);
            assert_eq!(words_of(&view), array);
            let mut bytes: Vec<u8> = array.iter().flat_map(|w| w.to_le_bytes()).collect();
            bytes.extend_from_slice(&[1, 2, 3]);
            assert_eq!(decode_views(&bytes), [view]);
        }
    }
}
