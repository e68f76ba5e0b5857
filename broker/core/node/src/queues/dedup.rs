//! Turns the rules of a route and the properties of a message into the key checks of an entry.
//! See `docs/internals/deduplication.md`.

use std::sync::Arc;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::field_table::FieldRef;
use leveret_bytes::QueueId;
use leveret_queue::dedup::{Key, KeyCheck, Scope};
use leveret_queue::{EntryBuilder, NewMessage, Receipt};
use leveret_topology::{DedupBy, DedupRule, QueueInfo};
use sha2::{Digest, Sha256};

const KEY_HEADER: &[u8] = b"x-deduplication-header";
const TTL_HEADER: &[u8] = b"x-cache-ttl";
const DEATH_HEADER: &[u8] = b"x-death";
/// The message ids that a queue without a window of its own keeps for the broker's resends.
const RESEND_KEYS_MAX: u32 = 100_000;

/// The first 128 bits of the SHA-256 of a type letter and a value. Stored keys depend on this.
pub(crate) fn digest(tag: u8, value: &[u8]) -> Key {
    let digest = Sha256::new().chain_update([tag]).chain_update(value);
    let digest: [u8; 32] = digest.finalize().into();
    let (words, _) = digest.as_chunks::<8>();
    Key([words[0], words[1]].map(u64::from_le_bytes))
}

fn integer(field: &FieldRef<'_>) -> Option<i64> {
    let is_integer = b"bBsuIil".contains(&field.tag);
    is_integer.then(|| field.value().ok()?.as_integer())?
}

/// The key of a header. As in RabbitMQ, the width of an integer does not matter, and a byte array
/// equals a string.
fn header_key(field: FieldRef<'_>) -> Key {
    match (integer(&field), field.tag) {
        (Some(number), _) => digest(b'l', &number.to_le_bytes()),
        (None, b'x') => digest(b'S', field.raw),
        (None, tag) => digest(tag, field.raw),
    }
}

/// The key of a `message-id`. A dead letter that a client or a shovel moves back to its queue still
/// has its id, so the key includes the history of its deaths.
fn id_key(id: &[u8], deaths: Option<FieldRef<'_>>) -> Key {
    match deaths {
        None => digest(b'S', id),
        Some(deaths) => digest(b'D', &[&[id.len() as u8], id, deaths.raw].concat()),
    }
}

/// The checks for duplicates on one route.
#[derive(Debug)]
pub struct DuplicateChecks {
    /// Ascending by queue.
    rules: Vec<DedupRule>,
    by_header: bool,
    by_message_id: bool,
    /// The receipt of the one message that these checks are for.
    receipt: Option<Receipt>,
}

impl DuplicateChecks {
    /// The checks for a route's rules. Returns `None` without rules.
    #[inline]
    pub(crate) fn of(rules: Vec<DedupRule>) -> Option<Arc<DuplicateChecks>> {
        DuplicateChecks::new(rules).map(Arc::new)
    }

    /// The checks of a route, and a check of the `message-id` in each queue that has none.
    pub(crate) fn with_window(
        checks: Option<&DuplicateChecks>,
        route: &[Arc<QueueInfo>],
        window_ms: u64,
    ) -> Option<Arc<DuplicateChecks>> {
        let mut rules = checks
            .map(|checks| checks.rules.clone())
            .unwrap_or_default();
        rules.extend(
            route
                .iter()
                .map(|queue| DedupRule::window(queue.id, RESEND_KEYS_MAX, window_ms)),
        );
        // The sort is stable, so a queue's own window stays.
        rules.sort_by_key(|rule| (rule.queue, rule.by));
        rules.dedup_by_key(|rule| (rule.queue, rule.by));
        DuplicateChecks::new(rules).map(Arc::new)
    }

    fn new(rules: Vec<DedupRule>) -> Option<DuplicateChecks> {
        let is_by_id = |rule: &DedupRule| rule.by == DedupBy::MessageId;
        (!rules.is_empty()).then(|| DuplicateChecks {
            by_header: !rules.iter().all(is_by_id),
            by_message_id: rules.iter().any(is_by_id),
            rules,
            receipt: None,
        })
    }

    /// The checks of a route, and a receipt for one message in each of its queues.
    pub(crate) fn with_receipt(checks: Option<&DuplicateChecks>, receipt: Receipt) -> Self {
        DuplicateChecks {
            rules: checks.map_or_else(Vec::new, |checks| checks.rules.clone()),
            by_header: checks.is_some_and(|checks| checks.by_header),
            by_message_id: checks.is_some_and(|checks| checks.by_message_id),
            receipt: Some(receipt),
        }
    }

    /// The most bytes that the checks add to the entries of one message.
    pub(crate) fn bytes_max(&self) -> usize {
        self.rules.len() * leveret_queue::dedup::CHECK_BYTES
    }

    /// Whether `queue` refuses a duplicate, instead of dropping it.
    pub(crate) fn may_refuse(&self, queue: QueueId) -> bool {
        let first = self.rules.partition_point(|rule| rule.queue < queue);
        let mut rules = self.rules[first..]
            .iter()
            .take_while(|rule| rule.queue == queue);
        rules.any(|rule| rule.by == DedupBy::Queued)
    }

    /// The checks for a dead letter. Its `message-id` is not checked, because a retry loop brings
    /// the same message back on purpose.
    pub(crate) fn for_dead_letter(&self) -> DuplicateChecks {
        DuplicateChecks {
            rules: self.rules.clone(),
            by_header: self.by_header,
            by_message_id: false,
            receipt: self.receipt,
        }
    }

    /// Adds the checks of `message`, which was just added to `entry` for `queues`.
    pub fn add_to(&self, entry: &mut EntryBuilder, queues: &[QueueId], message: &NewMessage<'_>) {
        let properties = PropertiesRef::new(message.properties);
        let headers = properties.headers().filter(|_| self.by_header);
        let header = headers.and_then(|all| all.get(KEY_HEADER)).map(header_key);
        let own_ttl_ms = headers.and_then(|all| integer(&all.get(TTL_HEADER)?));
        let own_ttl_ms = own_ttl_ms.map(|ms| u64::try_from(ms).unwrap_or(0));
        let id = properties.message_id();
        let id = id.filter(|id| self.by_message_id && !id.is_empty());
        let id = id.map(|id| {
            id_key(
                id,
                properties.headers().and_then(|all| all.get(DEATH_HEADER)),
            )
        });
        // A message that a mover brings back is no duplicate of its earlier stay.
        let moves = id.and_then(|_| integer(&properties.headers()?.get(b"x-leveret-moves")?));
        let id = id.map(|key| match moves {
            Some(moves) => digest(
                b'M',
                [key.0[0], key.0[1], moves as u64]
                    .map(u64::to_le_bytes)
                    .as_flattened(),
            ),
            None => key,
        });
        for &queue in queues {
            let first = self.rules.partition_point(|rule| rule.queue < queue);
            let rules = self.rules[first..].iter();
            for rule in rules.take_while(|rule| rule.queue == queue) {
                let (scope, key, ttl_ms) = match rule.by {
                    DedupBy::Exchange(id) => (Scope(id), header, own_ttl_ms.or(rule.ttl_ms)),
                    DedupBy::MessageId => (Scope::MESSAGE_ID, id, rule.ttl_ms),
                    DedupBy::Queued => {
                        let ttls = message.expiration_ms.into_iter().chain(rule.ttl_ms);
                        (Scope::QUEUED, header, ttls.min())
                    }
                };
                if let Some(key) = key {
                    let check = KeyCheck {
                        scope,
                        key,
                        capacity: rule.capacity,
                        ttl_ms,
                    };
                    entry.check_key(queue, &check, message.persistent);
                }
            }
        }
        if let Some(receipt) = self.receipt {
            for &queue in queues {
                receipt.add_to(entry, queue, message.persistent);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(tag: u8, raw: &[u8]) -> Key {
        let name = KEY_HEADER;
        header_key(FieldRef { name, tag, raw })
    }

    #[test]
    fn equal_values_have_one_key_whatever_their_encoding() {
        assert_eq!(key(b'b', &[7]), key(b'l', &7_i64.to_be_bytes()));
        assert_eq!(key(b'x', b"7"), key(b'S', b"7"));
        assert_ne!(key(b'b', b"7"), key(b'S', b"7"));
        assert_ne!(key(b'b', &[1]), key(b't', &[1]));
    }

    #[test]
    fn each_history_of_deaths_gives_an_id_another_key() {
        let (name, tag) = (DEATH_HEADER, b'A');
        let died = |id: &[u8], raw: &[u8]| id_key(id, Some(FieldRef { name, tag, raw }));
        assert_eq!(id_key(b"id", None), key(b'S', b"id"));
        assert_ne!(died(b"id", b""), id_key(b"id", None));
        assert_ne!(died(b"id", b"1"), died(b"id", b"2"));
        assert_ne!(died(b"id", b"12"), died(b"id1", b"2"));
    }

    /// Another digest would not find the keys that are stored.
    #[test]
    fn digest_is_fixed() {
        assert_eq!(
            key(b'S', b"order-1"),
            Key([0xcb66_e491_467a_e35a, 0x1209_f442_aac9_0465])
        );
    }
}
