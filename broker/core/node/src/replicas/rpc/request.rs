//! The requests that a node answers as they arrive: their trait, their answers and their codes.
//!
//! A request has a code of its own if a client or a lease waits for it, or if its handler needs the
//! sender or the order of the connection. Everything else is a [query](super::query). Like a query,
//! a request is a struct that names its answer. `wiring/cluster_node/requests.rs` has the handlers.

use bytes::Bytes;

/// The first byte of each request. The codes 2 to 7, 9 and 20 are those of version 10's queries. Do
/// not use them again.
pub(crate) mod code {
    pub(crate) const HAS_REPLY_CONSUMER: u8 = 1;
    pub(crate) const BEAT: u8 = 8;
    pub(crate) const CLOCK: u8 = 10;
    pub(crate) const DELIVER_REPLY: u8 = 11;
    pub(crate) const IN_USE: u8 = 12;
    pub(crate) const IS_OPEN: u8 = 13;
    pub(crate) const FORCED_STANDALONE: u8 = 14;
    /// `length u8`, the query's name, then its body.
    pub(crate) const QUERY: u8 = 15;
    pub(crate) const PAUSE_HISTORY: u8 = 40;
    pub(crate) const RESUME_HISTORY: u8 = 41;
}

/// A request to a peer. It may borrow from the bytes that it was decoded from.
pub(crate) trait Request<'a>: Sized {
    const CODE: u8;
    const SENDING: Sending = Sending::IfReachable;
    type Answer: Answer;

    /// The start of the body, and its rest, which is not copied. Returns `None` if a field is too
    /// long.
    fn encode(&self) -> Option<(Vec<u8>, Bytes)>;
    /// Returns `None` for a malformed body.
    fn decode(body: &'a Bytes) -> Option<Self>;

    fn envelope(&self) -> Option<Envelope> {
        let (head, tail) = self.encode()?;
        Some(Envelope {
            code: Self::CODE,
            sending: Self::SENDING,
            head,
            tail,
        })
    }
}

/// When and how a request is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sending {
    /// The request and its answer overtake queued publishes. The sender continues without an
    /// answer, or retries.
    Urgent,
    /// The request is sent even to a peer that is unreachable.
    Always,
    /// The request fails at once if the peer is unreachable.
    IfReachable,
}

/// An encoded request or query.
#[derive(Clone)]
pub(crate) struct Envelope {
    pub code: u8,
    pub sending: Sending,
    pub head: Vec<u8>,
    pub tail: Bytes,
}

/// The answer to a [`Request`].
pub(crate) trait Answer: Sized + Send + 'static {
    fn encode(self) -> Vec<u8>;
    /// Returns `None` for malformed bytes.
    fn decode(bytes: Bytes) -> Option<Self>;
}

impl Answer for () {
    fn encode(self) -> Vec<u8> {
        Vec::new()
    }

    fn decode(_: Bytes) -> Option<()> {
        Some(())
    }
}

impl Answer for bool {
    fn encode(self) -> Vec<u8> {
        vec![self.into()]
    }

    fn decode(bytes: Bytes) -> Option<bool> {
        Some(bytes[..] == [1])
    }
}

/// Defines requests whose body is empty, or JSON.
macro_rules! requests {
    (@body $self:ident) => { Vec::new() };
    (@body $self:ident $($field:ident)+) => { serde_json::to_vec(&($(&$self.$field),+)).ok()? };
    ($(
        $(#[$doc:meta])*
        struct $name:ident { $($field:ident: $kind:ty),* $(,)? } -> $answer:ty = $code:ident, $sending:ident;
    )*) => {$(
        $(#[$doc])*
        #[cfg_attr(test, derive(Debug))]
        pub(crate) struct $name { $(pub $field: $kind),* }

        impl $crate::replicas::rpc::Request<'_> for $name {
            const CODE: u8 = $crate::replicas::rpc::code::$code;
            const SENDING: $crate::replicas::rpc::Sending = $crate::replicas::rpc::Sending::$sending;
            type Answer = $answer;

            fn encode(&self) -> Option<(Vec<u8>, bytes::Bytes)> {
                Some(($crate::replicas::rpc::requests!(@body self $($field)*), bytes::Bytes::new()))
            }

            fn decode(body: &bytes::Bytes) -> Option<Self> {
                let json = if body.is_empty() { &b"null"[..] } else { body };
                let ($($field),*): ($($kind),*) = serde_json::from_slice(json).ok()?;
                Some($name { $($field),* })
            }
        }
    )*};
}
pub(crate) use requests;

/// A notice about quiet clients, which has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuietClients {
    /// The sender has bulk publishers. A receiver that has a quiet client says so.
    Poll,
    /// The sender has a quiet client.
    Present,
}

impl QuietClients {
    /// The body of a `QUIET_DELAY` frame.
    pub(super) fn encode(self) -> [u8; 8] {
        u64::from(self == Self::Present).to_le_bytes()
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        Some(match u64::from_le_bytes(*body.first_chunk()?) {
            0 => Self::Poll,
            _ => Self::Present,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiet_notices_have_the_bytes_of_release_0_4_0() {
        for notice in [QuietClients::Poll, QuietClients::Present] {
            let released = match notice {
                QuietClients::Poll => b"\0\0\0\0\0\0\0\0",
                QuietClients::Present => b"\x01\0\0\0\0\0\0\0",
            };
            assert_eq!(&notice.encode(), released);
            assert_eq!(QuietClients::decode(released), Some(notice));
        }
    }
}
