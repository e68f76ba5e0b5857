//! The publishers and subscriptions of this node's stream connections, as listings see them.
//!
//! A connection owns each entry, and updates it once for each frame, without a lock. The registry
//! has weak references, so an entry is listed until its connection drops it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};

use leveret_bytes::QueueId;
use leveret_stats::{StreamConsumerReport, StreamEndpoint, StreamPublisherReport};
use leveret_topology::{Name, OwnerId, QueueInfo};
use parking_lot::Mutex;

use super::Connections;

/// The number of response codes that have a counter.
const CODES: usize = 32;

/// The counters of a publisher. They count publishing ids, so a sub-entry batch counts once.
#[derive(Debug, Default)]
pub struct ListedPublisher {
    reference: Box<str>,
    published: AtomicU64,
    confirmed: AtomicU64,
    errored: AtomicU64,
}

impl ListedPublisher {
    pub(crate) fn named(reference: &str) -> Self {
        ListedPublisher {
            reference: reference.into(),
            ..Self::default()
        }
    }

    /// Counts the ids of a Publish frame.
    pub fn add_published(&self, ids: u64) {
        self.published.fetch_add(ids, Relaxed);
    }

    /// Counts the ids of a PublishConfirm frame.
    pub fn add_confirmed(&self, ids: u64) {
        self.confirmed.fetch_add(ids, Relaxed);
    }

    /// Counts the ids of a PublishError frame.
    pub fn add_errored(&self, ids: u64) {
        self.errored.fetch_add(ids, Relaxed);
    }
}

/// The counters and the position of a subscription.
#[derive(Debug, Default)]
pub struct ListedSubscription {
    properties: BTreeMap<String, String>,
    consumed: AtomicU64,
    credits: AtomicU64,
    is_waiting: AtomicBool,
    /// The next offset plus 1, or 0 while it is unknown.
    next_seq: AtomicU64,
}

impl ListedSubscription {
    pub(crate) fn with(properties: BTreeMap<String, String>) -> Self {
        ListedSubscription {
            properties,
            ..Self::default()
        }
    }

    /// Counts the messages of a chunk.
    pub fn add_consumed(&self, messages: u64) {
        self.consumed.fetch_add(messages, Relaxed);
    }

    /// Sets the number of chunks that the client allows.
    pub fn set_credits(&self, credits: u64) {
        self.credits.store(credits, Relaxed);
    }

    /// Sets whether the subscription gets messages. A new one is listed as active.
    pub fn set_active(&self, is_active: bool) {
        self.is_waiting.store(!is_active, Relaxed);
    }

    /// Sets the first offset that was neither sent nor filtered out. `None` means unknown.
    #[inline]
    pub fn set_next_offset(&self, offset: Option<u64>) {
        let seq = offset.map_or(0, |offset| offset.saturating_add(1));
        self.next_seq.store(seq, Relaxed);
    }
}

#[derive(Debug)]
struct Entry<T> {
    stream_id: QueueId,
    stream: Name,
    counters: Weak<T>,
}

/// Entries by connection and by the client's number. A connection thus has at most 256.
#[derive(Debug)]
pub(crate) struct Listing<T>(Mutex<BTreeMap<OwnerId, BTreeMap<u8, Entry<T>>>>);

impl<T> Default for Listing<T> {
    fn default() -> Self {
        Listing(Mutex::default())
    }
}

impl<T> Listing<T> {
    pub fn insert(&self, connection: OwnerId, id: u8, stream: &QueueInfo, counters: &Arc<T>) {
        let entry = Entry {
            stream_id: stream.id,
            stream: stream.name.clone(),
            counters: Arc::downgrade(counters),
        };
        let mut all = self.0.lock();
        all.entry(connection).or_default().insert(id, entry);
    }

    /// The entries that are in use. The lock is held for one connection at a time.
    fn live(&self, connections: &Connections, node: &str) -> Vec<(StreamEndpoint, Arc<T>)> {
        let owners: Vec<OwnerId> = self.0.lock().keys().copied().collect();
        let mut live = Vec::new();
        for info in owners.into_iter().filter_map(|id| connections.get(id)) {
            for (id, entry) in self.0.lock().get(&info.id).into_iter().flatten() {
                let Some(counters) = entry.counters.upgrade() else {
                    continue;
                };
                let endpoint = StreamEndpoint {
                    connection: info.id,
                    connection_name: info.name.clone(),
                    node: node.to_owned(),
                    user: info.user.clone(),
                    peer: info.peer,
                    id: *id,
                    vhost: info.vhost.clone(),
                    stream: entry.stream.clone(),
                    stream_id: entry.stream_id,
                };
                live.push((endpoint, counters));
            }
        }
        live
    }
}

#[derive(Debug, Default)]
pub(crate) struct StreamRegistry {
    pub publishers: Listing<ListedPublisher>,
    pub subscriptions: Listing<ListedSubscription>,
    /// The errors that clients were sent, by response code.
    pub errors: [AtomicU64; CODES],
}

impl StreamRegistry {
    pub fn remove_connection(&self, connection: OwnerId) {
        self.publishers.0.lock().remove(&connection);
        self.subscriptions.0.lock().remove(&connection);
    }
}

/// Reads the registry of a node.
#[derive(Debug, Clone, Copy)]
pub struct StreamClients<'a> {
    /// The node's connections.
    pub connections: &'a Connections,
    /// The node's name.
    pub node: &'a str,
}

impl StreamClients<'_> {
    /// The publishers, by connection and id.
    pub fn publishers(self) -> Vec<StreamPublisherReport> {
        let listing = &self.connections.streams.publishers;
        let live = listing.live(self.connections, self.node).into_iter();
        live.map(|(endpoint, listed)| StreamPublisherReport {
            endpoint,
            reference: listed.reference.to_string(),
            published: listed.published.load(Relaxed),
            confirmed: listed.confirmed.load(Relaxed),
            errored: listed.errored.load(Relaxed),
        })
        .collect()
    }

    /// The number of a connection's declared publishers.
    pub fn publisher_count(self, connection: OwnerId) -> u64 {
        let all = self.connections.streams.publishers.0.lock();
        let entries = all.get(&connection).into_iter().flat_map(BTreeMap::values);
        entries
            .filter(|entry| entry.counters.strong_count() > 0)
            .count() as u64
    }

    /// The subscriptions, by connection and id. They have no lag yet, which needs the stream's end.
    pub fn consumers(self) -> Vec<StreamConsumerReport> {
        let listing = &self.connections.streams.subscriptions;
        let live = listing.live(self.connections, self.node).into_iter();
        live.map(|(endpoint, listed)| StreamConsumerReport {
            endpoint,
            properties: listed.properties.clone(),
            consumed: listed.consumed.load(Relaxed),
            credits: listed.credits.load(Relaxed),
            is_active: !listed.is_waiting.load(Relaxed),
            next_offset: listed.next_seq.load(Relaxed).checked_sub(1),
            lag: None,
        })
        .collect()
    }

    /// The number of errors with this response code that clients were sent.
    pub fn errors(self, code: u16) -> u64 {
        let counter = self.connections.streams.errors.get(usize::from(code));
        counter.map_or(0, |counter| counter.load(Relaxed))
    }
}
