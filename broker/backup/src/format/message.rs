//! The payload of a message record.

const PLACE_BYTES: usize = 21;
const REDELIVERED: u8 = 1;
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
}

/// Removes the first `N` bytes from `bytes`.
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

impl<'a> MessageRecord<'a> {
    /// Appends the payload up to the body, which is its last part.
    pub(crate) fn encode_head(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.time_ms.to_le_bytes());
        out.extend_from_slice(&(self.places.len() as u16).to_le_bytes());
        out.extend_from_slice(&[self.exchange.len() as u8, self.routing_key.len() as u8]);
        out.extend_from_slice(&(self.properties.len() as u32).to_le_bytes());
        for place in &self.places {
            out.extend_from_slice(&place.queue.to_le_bytes());
            out.push(if place.redelivered { REDELIVERED } else { 0 });
            out.extend_from_slice(&place.position.to_le_bytes());
            out.extend_from_slice(&place.ttl_ms.unwrap_or(NO_TTL).to_le_bytes());
        }
        out.extend_from_slice(self.exchange);
        out.extend_from_slice(self.routing_key);
        out.extend_from_slice(self.properties);
    }

    /// Decodes a payload. Returns `None` if its lengths do not add up or a flag is unknown.
    pub(crate) fn decode(mut payload: &'a [u8]) -> Option<MessageRecord<'a>> {
        let time_ms = u64::from_le_bytes(take(&mut payload)?);
        let places = usize::from(u16::from_le_bytes(take(&mut payload)?));
        let [exchange, routing_key] = take(&mut payload)?;
        let properties = u32::from_le_bytes(take(&mut payload)?) as usize;
        let (places, rest) = payload.split_at_checked(places * PLACE_BYTES)?;
        let (exchange, rest) = rest.split_at_checked(exchange.into())?;
        let (routing_key, rest) = rest.split_at_checked(routing_key.into())?;
        let (properties, body) = rest.split_at_checked(properties)?;
        let places = places.chunks(PLACE_BYTES).map(decode_place);
        Some(MessageRecord {
            time_ms,
            places: places.collect::<Option<_>>()?,
            exchange,
            routing_key,
            properties,
            body,
        })
    }
}

fn decode_place(mut bytes: &[u8]) -> Option<Place> {
    let queue = u32::from_le_bytes(take(&mut bytes)?);
    let [flags] = take(&mut bytes)?;
    let position = u64::from_le_bytes(take(&mut bytes)?);
    let ttl_ms = u64::from_le_bytes(take(&mut bytes)?);
    (flags & !REDELIVERED == 0).then_some(Place {
        queue,
        redelivered: flags == REDELIVERED,
        position,
        ttl_ms: (ttl_ms != NO_TTL).then_some(ttl_ms),
    })
}
