//! Stored sessions, wills and retained messages: the client state that outlives a connection and
//! is not in a queue. See `docs/internals/stored-sessions.md`.

mod change;
#[cfg(test)]
mod tests;
mod totals;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::change::{RetainedLimits, SESSION_BYTES_MAX, SessionChange};
pub(crate) use self::totals::StoredTotals;
use crate::model::{Name, OwnerId};
use crate::state::{Topology, VHost};

/// The bytes that a session or a message counts besides its contents.
const OVERHEAD_BYTES: u64 = 160;

/// The most bytes that a text takes in JSON.
fn text_bytes(text: &str) -> u64 {
    let escaped = text
        .bytes()
        .filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\'));
    (text.len() + 5 * escaped.count()) as u64
}

/// A will or a retained message.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StoredMessage {
    /// The routing key, of any length.
    pub key: Name,
    /// The properties, encoded as in AMQP 0-9-1.
    #[serde(with = "base64_bytes")]
    pub properties: Vec<u8>,
    /// The body. An empty one removes the retained message with this key.
    #[serde(with = "base64_bytes")]
    pub body: Vec<u8>,
    /// The queue time at which it was retained.
    pub time_ms: u64,
    /// How long it is valid after it is published.
    pub ttl_ms: Option<u64>,
}

impl StoredMessage {
    /// The size that counts against the limits.
    pub fn bytes(&self) -> u64 {
        OVERHEAD_BYTES + text_bytes(&self.key) + (self.properties.len() + self.body.len()) as u64
    }

    /// The time that a retained message has left, if it expires.
    pub fn remaining_ms(&self, now_ms: u64) -> Option<u64> {
        Some(
            self.ttl_ms?
                .saturating_sub(now_ms.saturating_sub(self.time_ms)),
        )
    }
}

/// A message that the broker publishes when a connection is lost.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Will {
    /// The exchange that routes it.
    pub exchange: Name,
    /// The message.
    pub message: StoredMessage,
    /// Seconds in which a resumed session cancels it.
    pub delay_s: u32,
    /// If set, the message is also retained, within these limits.
    pub retain: Option<RetainedLimits>,
}

/// The state of one client id.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredSession {
    /// The connection that has the session, or had it last.
    pub owner: OwnerId,
    /// The queue time at which that connection ended.
    pub left_ms: Option<u64>,
    /// Seconds for which the session outlives its connection; `u32::MAX` means forever.
    pub expiry_s: u32,
    /// The session is older than its owner.
    pub is_resumed: bool,
    /// The owner's will, until it is due.
    pub will: Option<Will>,
    /// The session's queues, which need not exist, each with a note of the protocol. A queue is
    /// deleted when no session names it any more.
    pub queues: Vec<(Name, String)>,
    /// The protocol's record of its exactly-once transfers.
    pub progress: Vec<u64>,
}

impl StoredSession {
    /// Whether `connection` has the session now.
    pub fn is_held_by(&self, connection: OwnerId) -> bool {
        self.owner == connection && self.left_ms.is_none()
    }

    /// The queue time at which the will is due or the session ends, whichever is first.
    pub fn deadline_ms(&self) -> Option<u64> {
        let delay_s = self.will.as_ref().map_or(u32::MAX, |will| will.delay_s);
        self.after_leaving(delay_s.min(self.expiry_s))
    }

    fn after_leaving(&self, seconds: u32) -> Option<u64> {
        let left_ms = self.left_ms.filter(|_| seconds < u32::MAX)?;
        Some(left_ms.saturating_add(u64::from(seconds) * 1000))
    }

    fn bytes(&self, id: &str) -> u64 {
        let queues = self.queues.iter();
        let queues: u64 = queues
            .map(|(name, note)| text_bytes(name) + text_bytes(note))
            .sum();
        let will = self.will.as_ref().map_or(0, |will| will.message.bytes());
        OVERHEAD_BYTES + text_bytes(id) + queues + will + 8 * self.progress.len() as u64
    }
}

/// This node's observations of the commands that it has applied. They are not in a snapshot, so
/// they are no part of the replicated state, and the outcome of a command must not depend on them.
#[derive(Default)]
struct Observed {
    /// The queue time of each session's last claim.
    claimed_ms: BTreeMap<Name, u64>,
    dropped_retained: u64,
}

impl std::fmt::Debug for Observed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Observed")
    }
}

/// The stored sessions, due wills and retained messages of a virtual host.
#[derive(Debug, Default)]
pub struct StoredState {
    sessions: BTreeMap<Name, Arc<StoredSession>>,
    /// The wills that wait to be published, by client id and connection.
    due: BTreeMap<(Name, OwnerId), Arc<Will>>,
    retained: BTreeMap<Name, Arc<StoredMessage>>,
    /// Each queue that a session names, with that session's client id.
    members: BTreeSet<(Name, Name)>,
    observed: Observed,
    /// The size of `sessions` and `due`.
    session_bytes: u64,
    retained_bytes: u64,
}

impl StoredState {
    /// The session of a client id.
    pub fn session(&self, id: &str) -> Option<&Arc<StoredSession>> {
        self.sessions.get(id)
    }

    /// The queue time of a session's last claim, unless the claim came with a snapshot.
    pub fn claimed_ms(&self, id: &str) -> Option<u64> {
        self.observed.claimed_ms.get(id).copied()
    }

    /// The number of messages that the limits kept from being retained since the last snapshot
    /// was restored.
    pub fn dropped_retained(&self) -> u64 {
        self.observed.dropped_retained
    }

    /// All sessions, by client id.
    pub fn sessions(&self) -> impl ExactSizeIterator<Item = (&Name, &Arc<StoredSession>)> {
        self.sessions.iter()
    }

    /// The sessions that name a queue.
    pub fn sessions_of(&self, queue: &Name) -> impl Iterator<Item = &Arc<StoredSession>> {
        let members = self.members.range((queue.clone(), Name::default())..);
        let ids = members.take_while(move |(name, _)| name == queue);
        ids.filter_map(|(_, id)| self.sessions.get(id))
    }

    /// Whether a session names a queue.
    pub(crate) fn has_queue(&self, queue: &Name) -> bool {
        !self.members.is_empty() && self.sessions_of(queue).next().is_some()
    }

    /// The wills that wait to be published, by client id and connection.
    pub fn due_wills(&self) -> impl Iterator<Item = (&(Name, OwnerId), &Arc<Will>)> {
        self.due.iter()
    }

    /// Whether a will of this client id waits to be published.
    pub fn has_due_will(&self, id: &Name) -> bool {
        let next = self.due.range((id.clone(), OwnerId(0))..).next();
        next.is_some_and(|((other, _), _)| other == id)
    }

    /// The retained messages from a key on, in the order of their keys. Some may have expired.
    pub fn retained_from(&self, key: Bound<&str>) -> impl Iterator<Item = &Arc<StoredMessage>> {
        let found = self.retained.range::<str, _>((key, Bound::Unbounded));
        found.map(|(_, message)| message)
    }

    /// Whether a message is retained under this key.
    pub fn is_retained(&self, key: &str) -> bool {
        self.retained.contains_key(key)
    }

    /// The size of everything, as it counts against the limits.
    pub fn bytes(&self) -> u64 {
        self.session_bytes + self.retained_bytes
    }

    /// The size of the sessions and due wills.
    pub fn session_bytes(&self) -> u64 {
        self.session_bytes
    }

    /// The number and the size of the retained messages.
    pub fn retained_size(&self) -> RetainedLimits {
        RetainedLimits {
            messages: self.retained.len() as u64,
            bytes: self.retained_bytes,
        }
    }

    /// Replaces or removes a session. Returns the queues that have lost their last session.
    fn set_session(&mut self, id: &Name, session: Option<StoredSession>) -> Vec<Name> {
        let session = session.map(Arc::new);
        let old = match &session {
            Some(session) => self.sessions.insert(id.clone(), Arc::clone(session)),
            None => {
                self.observed.claimed_ms.remove(id);
                self.sessions.remove(id)
            }
        };
        self.session_bytes += session.as_ref().map_or(0, |new| new.bytes(id));
        self.session_bytes -= old.as_ref().map_or(0, |old| old.bytes(id));
        let old_queues = old.iter().flat_map(|old| &old.queues).map(|(name, _)| name);
        for queue in old_queues.clone() {
            self.members.remove(&(queue.clone(), id.clone()));
        }
        let queues = session.iter().flat_map(|new| &new.queues);
        self.members
            .extend(queues.map(|(name, _)| (name.clone(), id.clone())));
        old_queues
            .filter(|name| !self.has_queue(name))
            .cloned()
            .collect()
    }

    fn set_due(&mut self, owner: (Name, OwnerId), will: Option<Will>) {
        let bytes = |will: &Will| text_bytes(&owner.0) + will.message.bytes();
        self.session_bytes -= self.due.remove(&owner).as_deref().map_or(0, bytes);
        self.session_bytes += will.as_ref().map_or(0, bytes);
        self.due.extend(will.map(|will| (owner, Arc::new(will))));
    }

    fn set_retained(&mut self, key: &Name, message: Option<StoredMessage>) {
        self.retained_bytes -= self.retained.remove(key).map_or(0, |old| old.bytes());
        self.retained_bytes += message.as_ref().map_or(0, StoredMessage::bytes);
        self.retained
            .extend(message.map(|message| (key.clone(), Arc::new(message))));
    }
}

impl VHost {
    /// The stored sessions, wills and retained messages.
    pub fn stored(&self) -> &StoredState {
        &self.stored
    }
}

impl Topology {
    /// Whether the node of a connection has restarted, is marked down or is no member.
    pub fn has_lost_node(&self, owner: OwnerId) -> bool {
        self.has_gone(owner) || !self.nodes.contains_key(&owner.node())
    }
}

/// A value that a snapshot shares with the state.
struct Shared<T>(Arc<T>);

impl<T: Serialize> Serialize for Shared<T> {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        T::serialize(&self.0, to)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Shared<T> {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        T::deserialize(from).map(|value| Shared(Arc::new(value)))
    }
}

/// A [`StoredState`] in a snapshot.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct StoredRecord {
    sessions: Vec<(Name, Shared<StoredSession>)>,
    due: Vec<((Name, OwnerId), Shared<Will>)>,
    retained: Vec<Shared<StoredMessage>>,
}

impl StoredRecord {
    /// Returns `None` for an empty state, so that the snapshot is that of earlier versions.
    pub(crate) fn of(state: &StoredState) -> Option<StoredRecord> {
        let (sessions, due) = (state.sessions.iter(), state.due.iter());
        (state.bytes() > 0).then(|| StoredRecord {
            sessions: sessions
                .map(|(id, session)| (id.clone(), Shared(session.clone())))
                .collect(),
            due: due
                .map(|(owner, will)| (owner.clone(), Shared(will.clone())))
                .collect(),
            retained: state.retained.values().cloned().map(Shared).collect(),
        })
    }

    pub(crate) fn restore(self) -> StoredState {
        let mut state = StoredState::default();
        for (id, Shared(session)) in self.sessions {
            state.set_session(&id, Some(Arc::unwrap_or_clone(session)));
        }
        for (owner, Shared(will)) in self.due {
            state.set_due(owner, Some(Arc::unwrap_or_clone(will)));
        }
        for Shared(message) in self.retained {
            state.set_retained(&message.key.clone(), Some(Arc::unwrap_or_clone(message)));
        }
        state
    }
}

mod base64_bytes {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        STANDARD
            .decode(String::deserialize(from)?)
            .map_err(serde::de::Error::custom)
    }
}
