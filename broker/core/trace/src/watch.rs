//! Watches: time-limited filters that select a virtual host's messages by id, by queue, or all of
//! them.

use leveret_amqp_codec::PropertiesRef;
use leveret_bytes::QueueId;
use leveret_topology::Name;
use serde::{Deserialize, Serialize};

/// Limit on a watch's duration, in seconds.
pub const SECONDS_MAX: u64 = 24 * 3600;

/// A request to start or renew a watch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRequest {
    /// The watch's id, chosen by the requester.
    pub number: u64,
    /// The virtual host to watch.
    pub vhost: String,
    /// Match only messages with this `message_id`.
    #[serde(default)]
    pub message_id: Option<String>,
    /// Match only messages with this `correlation_id`.
    #[serde(default)]
    pub correlation_id: Option<String>,
    /// Match only messages in the queue with this name.
    #[serde(default)]
    pub queue: Option<String>,
    /// The watch's duration, in seconds.
    pub seconds: u64,
}

/// A running watch.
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
    /// Creates a watch that starts at `now_ms`. `queue` is the id of the queue that `request`
    /// names.
    pub fn new(request: &WatchRequest, queue: Option<QueueId>, now_ms: u64) -> Watch {
        let bytes = |text: &Option<String>| text.as_ref().map(|text| text.as_bytes().to_vec());
        let name = request.queue.as_deref().map(Name::from);
        Watch {
            number: request.number,
            vhost: Name::from(request.vhost.as_str()),
            message_id: bytes(&request.message_id),
            correlation_id: bytes(&request.correlation_id),
            queue: name.map(|name| (name, queue)),
            until_ms: now_ms.saturating_add(request.seconds.min(SECONDS_MAX) * 1000),
        }
    }

    /// The watch's id.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The watched virtual host.
    pub fn vhost(&self) -> &str {
        self.vhost.as_str()
    }

    /// When the watch expires, in milliseconds since the Unix epoch.
    pub(crate) fn until_ms(&self) -> u64 {
        self.until_ms
    }

    /// Whether the watch has not expired.
    pub fn is_active(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms
    }

    /// The name of the watched queue, if the watch is limited to one.
    pub fn queue(&self) -> Option<&str> {
        self.queue.as_ref().map(|(name, _)| name.as_str())
    }

    /// Whether the watch may match messages in `queue`. The queue's virtual host is not checked.
    pub(crate) fn may_concern(&self, queue: QueueId) -> bool {
        match &self.queue {
            Some((_, id)) => *id == Some(queue),
            None => true,
        }
    }

    /// Whether a message's encoded properties have the watched ids.
    pub(crate) fn matches_ids(&self, raw: &[u8]) -> bool {
        let properties = PropertiesRef::new(raw);
        let is = |wanted: &Option<Vec<u8>>, there: Option<&[u8]>| match wanted {
            Some(wanted) => there == Some(wanted),
            None => true,
        };
        is(&self.message_id, properties.message_id())
            && is(&self.correlation_id, properties.correlation_id())
    }
}
