//! The payload of a note record, after the number of its queue.

use leveret_bytes::ByteReader;
use leveret_queue::dedup::Key;

const KEYS: u8 = 1;
const RATES: u8 = 2;
/// The limit on an encoded note.
const BYTES_MAX: usize = 1 << 20;

/// A part of a queue's state that belongs to none of its messages.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Note {
    /// Deduplication keys of messages that have left the queue.
    Keys {
        /// The deduplicating exchange, or `None` for the queue's window of message ids.
        exchange: Option<String>,
        /// Each key with the milliseconds until it expires, oldest first.
        keys: Vec<(Key, u64)>,
    },
    /// Tokens of the queue's delivery rates, as the queue machine encodes them.
    Rates(Vec<u8>),
}

impl Note {
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Note::Keys { exchange, keys } => {
                let name = exchange.as_deref().unwrap_or_default().as_bytes();
                let mut out = [&[KEYS, name.len() as u8][..], name].concat();
                let words = keys
                    .iter()
                    .flat_map(|(key, ttl_ms)| [key.0[0], key.0[1], *ttl_ms]);
                out.extend(words.flat_map(u64::to_le_bytes));
                out
            }
            Note::Rates(piece) => [&[RATES][..], &piece[..]].concat(),
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Note> {
        let mut input = ByteReader::new(bytes);
        match input.u8().ok().filter(|_| bytes.len() <= BYTES_MAX)? {
            KEYS => {
                let length = input.u8().ok()?;
                let name = str::from_utf8(input.bytes(length.into()).ok()?).ok()?;
                let mut keys = Vec::new();
                while !input.is_empty() {
                    keys.push((
                        Key([input.u64().ok()?, input.u64().ok()?]),
                        input.u64().ok()?,
                    ));
                }
                let exchange = (!name.is_empty()).then(|| name.to_owned());
                Some(Note::Keys { exchange, keys })
            }
            RATES => Some(Note::Rates(input.rest().to_vec())),
            _ => None,
        }
    }
}
