//! What is watched: messages of a virtual host by their ids, by their queue, or all of them, for a time.

use leveret_protocol::PropertiesRef;
use leveret_queue::QueueId;
use leveret_topology::Name;
use serde::{Deserialize, Serialize};

/// Longest watch in seconds.
pub const SECONDS_MAX: u64 = 24 * 3600;

/// What somebody asks to be watched.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asked {
    /// Which watch; whoever asks makes it up.
    pub number: u64,
    /// The virtual host.
    pub vhost: String,
    /// Messages with this `message_id`.
    #[serde(default)]
    pub message_id: Option<String>,
    /// Messages with this `correlation_id`.
    #[serde(default)]
    pub correlation_id: Option<String>,
    /// Messages in the queue of this name.
    #[serde(default)]
    pub queue: Option<String>,
    /// For how long, in seconds.
    pub seconds: u64,
}

/// A watch that is on.
#[derive(Debug)]
pub struct Watch {
    number: u64,
    vhost: Name,
    message_id: Option<Vec<u8>>,
    correlation_id: Option<Vec<u8>>,
    queue: Option<(Name, Option<QueueId>)>,
    until_ms: u64,
}

impl Watch {
    /// From now on. `queue`: the id of the queue that is named.
    pub fn new(asked: &Asked, queue: Option<QueueId>, now_ms: u64) -> Watch {
        let bytes = |text: &Option<String>| text.as_ref().map(|text| text.as_bytes().to_vec());
        let name = asked.queue.as_deref().map(Name::from);
        Watch {
            number: asked.number,
            vhost: Name::from(asked.vhost.as_str()),
            message_id: bytes(&asked.message_id),
            correlation_id: bytes(&asked.correlation_id),
            queue: name.map(|name| (name, queue)),
            until_ms: now_ms.saturating_add(asked.seconds.min(SECONDS_MAX) * 1000),
        }
    }

    /// Its number.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Its virtual host.
    pub fn vhost(&self) -> &str {
        self.vhost.as_str()
    }

    /// When it ends, milliseconds since 1970.
    pub fn until_ms(&self) -> u64 {
        self.until_ms
    }

    /// Its time is not over.
    pub fn is_on(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms
    }

    /// The queue that it names.
    pub fn queue(&self) -> Option<&str> {
        self.queue.as_ref().map(|(name, _)| name.as_str())
    }

    /// Whether it may be about messages in this queue; which virtual host that is of is not known here.
    pub fn may_concern(&self, queue: QueueId) -> bool {
        match &self.queue {
            Some((_, id)) => *id == Some(queue),
            None => true,
        }
    }

    /// Whether a message has the ids that are watched.
    pub fn names(&self, raw: &[u8]) -> bool {
        let properties = PropertiesRef::new(raw);
        let is = |wanted: &Option<Vec<u8>>, there: Option<&[u8]>| match wanted {
            Some(wanted) => there == Some(wanted),
            None => true,
        };
        is(&self.message_id, properties.message_id())
            && is(&self.correlation_id, properties.correlation_id())
    }
}
