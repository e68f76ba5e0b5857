//! The bytes of requests: a code, and a body.
//!
//! Several requests share a code, and differ by a tag in the body. No other module knows the tags.
//! A new request gets a code of its own: an earlier release responds to it with nothing.

use std::borrow::Cow;

use bytes::Bytes;
use leveret_bytes::ByteReader;
use leveret_queue::QueueId;
use leveret_topology::OwnerId;
use serde::{Deserialize, Serialize};

use super::direct_reply::{decode_reply, encode_reply};
use super::request::{AdminRequest, PeerRequest, QueueQuery, QuietClients};

const REPLY: u8 = 1;
const VERB: u8 = 2;
const VIEWS: u8 = 3;
const REPORT: u8 = 4;
const COMMAND: u8 = 5;
const CHECK: u8 = 6;
const VIEW: u8 = 7;
const LEASE: u8 = 8;
const BALANCE: u8 = 9;
const MOVE: u8 = 20;
const PAUSE_HISTORY: u8 = 40;
const RESUME_HISTORY: u8 = 41;
const CLOCK: u8 = 10;
const DELIVER: u8 = 11;
const IN_USE: u8 = 12;
const OWNER: u8 = 13;
const STANDALONE: u8 = 14;

const BEAT: &[u8] = &[1];
const RETRIES: &[u8] = &[1];
const STUCK: &[u8] = b"stuck";
const AGES: &[u8] = b"ages";
const KEYS: &[u8] = b"keys";
const LENGTH: &[u8] = b"length";
const SEARCH_STEP: &[u8] = b"search\n";
const TOOL_QUERY: &[u8] = b"messages\n";
const REPLICA_LENGTHS: &[u8] = b"replica lengths";
const SURVEY: &[u8] =
    br#"{"id":{"node":0,"incarnation":0,"number":0},"groups":[],"within_ms":0,"survey":1}"#;

/// The JSON that follows [`KEYS`].
#[derive(Serialize, Deserialize)]
enum Keys {
    Listing { queue: QueueId, limit: usize },
    Problems { held_ms: u64 },
}

/// A request that is ready to be sent.
#[derive(Clone)]
pub(crate) struct EncodedRequest<'a> {
    pub code: u8,
    pub body: Cow<'a, [u8]>,
    /// A large payload that follows `body` and is not copied.
    pub tail: Option<Bytes>,
}

impl<'a> EncodedRequest<'a> {
    pub(crate) fn new(code: u8, body: impl Into<Cow<'a, [u8]>>) -> Self {
        Self {
            code,
            body: body.into(),
            tail: None,
        }
    }

    /// Whether the request and its response overtake queued publishes. The requester continues
    /// without a response, or retries.
    pub(super) fn is_urgent(&self) -> bool {
        matches!(self.code, LEASE | CLOCK | IN_USE)
    }

    /// Whether only an operator waits for the response.
    pub(super) fn is_for_operators(&self) -> bool {
        !matches!(self.code, REPLY | DELIVER | OWNER) && !self.is_urgent()
    }

    /// Whether the requester can show the results of the other nodes, or retries.
    pub(super) fn has_short_timeout(&self) -> bool {
        matches!(self.code, VIEWS | REPORT | BALANCE)
    }
}

/// Encodes arguments that have no map, and therefore cannot fail.
fn json(arguments: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(arguments).unwrap_or_default()
}

impl<'a> PeerRequest<'a> {
    /// Returns `None` if the token of a direct reply is longer than 255 bytes.
    pub(super) fn encode(&self) -> Option<EncodedRequest<'a>> {
        let empty = |code| EncodedRequest::new(code, Vec::new());
        Some(match self {
            Self::Beat { offers } => EncodedRequest::new(LEASE, [BEAT, offers].concat()),
            Self::Clock => empty(CLOCK),
            Self::InUse { user, vhost } => EncodedRequest::new(IN_USE, json(&(user, vhost))),
            Self::IsOpen(owner) => EncodedRequest::new(OWNER, owner.0.to_le_bytes().to_vec()),
            Self::HasReplyConsumer { token } => EncodedRequest::new(REPLY, token.as_bytes()),
            Self::DeliverReply { token, message } => {
                let (head, message) = encode_reply(token, message)?;
                EncodedRequest {
                    code: DELIVER,
                    body: head.into(),
                    tail: Some(message),
                }
            }
            Self::PauseHistory { queue, bind } => {
                EncodedRequest::new(PAUSE_HISTORY, json(&(queue, bind.0)))
            }
            Self::ResumeHistory { queue, bind } => {
                EncodedRequest::new(RESUME_HISTORY, json(&(queue, bind.0)))
            }
            Self::ForcedStandalone => empty(STANDALONE),
            Self::BalanceLeaders => empty(BALANCE),
            Self::Move(body) => EncodedRequest::new(MOVE, *body),
            Self::CheckMirrors(check) => EncodedRequest::new(CHECK, json(check)),
            Self::Survey => EncodedRequest::new(CHECK, SURVEY),
            Self::Queues(query) => query.encode(),
            Self::Admin(request) => request.encode(),
        })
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
            BALANCE => Self::BalanceLeaders,
            MOVE => Self::Move(body),
            CHECK if body == SURVEY => Self::Survey,
            CHECK => Self::CheckMirrors(serde_json::from_slice(body).ok()?),
            VIEW => Self::Queues(QueueQuery::decode_view(body)?),
            VIEWS => Self::Queues(QueueQuery::decode_views(body)?),
            _ => Self::Admin(AdminRequest::decode(code, body)?),
        })
    }
}

impl QueueQuery {
    fn encode(self) -> EncodedRequest<'static> {
        let view = |group: u32, queue: QueueId, tag: &[u8]| {
            EncodedRequest::new(
                VIEW,
                [&queue.to_le_bytes()[..], &group.to_le_bytes(), tag].concat(),
            )
        };
        let views =
            |tag: &[u8], arguments: &[u8]| EncodedRequest::new(VIEWS, [tag, arguments].concat());
        match self {
            Self::Views => views(&[], &[]),
            Self::View { group, queue } => view(group, queue, &[]),
            Self::Length { group, queue } => view(group, queue, LENGTH),
            Self::Retries => views(RETRIES, &[]),
            Self::Stuck => views(STUCK, &[]),
            Self::OldestAges { only: None } => views(AGES, &[]),
            Self::OldestAges { only: Some(queue) } => views(AGES, &queue.to_le_bytes()),
            Self::KeyListing { queue, limit } => {
                views(KEYS, &json(&Keys::Listing { queue, limit }))
            }
            Self::KeyProblems { held_ms } => views(KEYS, &json(&Keys::Problems { held_ms })),
            Self::ReplicaLengths => views(REPLICA_LENGTHS, &[]),
        }
    }

    /// Decodes a body of the code [`VIEW`].
    pub(crate) fn decode_view(body: &[u8]) -> Option<Self> {
        let mut input = ByteReader::new(body);
        let (queue, group) = (input.u64().ok()?, input.u32().ok()?);
        match input.rest() {
            [] => Some(Self::View { group, queue }),
            LENGTH => Some(Self::Length { group, queue }),
            _ => None,
        }
    }

    fn decode_views(body: &[u8]) -> Option<Self> {
        if let Some(queue) = body.strip_prefix(AGES) {
            let only = queue.last_chunk().copied().map(u64::from_le_bytes);
            return Some(Self::OldestAges { only });
        }
        if let Some(keys) = body.strip_prefix(KEYS) {
            return Some(match serde_json::from_slice(keys).ok()? {
                Keys::Listing { queue, limit } => Self::KeyListing { queue, limit },
                Keys::Problems { held_ms } => Self::KeyProblems { held_ms },
            });
        }
        Some(match body {
            RETRIES => Self::Retries,
            STUCK => Self::Stuck,
            REPLICA_LENGTHS => Self::ReplicaLengths,
            _ => Self::Views,
        })
    }
}

impl<'a> AdminRequest<'a> {
    pub(crate) fn encode(self) -> EncodedRequest<'a> {
        match self {
            Self::Command(json) => EncodedRequest::new(COMMAND, json),
            Self::CommandPart(json) => EncodedRequest::new(VERB, json),
            Self::Query(json) => EncodedRequest::new(REPORT, json),
            Self::SearchStep(json) => EncodedRequest::new(COMMAND, [SEARCH_STEP, json].concat()),
            Self::ToolQuery(json) => EncodedRequest::new(COMMAND, [TOOL_QUERY, json].concat()),
        }
    }

    pub(crate) fn decode(code: u8, body: &'a [u8]) -> Option<Self> {
        match code {
            VERB => Some(Self::CommandPart(body)),
            REPORT => Some(Self::Query(body)),
            COMMAND => {
                let step = body.strip_prefix(SEARCH_STEP).map(Self::SearchStep);
                let query = body.strip_prefix(TOOL_QUERY).map(Self::ToolQuery);
                Some(step.or(query).unwrap_or(Self::Command(body)))
            }
            _ => None,
        }
    }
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
