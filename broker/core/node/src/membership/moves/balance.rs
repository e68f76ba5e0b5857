//! Plans the moves that spread the queues of one class evenly over its groups. It is pure.

/// A queue's group, as an index, and its cost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub group: usize,
    /// Messages published and delivered per second.
    pub traffic: u64,
    pub bytes: u64,
    pub may_move: bool,
}

/// Less traffic and fewer bytes than this, in a whole class, hardly count.
const TRAFFIC_MIN: u64 = 10;
const BYTES_MIN: u64 = 1 << 20;
/// The weight of the number of queues. Traffic and bytes have the weight 1.
const COUNT_WEIGHT: f64 = 0.25;
/// A move must gain this share of a group's mean load, so that noise moves nothing.
const GAIN_MIN: f64 = 0.1;

/// Returns the index of each queue that should move, and its new group among `groups`.
pub(crate) fn spread(queues: &[Load], groups: usize) -> Vec<(usize, usize)> {
    let traffic = queues
        .iter()
        .map(|queue| queue.traffic)
        .sum::<u64>()
        .max(TRAFFIC_MIN) as f64;
    let bytes = queues
        .iter()
        .map(|queue| queue.bytes)
        .sum::<u64>()
        .max(BYTES_MIN) as f64;
    let weight = |queue: &Load| {
        queue.traffic as f64 / traffic
            + queue.bytes as f64 / bytes
            + COUNT_WEIGHT / queues.len() as f64
    };
    let mut sums = vec![0.0_f64; groups];
    queues
        .iter()
        .for_each(|queue| sums[queue.group] += weight(queue));
    let mean = sums.iter().sum::<f64>() / groups as f64;
    let mut heaviest = Vec::from_iter(
        queues
            .iter()
            .enumerate()
            .filter(|(_, queue)| queue.may_move),
    );
    heaviest.sort_by(|a, b| weight(b.1).total_cmp(&weight(a.1)));
    let mut moves = Vec::new();
    for (at, queue) in heaviest {
        let Some(lightest) = (0..groups).min_by(|a, b| sums[*a].total_cmp(&sums[*b])) else {
            break;
        };
        let gain = sums[queue.group] - sums[lightest] - weight(queue);
        if sums[queue.group] > mean && gain > GAIN_MIN * mean {
            sums[queue.group] -= weight(queue);
            sums[lightest] += weight(queue);
            moves.push((at, lightest));
        }
    }
    moves
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(group: usize, traffic: u64, bytes: u64) -> Load {
        Load {
            group,
            traffic,
            bytes,
            may_move: true,
        }
    }

    #[test]
    fn two_busy_or_large_queues_are_separated_and_then_stay() {
        for (traffic, bytes) in [(1000, 0), (0, 1 << 30)] {
            assert_eq!(spread(&[load(0, traffic, bytes); 2], 2), [(0, 1)]);
            assert!(spread(&[load(0, traffic, bytes), load(1, traffic, bytes)], 3).is_empty());
        }
    }
}
