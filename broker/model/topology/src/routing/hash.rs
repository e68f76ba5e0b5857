//! Exchanges that select one binding: `x-consistent-hash`, `x-modulus-hash` and `x-random`
//! (RabbitMQ extensions).
//!
//! The hash function differs from Erlang's. Equal keys reach the same queue, but not necessarily
//! the one that RabbitMQ would select.

use std::collections::VecDeque;
use std::hash::Hasher;

use fnv::FnvHasher;
use leveret_amqp_codec::{FieldTable, FieldValue};

use super::{Message, MessageAttributes, Publication, Target, headers};
use crate::model::{Binding, BindingId, Destination, Key};

/// The maximum weight of a binding, which is its number of buckets.
pub(crate) const WEIGHT_MAX: u32 = 1 << 16;

/// 64-bit FNV-1a with a final mix that spreads similar keys. All nodes must agree on the result, so
/// this function must never change.
fn hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = FnvHasher::default();
    for part in parts {
        hasher.write(part);
        // A part ends with a round of 0x1ff, a value that no byte has.
        hasher = FnvHasher::with_key(hasher.finish() ^ 0x1ff);
        hasher.write(&[0]);
    }
    let mut state = hasher.finish();
    state = (state ^ (state >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    state ^ (state >> 32)
}

/// The steps of hashing `bytes`, which [`hash`] reads one at a time.
pub(super) fn steps(bytes: &[u8]) -> usize {
    1 + bytes.len() / 4
}

/// Sorts bindings by creation, so that a table does not depend on the order of insertion.
type Rank = (u64, Destination, Key);

fn rank(binding: &Binding) -> Rank {
    let BindingId {
        destination,
        routing_key,
        ..
    } = &binding.id;
    (binding.created, destination.clone(), routing_key.clone())
}

/// Selects a binding by a number modulo the binding count, for `x-modulus-hash` and `x-random`.
#[derive(Debug, Default)]
pub(crate) struct Choice(VecDeque<(Rank, Target)>);

impl Choice {
    pub fn add(&mut self, binding: &Binding, target: Target) {
        let rank = rank(binding);
        let at = self.0.partition_point(|entry| entry.0 <= rank);
        self.0.insert(at, (rank, target));
    }

    pub fn remove(&mut self, binding: &Binding, target: Target) {
        let rank = rank(binding);
        if let Ok(at) = self
            .0
            .binary_search_by(|entry| (&entry.0, entry.1).cmp(&(&rank, target)))
        {
            self.0.remove(at);
        }
    }

    pub fn route_by(&self, number: u64, found: &mut impl FnMut(Target)) {
        if let Some(at) = number.checked_rem(self.0.len() as u64) {
            found(self.0[at as usize].1);
        }
    }

    pub fn route_by_keys(&self, keys: &[&[u8]], found: &mut impl FnMut(Target)) {
        self.route_by(hash(keys), found);
    }
}

/// The message field that a consistent-hash exchange hashes.
#[derive(Debug)]
enum HashOn {
    RoutingKey,
    Header(Vec<u8>),
    CorrelationId,
    MessageId,
    Timestamp,
}

/// Jump consistent hashing (Lamping and Veach, 2014). A binding has as many buckets as its weight.
#[derive(Debug)]
pub(crate) struct ConsistentHash {
    hash_on: HashOn,
    bindings: VecDeque<(Rank, Target, u32)>,
    /// The exclusive end of each destination's bucket range, in rank order. The first message after
    /// a change computes it, so that many changes in a row cost one pass.
    ends: std::sync::OnceLock<Vec<(u64, Target)>>,
}

impl ConsistentHash {
    /// Creates an empty table from an exchange's validated arguments.
    pub fn new(arguments: &FieldTable) -> ConsistentHash {
        let longstr = |name: &str| arguments.get(name).and_then(FieldValue::as_longstr);
        let hash_on = match (longstr("hash-header"), longstr("hash-property")) {
            (Some(name), _) => HashOn::Header(name.to_vec()),
            (None, Some(b"correlation_id")) => HashOn::CorrelationId,
            (None, Some(b"message_id")) => HashOn::MessageId,
            (None, Some(b"timestamp")) => HashOn::Timestamp,
            (None, _) => HashOn::RoutingKey,
        };
        ConsistentHash {
            hash_on,
            bindings: VecDeque::new(),
            ends: Default::default(),
        }
    }

    pub fn add(&mut self, binding: &Binding, target: Target) {
        let rank = rank(binding);
        let weight = weight(binding.id.routing_key.as_bytes()).unwrap_or(1);
        let at = self.bindings.partition_point(|entry| entry.0 <= rank);
        self.bindings.insert(at, (rank, target, weight));
        self.ends.take();
    }

    pub fn remove(&mut self, binding: &Binding, target: Target) {
        let rank = rank(binding);
        let found = self
            .bindings
            .binary_search_by(|entry| (&entry.0, entry.1).cmp(&(&rank, target)));
        if let Ok(at) = found {
            self.bindings.remove(at);
            self.ends.take();
        }
    }

    /// A destination has the weight of its oldest binding, as in RabbitMQ.
    fn compute_ends(&self) -> Vec<(u64, Target)> {
        let mut ends = Vec::new();
        let mut end = 0;
        let mut seen = rustc_hash::FxHashSet::default();
        for (rank, target, weight) in &self.bindings {
            if seen.insert(&rank.1) {
                end += u64::from(*weight);
                ends.push((end, *target));
            }
        }
        ends
    }

    /// The steps of routing a message.
    pub(super) fn steps(&self, message: &Message<'_>) -> usize {
        /// The steps of finding the bucket, and of hashing a property of up to 255 bytes.
        const FIXED_STEPS: usize = 64;
        /// A header is hashed in its printed form, which costs this many comparisons of it.
        const PRINTING: usize = 32;
        let keys = message.publication.routing_keys;
        let own = match &self.hash_on {
            HashOn::RoutingKey => keys.first().map_or(0, |key| steps(key)),
            HashOn::Header(name) => {
                let all = message.publication.attributes.headers();
                let value = all.and_then(|all| all.get(name));
                all.map_or(0, FieldTable::len) + PRINTING * value.map_or(0, headers::value_steps)
            }
            HashOn::CorrelationId | HashOn::MessageId | HashOn::Timestamp => 0,
        };
        FIXED_STEPS + own
    }

    pub fn route(&self, message: &Publication<'_>, found: &mut impl FnMut(Target)) {
        let ends = self.ends.get_or_init(|| self.compute_ends());
        let Some((buckets, _)) = ends.last() else {
            return;
        };
        let bucket = jump(self.hash_of(message), *buckets);
        let at = ends.partition_point(|(end, _)| *end <= bucket);
        if let Some((_, target)) = ends.get(at) {
            found(*target);
        }
    }

    /// Hashes the selected field. All messages without that field go to the same queue.
    fn hash_of(&self, message: &Publication<'_>) -> u64 {
        let attributes: &dyn MessageAttributes = message.attributes;
        match &self.hash_on {
            HashOn::RoutingKey => hash(&message.routing_keys[..message.routing_keys.len().min(1)]),
            HashOn::Header(name) => match attributes.headers().and_then(|all| all.get(name)) {
                Some(value) => hash(&[value.to_term().as_bytes()]),
                None => hash(&[]),
            },
            HashOn::CorrelationId => hash(&[attributes.correlation_id().unwrap_or_default()]),
            HashOn::MessageId => hash(&[attributes.message_id().unwrap_or_default()]),
            HashOn::Timestamp => {
                let text = attributes.timestamp().map(|time| time.to_string());
                hash(&[text.unwrap_or_default().as_bytes()])
            }
        }
    }
}

/// Parses a binding key as a weight, capped at [`WEIGHT_MAX`]. Returns `None` unless it is an
/// integer of at least 1.
pub(crate) fn weight(key: &[u8]) -> Option<u32> {
    let number: i128 = std::str::from_utf8(key).ok()?.parse().ok()?;
    (number >= 1).then(|| u32::try_from(number).unwrap_or(WEIGHT_MAX).min(WEIGHT_MAX))
}

fn jump(mut key: u64, buckets: u64) -> u64 {
    let (mut bucket, mut next) = (0, 0.0f64);
    while next < buckets as f64 {
        bucket = next as u64;
        key = key.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
        let step = (1u64 << 31) as f64 / ((key >> 33) + 1) as f64;
        next = ((bucket + 1) as f64 * step).floor();
    }
    bucket
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Arguments, Name};
    use crate::routing::NoAttributes;

    fn binding(created: u64, queue: &str, weight: &str) -> Binding {
        let id = BindingId {
            source: Name::from("x"),
            destination: Destination::Queue(Name::from(queue)),
            routing_key: Key::from(weight),
            arguments: Arguments::new(),
        };
        Binding {
            id,
            created,
            author: None,
        }
    }

    fn route(table: &ConsistentHash, key: &str) -> Option<Target> {
        let mut found = None;
        let keys = [key.as_bytes()];
        let message = Publication {
            routing_keys: &keys,
            attributes: &NoAttributes,
        };
        table.route(&message, &mut |target| found = Some(target));
        found
    }

    #[test]
    fn hashes_that_choose_a_queue_do_not_change() {
        assert_eq!(hash(&[]), 0xfdbd_f6ac_4fc5_2e7f);
        assert_eq!(hash(&[b""]), 0xf20a_77c7_ca8c_5c41);
        assert_eq!(hash(&[b"order.1"]), 0x8788_b460_a901_468f);
        assert_eq!(hash(&[b"order", b".1"]), 0xc6b9_6dfe_5593_fe62);
    }

    #[test]
    fn keys_spread_by_weight_and_move_little() {
        let mut table = ConsistentHash::new(&FieldTable::new());
        assert_eq!(route(&table, "k"), None);
        table.add(&binding(1, "a", "1"), Target::Queue(0));
        table.add(&binding(2, "b", "3"), Target::Queue(1));
        let keys: Vec<String> = (0..4000).map(|n| format!("key.{n}")).collect();
        let before: Vec<_> = keys.iter().map(|key| route(&table, key)).collect();
        let heavy = before
            .iter()
            .filter(|target| **target == Some(Target::Queue(1)))
            .count();
        assert!((2800..3200).contains(&heavy), "{heavy}");

        table.add(&binding(3, "c", "1"), Target::Queue(2));
        for (key, before) in keys.iter().zip(&before) {
            let after = route(&table, key);
            assert!(after == *before || after == Some(Target::Queue(2)), "{key}");
        }
        table.remove(&binding(3, "c", "1"), Target::Queue(2));
        let again: Vec<_> = keys.iter().map(|key| route(&table, key)).collect();
        assert_eq!(again, before);
    }

    #[test]
    fn buckets_do_not_depend_on_insertion_order() {
        let bindings = [
            binding(1, "a", "2"),
            binding(2, "b", "5"),
            binding(3, "a", "9"),
            binding(4, "c", "1"),
        ];
        let targets = [
            Target::Queue(0),
            Target::Queue(1),
            Target::Queue(0),
            Target::Queue(2),
        ];
        let mut forth = ConsistentHash::new(&FieldTable::new());
        let mut back = ConsistentHash::new(&FieldTable::new());
        for n in 0..4 {
            forth.add(&bindings[n], targets[n]);
            back.add(&bindings[3 - n], targets[3 - n]);
        }
        assert_eq!(forth.compute_ends(), back.compute_ends());
        assert_eq!(forth.compute_ends().last().map(|entry| entry.0), Some(8));
    }

    #[test]
    fn weights_are_positive_numbers() {
        assert_eq!(weight(b"10"), Some(10));
        assert_eq!(weight(b"99999999999"), Some(WEIGHT_MAX));
        for bad in [&b"0"[..], b"-1", b"", b"a", b"1.5", b"\xff"] {
            assert_eq!(weight(bad), None);
        }
    }

    #[test]
    fn a_choice_takes_each_binding_in_turn() {
        let mut choice = Choice::default();
        choice.route_by(7, &mut |_| panic!("nothing is bound"));
        choice.add(&binding(2, "b", ""), Target::Queue(1));
        choice.add(&binding(1, "a", ""), Target::Queue(0));
        let mut found = Vec::new();
        (0..3).for_each(|n| choice.route_by(n, &mut |target| found.push(target)));
        assert_eq!(
            found,
            [Target::Queue(0), Target::Queue(1), Target::Queue(0)]
        );
        choice.remove(&binding(1, "a", ""), Target::Queue(0));
        found.clear();
        choice.route_by_keys(&[b"k"], &mut |target| found.push(target));
        assert_eq!(found, [Target::Queue(1)]);
    }
}
