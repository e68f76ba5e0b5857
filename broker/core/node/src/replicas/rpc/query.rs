//! Queries between nodes: their trait, the codecs of their answers, and the ways to ask.
//!
//! A query is a struct that names its answer, and has one handler. `wiring/node/query_table.rs` has
//! the table in which a peer finds that handler. The asking node calls it directly, and encodes
//! nothing. Everything here blocks, so runtime threads must not call it.

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub use bytes::Bytes;
use leveret_bytes::{DataFeature, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::pending::PendingResponses;
pub use super::pending::REQUEST_TIMEOUT;
use super::request::{Envelope, Sending, code};
pub use super::version_10::{ListOf, assert_released};
use super::{PeerRpc, version_10};

/// Timeout for a listing, which can show the results of the other nodes.
pub const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between warnings about undecodable answers. The management page polls every few
/// seconds.
const WARNING_INTERVAL_MS: u64 = 600_000;

/// A question that each node answers for itself. [`queries!`](crate::queries) implements it.
pub trait Query: Sized {
    /// The query's name on the wire.
    const NAME: &str;
    /// The part of a node that has the answer.
    type Part;
    /// One node's answer.
    type Answer;
    /// The codec of the answer.
    type Codec: Codec<Self::Answer>;

    /// The handler. Returns `None` if this node cannot answer now.
    fn answer(&self, part: &Self::Part) -> Option<Self::Answer>;
    /// The query's bytes for a peer.
    fn encode(&self) -> Option<Bytes>;
    /// Returns `None` for malformed bytes.
    fn decode(bytes: Bytes) -> Option<Self>;
}

/// Defines [queries](Query) that travel as JSON: each is a struct and its handler. The struct's name
/// and shape are part of the wire format. The answer is JSON too, unless `as` names its codec.
#[macro_export]
macro_rules! queries {
    (@define [$($head:tt)*] { $($fields:tt)* }) => { $($head)* { $($fields)* } };
    (@define [$($head:tt)*] $($fields:tt)?) => { $($head)* $($fields)?; };
    (@codec) => { $crate::query::Json };
    (@codec $codec:ty) => { $codec };
    ($(
        $(#[$doc:meta])*
        $visibility:vis struct $name:ident $(($($tuple:tt)*))? $({ $($named:tt)* })? $(;)?
        fn answer(&$self:ident, $part:tt: &$part_type:ty) -> Option<$answer:ty> $(as $codec:ty)?
        $handler:block
    )*) => {$(
        $crate::queries!(@define [
            $(#[$doc])* #[derive(serde::Serialize, serde::Deserialize)] $visibility struct $name
        ] $(($($tuple)*))? $({ $($named)* })?);

        impl $crate::query::Query for $name {
            const NAME: &str = stringify!($name);
            type Part = $part_type;
            type Answer = $answer;
            type Codec = $crate::queries!(@codec $($codec)?);

            fn answer(&$self, $part: &$part_type) -> Option<$answer> $handler

            fn encode(&self) -> Option<$crate::query::Bytes> {
                Some(serde_json::to_vec(self).ok()?.into())
            }

            fn decode(bytes: $crate::query::Bytes) -> Option<Self> {
                serde_json::from_slice(&bytes).ok()
            }
        }
    )*};
}

/// The form of a query on the wire. Its answer has the same form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A shared code and a tag, as release 0.7.0 has them.
    Version10,
    /// The query's name.
    Named,
}

/// Encodes and decodes answers of the type `A`.
pub trait Codec<A> {
    /// The answer's bytes for a peer.
    fn encode(answer: A, form: Form) -> Option<Vec<u8>>;
    /// Returns `None` for malformed bytes.
    fn decode(bytes: Bytes, form: Form) -> Option<A>;
}

/// The codec of most answers.
pub struct Json;

impl<A: Serialize + DeserializeOwned> Codec<A> for Json {
    fn encode(answer: A, _: Form) -> Option<Vec<u8>> {
        serde_json::to_vec(&answer).ok()
    }

    fn decode(bytes: Bytes, _: Form) -> Option<A> {
        serde_json::from_slice(&bytes).ok()
    }
}

/// The codec of the answers that have a layout of their own. Bytes pass unchanged.
pub struct Binary;

impl Codec<Bytes> for Binary {
    fn encode(answer: Bytes, _: Form) -> Option<Vec<u8>> {
        Some(answer.into())
    }

    fn decode(bytes: Bytes, _: Form) -> Option<Bytes> {
        Some(bytes)
    }
}

/// The answers of the nodes that gave one, with their ids: this node's, then the peers' by id.
pub struct Answers<A>(pub Vec<(NodeId, A)>);

impl<A> Answers<A> {
    /// The answers without their nodes.
    pub fn values(self) -> impl Iterator<Item = A> {
        self.0.into_iter().map(|(_, answer)| answer)
    }

    /// Takes one node's answer out.
    pub fn remove(&mut self, node: NodeId) -> Option<A> {
        let at = self.0.iter().position(|(id, _)| *id == node)?;
        Some(self.0.remove(at).1)
    }

    /// Joins answers that are lists or maps.
    pub fn concat<Item>(self) -> A
    where
        A: Default + IntoIterator<Item = Item> + Extend<Item>,
    {
        let mut answers = self.values();
        let mut all = answers.next().unwrap_or_default();
        answers.for_each(|more| all.extend(more));
        all
    }
}

/// The nodes that a query can reach: this one, and its peers if it is a member of a cluster. The
/// methods that may ask this node take the `part` that has its answer.
#[derive(Clone, Copy)]
pub struct Nodes<'a>(pub(crate) Option<&'a PeerRpc>);

impl<'a> Nodes<'a> {
    /// This node's id, which is 0 unless it is a member.
    pub fn own_id(self) -> NodeId {
        self.0.map_or(NodeId(0), PeerRpc::id)
    }

    /// The form in which this node sends queries.
    pub fn form(self) -> Form {
        self.0.map_or(Form::Named, PeerRpc::form)
    }

    /// One node's answer, or `None` if it gives none within `timeout`.
    pub fn ask<Q: Query>(
        self,
        part: &Q::Part,
        node: NodeId,
        query: &Q,
        timeout: Duration,
    ) -> Option<Q::Answer> {
        if node == self.own_id() {
            query.answer(part)
        } else {
            self.ask_peer(node, query, timeout)
        }
    }

    /// The answers of this node, and of the reachable peers that give one within `timeout`.
    pub fn ask_all<Q: Query>(
        self,
        part: &Q::Part,
        query: &Q,
        timeout: Duration,
    ) -> Answers<Q::Answer> {
        let own = query.answer(part).map(|answer| (self.own_id(), answer));
        let mut answers = Vec::from_iter(own);
        answers.append(&mut self.send_to_peers(query).wait(timeout).0);
        Answers(answers)
    }

    /// Like [`Self::ask`], for a node that is not this one.
    pub fn ask_peer<Q: Query>(
        self,
        peer: NodeId,
        query: &Q,
        timeout: Duration,
    ) -> Option<Q::Answer> {
        let form = self.form();
        let bytes = self.0?.exchange(peer, envelope(query, form)?, timeout)?;
        Q::Codec::decode(bytes, form)
    }

    /// Sends a query to one peer, and ignores its answer. It does not block.
    pub fn notify<Q: Query>(self, peer: NodeId, query: &Q) {
        if let Some((rpc, envelope)) = self.0.zip(envelope(query, self.form())) {
            rpc.post(peer, envelope, Box::new(drop));
        }
    }

    /// The peers' half of [`Self::ask_all`], for a caller that needs this node's answer at another
    /// time, or not at all.
    pub fn send_to_peers<Q: Query>(self, query: &Q) -> PendingAnswers<'a, Q::Answer> {
        let form = self.form();
        let send = |rpc: &'a PeerRpc| Some((rpc, rpc.post_to_all(&envelope(query, form)?)));
        PendingAnswers {
            sent: self.0.and_then(send),
            name: Q::NAME,
            form,
            decode: Q::Codec::decode,
        }
    }
}

/// An encoded query.
pub(crate) struct WireQuery {
    pub name: Cow<'static, str>,
    pub body: Bytes,
    pub form: Form,
}

impl WireQuery {
    /// Returns `None` for an unknown code or a malformed body.
    pub(crate) fn decode(code: u8, body: &Bytes) -> Option<WireQuery> {
        if code != code::QUERY {
            return version_10::decode(code, body);
        }
        let (length, rest) = body.split_first()?;
        let (name, rest) = rest.split_at_checked(usize::from(*length))?;
        Some(WireQuery {
            name: std::str::from_utf8(name).ok()?.to_owned().into(),
            body: body.slice_ref(rest),
            form: Form::Named,
        })
    }
}

pub(super) fn envelope<Q: Query>(query: &Q, form: Form) -> Option<Envelope> {
    enclose(WireQuery {
        name: Q::NAME.into(),
        body: query.encode()?,
        form,
    })
}

fn enclose(query: WireQuery) -> Option<Envelope> {
    let (code, head, tail) = match query.form {
        Form::Version10 => {
            let (code, body) = version_10::encode(&query)?;
            (code, body, Bytes::new())
        }
        Form::Named => {
            let length = u8::try_from(query.name.len()).ok()?;
            (
                code::QUERY,
                [&[length], query.name.as_bytes()].concat(),
                query.body,
            )
        }
    };
    Some(Envelope {
        code,
        sending: Sending::IfReachable,
        head,
        tail,
    })
}

/// A query in flight to all peers.
pub struct PendingAnswers<'a, A> {
    sent: Option<(&'a PeerRpc, PendingResponses)>,
    name: &'static str,
    form: Form,
    decode: fn(Bytes, Form) -> Option<A>,
}

impl<A> PendingAnswers<'_, A> {
    /// The answers that arrive within `timeout`.
    pub fn wait(self, timeout: Duration) -> Answers<A> {
        let mut answers = Vec::new();
        if let Some((rpc, responses)) = self.sent {
            for (peer, bytes) in responses.wait(timeout) {
                match (self.decode)(bytes, self.form) {
                    Some(answer) => answers.push((peer, answer)),
                    None => rpc.warn_of_answer(peer, self.name),
                }
            }
        }
        Answers(answers)
    }
}

impl PeerRpc {
    pub(crate) fn nodes(&self) -> Nodes<'_> {
        Nodes(Some(self))
    }

    /// The form in which this node sends. It accepts both.
    pub(crate) fn form(&self) -> Form {
        if DataFeature::DistinctForms.is_on(&self.base) {
            Form::Named
        } else {
            Form::Version10
        }
    }

    fn warn_of_answer(&self, peer: NodeId, query: &str) {
        let now_ms = self.base.now_ms();
        if now_ms.saturating_sub(self.warned_ms.load(Ordering::Relaxed)) >= WARNING_INTERVAL_MS {
            self.warned_ms.store(now_ms, Ordering::Relaxed);
            tracing::warn!(
                peer = %self.peer_name(peer),
                query,
                "cannot decode a peer's answer to a query; the result omits that peer. Check that \
                 all nodes run the same version"
            );
        }
    }
}
