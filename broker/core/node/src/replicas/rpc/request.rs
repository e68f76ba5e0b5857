//! The requests between nodes, and their bytes: a code, and a body.
//!
//! A request has a code of its own if a client or a lease waits for it, or if its handler needs the
//! sender or the order of the connection. Everything else is a [query](super::query).

use std::borrow::Cow;

use bytes::Bytes;
use leveret_bytes::QueueId;
use leveret_queue::Message;
use leveret_topology::OwnerId;

use super::direct_reply::{decode_reply, encode_reply};
use super::query::Form;
use super::version_10;

// The codes 2 to 7, 9 and 20 are those of version 10's queries. Do not use them again.
const REPLY: u8 = 1;
const LEASE: u8 = 8;
const CLOCK: u8 = 10;
const DELIVER: u8 = 11;
const IN_USE: u8 = 12;
const OWNER: u8 = 13;
const STANDALONE: u8 = 14;
/// `length u8`, the query's name, then its body.
const QUERY: u8 = 15;
const PAUSE_HISTORY: u8 = 40;
const RESUME_HISTORY: u8 = 41;

/// The first byte of a beat.
const BEAT: &[u8] = &[1];

/// A request to a peer. The response to a yes-or-no question is one byte, which is 1 for yes.
#[cfg_attr(test, derive(Debug))]
pub(crate) enum PeerRequest<'a> {
    /// Polls for the metadata lease and the clock, and has the lease offers of idle groups.
    Beat { offers: &'a [u8] },
    /// Asks for the node's clocks.
    Clock,
    /// Asks what the node has open for a user and in a virtual host. Returns an `InUse` in JSON.
    InUse {
        user: Cow<'a, str>,
        vhost: Cow<'a, str>,
    },
    /// Asks whether a connection is open.
    IsOpen(OwnerId),
    /// Asks whether a direct reply-to consumer exists.
    HasReplyConsumer { token: &'a str },
    /// A direct reply whose publisher needs the outcome. Returns one byte, a `Taken`.
    DeliverReply {
        token: &'a str,
        message: Cow<'a, Message>,
    },
    /// Holds back the node's publishes to a history queue. The response follows the commit of
    /// those in flight.
    PauseHistory { queue: QueueId, bind: OwnerId },
    /// Ends that pause.
    ResumeHistory { queue: QueueId, bind: OwnerId },
    /// Announces that the sender is being forced standalone, and asks whether the receiver is too.
    ForcedStandalone,
    /// A query, which the node decodes and answers on a blocking thread.
    Query(WireQuery),
}

/// An encoded query.
#[cfg_attr(test, derive(Debug))]
pub(crate) struct WireQuery {
    pub name: Cow<'static, str>,
    pub body: Bytes,
    pub form: Form,
}

impl<'a> PeerRequest<'a> {
    /// Whether the request and its response overtake queued publishes. The requester continues
    /// without a response, or retries.
    pub(super) fn is_urgent(&self) -> bool {
        matches!(self, Self::Beat { .. } | Self::Clock | Self::InUse { .. })
    }

    /// Whether the request is sent even to a peer that is unreachable.
    pub(super) fn is_always_sent(&self) -> bool {
        matches!(
            self,
            Self::HasReplyConsumer { .. } | Self::DeliverReply { .. } | Self::IsOpen(_)
        )
    }

    /// The code, the start of the body, and its rest, which is not copied. Returns `None` if the
    /// token of a direct reply is longer than 255 bytes.
    pub(super) fn encode(&self) -> Option<(u8, Vec<u8>, Bytes)> {
        let (code, body) = match self {
            Self::Beat { offers } => (LEASE, [BEAT, offers].concat()),
            Self::Clock => (CLOCK, Vec::new()),
            Self::InUse { user, vhost } => (IN_USE, serde_json::to_vec(&(user, vhost)).ok()?),
            Self::IsOpen(owner) => (OWNER, owner.0.to_le_bytes().to_vec()),
            Self::HasReplyConsumer { token } => (REPLY, token.as_bytes().to_vec()),
            Self::DeliverReply { token, message } => {
                let (head, message) = encode_reply(token, message)?;
                return Some((DELIVER, head, message));
            }
            Self::PauseHistory { queue, bind } => {
                (PAUSE_HISTORY, serde_json::to_vec(&(queue, bind.0)).ok()?)
            }
            Self::ResumeHistory { queue, bind } => {
                (RESUME_HISTORY, serde_json::to_vec(&(queue, bind.0)).ok()?)
            }
            Self::ForcedStandalone => (STANDALONE, Vec::new()),
            Self::Query(query) if query.form == Form::Version10 => version_10::encode(query)?,
            Self::Query(WireQuery { name, body, .. }) => {
                let head = [&[u8::try_from(name.len()).ok()?], name.as_bytes()].concat();
                return Some((QUERY, head, body.clone()));
            }
        };
        Some((code, body, Bytes::new()))
    }

    /// Returns `None` for an unknown code or a malformed body. A malformed name or connection id
    /// stands for one that does not exist.
    pub(crate) fn decode(code: u8, body: &'a Bytes) -> Option<Self> {
        Some(match code {
            LEASE => Self::Beat {
                offers: body.strip_prefix(BEAT)?,
            },
            CLOCK => Self::Clock,
            IN_USE => {
                let (user, vhost) = serde_json::from_slice(body).unwrap_or_default();
                Self::InUse { user, vhost }
            }
            OWNER => {
                let id = body.first_chunk().copied();
                Self::IsOpen(OwnerId(id.map_or(u128::MAX, u128::from_le_bytes)))
            }
            REPLY => Self::HasReplyConsumer {
                token: std::str::from_utf8(body).unwrap_or_default(),
            },
            DELIVER => {
                let (token, message) = decode_reply(body).ok()?;
                let message = Cow::Owned(message);
                Self::DeliverReply { token, message }
            }
            PAUSE_HISTORY | RESUME_HISTORY => {
                let (queue, bind) = serde_json::from_slice(body).ok()?;
                let bind = OwnerId(bind);
                match code {
                    PAUSE_HISTORY => Self::PauseHistory { queue, bind },
                    _ => Self::ResumeHistory { queue, bind },
                }
            }
            STANDALONE => Self::ForcedStandalone,
            QUERY => {
                let (length, rest) = body.split_first()?;
                let (name, rest) = rest.split_at_checked(usize::from(*length))?;
                Self::Query(WireQuery {
                    name: std::str::from_utf8(name).ok()?.to_owned().into(),
                    body: body.slice_ref(rest),
                    form: Form::Named,
                })
            }
            _ => Self::Query(version_10::decode(code, body)?),
        })
    }
}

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
mod tests;
