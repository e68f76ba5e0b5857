//! The payload of a message record.

use leveret_bytes::ByteReader;
use leveret_queue::{MessageState, SavedChunk};

const PLACE_BYTES: usize = 21;
const REDELIVERED: u8 = 1;
const HAS_STATE: u8 = 2;
const IS_CHUNK: u8 = 4;
const NO_TTL: u64 = u64::MAX;

/// A message's place in one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// The queue's number, from 0.
    pub(crate) queue: u32,
    /// The message may have been delivered from this queue.
    pub(crate) redelivered: bool,
    /// In a stream, the offset. Otherwise the number of the queue's messages before this one.
    pub(crate) position: u64,
    /// The time that was left until the message expires, in milliseconds.
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) state: MessageState,
}

impl Place {
    pub(crate) fn has_state(&self) -> bool {
        self.state != MessageState::default()
    }
}

/// One message and its places.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MessageRecord<'a> {
    /// When it was published, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
    pub(crate) places: Vec<Place>,
    pub(crate) exchange: &'a [u8],
    pub(crate) routing_key: &'a [u8],
    /// The property flags and list of an AMQP content header.
    pub(crate) properties: &'a [u8],
    pub(crate) body: &'a [u8],
    /// For a chunk of a stream: one past the index of its last record that is a message. The places
    /// are then those of its last messages, and the file has only the first place.
    pub(crate) chunk_end: Option<u16>,
}

impl<'a> MessageRecord<'a> {
    /// The chunk, if the record is one.
    pub(crate) fn chunk(&self) -> Option<SavedChunk<'a>> {
        let end = self.chunk_end?;
        Some(SavedChunk {
            routing_key: self.routing_key,
            descriptor: self.properties,
            data: self.body,
            window: end - self.places.len() as u16..end,
            time_ms: self.time_ms,
        })
    }

    /// Appends the payload up to the body, which is its last part.
    pub(crate) fn encode_head(&self, out: &mut Vec<u8>) {
        let chunk = self.chunk();
        let places = &self.places[..chunk.as_ref().map_or(self.places.len(), |_| 1)];
        out.extend_from_slice(&self.time_ms.to_le_bytes());
        out.extend_from_slice(&(places.len() as u16).to_le_bytes());
        out.extend_from_slice(&[self.exchange.len() as u8, self.routing_key.len() as u8]);
        out.extend_from_slice(&(self.properties.len() as u32).to_le_bytes());
        for place in places {
            out.extend_from_slice(&place.queue.to_le_bytes());
            out.push(
                u8::from(place.redelivered) * REDELIVERED
                    + u8::from(place.has_state()) * HAS_STATE
                    + u8::from(chunk.is_some()) * IS_CHUNK,
            );
            out.extend_from_slice(&place.position.to_le_bytes());
            out.extend_from_slice(&place.ttl_ms.unwrap_or(NO_TTL).to_le_bytes());
        }
        for place in places.iter().filter(|place| place.has_state()) {
            place.state.encode(out);
        }
        if let Some(SavedChunk { window, .. }) = chunk {
            out.extend_from_slice(&window.start.to_le_bytes());
            out.extend_from_slice(&window.end.to_le_bytes());
        }
        out.extend_from_slice(self.exchange);
        out.extend_from_slice(self.routing_key);
        out.extend_from_slice(self.properties);
    }

    /// Decodes a payload. Returns `None` if its lengths do not add up or a flag is unknown.
    pub(crate) fn decode(payload: &'a [u8]) -> Option<MessageRecord<'a>> {
        let mut input = ByteReader::new(payload);
        let (time_ms, places) = (input.u64().ok()?, usize::from(input.u16().ok()?));
        let [exchange, routing_key] = input.array().ok()?;
        let properties = input.u32().ok()? as usize;
        let encoded = input.bytes(places * PLACE_BYTES).ok()?;
        let chunk_flag = if places == 1 {
            encoded[4] & IS_CHUNK
        } else {
            0
        };
        let places = encoded.chunks(PLACE_BYTES);
        let places = places.map(|place| decode_place(place, chunk_flag, &mut input));
        let (mut places, mut chunk_end) = (places.collect::<Option<Vec<_>>>()?, None);
        if chunk_flag != 0 {
            let first = places[0];
            let window = input.u16().ok()?..input.u16().ok()?;
            let end = first.position.checked_add(window.len() as u64)?;
            places =
                Vec::from_iter((first.position..end).map(|position| Place { position, ..first }));
            chunk_end = Some((!window.is_empty()).then_some(window.end)?);
        }
        Some(MessageRecord {
            time_ms,
            places,
            chunk_end,
            exchange: input.bytes(exchange.into()).ok()?,
            routing_key: input.bytes(routing_key.into()).ok()?,
            properties: input.bytes(properties).ok()?,
            body: input.rest(),
        })
    }
}

fn decode_place(bytes: &[u8], chunk_flag: u8, states: &mut ByteReader<'_>) -> Option<Place> {
    let mut input = ByteReader::new(bytes);
    let (queue, flags) = (input.u32().ok()?, input.u8().ok()?);
    let (position, ttl_ms) = (input.u64().ok()?, input.u64().ok()?);
    let state = match flags & HAS_STATE {
        0 => MessageState::default(),
        _ => MessageState::decode(states)?,
    };
    (flags & !(REDELIVERED | HAS_STATE | chunk_flag) == 0).then_some(Place {
        state,
        queue,
        redelivered: flags & REDELIVERED != 0,
        position,
        ttl_ms: (ttl_ms != NO_TTL).then_some(ttl_ms),
    })
}
