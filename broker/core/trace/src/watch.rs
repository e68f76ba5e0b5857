//! Watches: time-limited filters that select a virtual host's messages by id, header or queue, or
//! all of them.

use leveret_amqp_codec::PropertiesRef;
use leveret_bytes::QueueId;
use leveret_topology::Name;
use serde::{Deserialize, Serialize};

use crate::pattern::{Pattern, text_of};

/// Limit on a watch's duration, in seconds.
pub const SECONDS_MAX: u64 = 24 * 3600;
/// A watch sees only this many bytes of a header's value, and its condition may be no longer.
const HEADER_BYTES_MAX: usize = 512;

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
    /// Match only messages that have a header with this name, and a value with this [`Pattern`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<(String, String)>,
    /// Match only messages in the queue with this name.
    #[serde(default)]
    pub queue: Option<String>,
    /// The watch's duration, in seconds.
    pub seconds: u64,
}

/// Parses the value of `--header`.
///
/// # Errors
/// It is not `NAME=VALUE`, or is too long.
pub fn parse_header(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        _ if text.len() > HEADER_BYTES_MAX => Err(format!(
            "--header may have at most {HEADER_BYTES_MAX} bytes"
        )),
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("--header needs NAME=VALUE, in which * stands for any text".to_owned()),
    }
}

/// The start of a header's value, as watches see it and as events have it.
pub(crate) fn header_text(properties: &PropertiesRef<'_>, name: &str) -> Option<String> {
    let start = |text: &[u8]| {
        String::from_utf8_lossy(&text[..text.len().min(HEADER_BYTES_MAX)]).into_owned()
    };
    let field = properties.headers()?.get(name.as_bytes())?;
    Some(match field.as_longstr() {
        Some(text) => start(text),
        None => start(&text_of(&field.value().ok()?)),
    })
}

/// A running watch.
#[derive(Debug)]
pub struct Watch {
    number: u64,
    vhost: Name,
    message_id: Option<Vec<u8>>,
    correlation_id: Option<Vec<u8>>,
    header: Option<(String, Pattern)>,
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
            header: (request.header.as_ref())
                .map(|(name, pattern)| (name.clone(), Pattern::new(pattern))),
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

    /// The name of the watched header.
    pub(crate) fn header_name(&self) -> Option<&str> {
        self.header.as_ref().map(|(name, _)| name.as_str())
    }

    /// Whether the watch may match messages in `queue`. The queue's virtual host is not checked.
    pub(crate) fn may_concern(&self, queue: QueueId) -> bool {
        match &self.queue {
            Some((_, id)) => *id == Some(queue),
            None => true,
        }
    }

    /// Whether a message's encoded properties have the watched ids and header.
    pub(crate) fn matches_ids(&self, raw: &[u8]) -> bool {
        let properties = PropertiesRef::new(raw);
        let is = |wanted: &Option<Vec<u8>>, there: Option<&[u8]>| match wanted {
            Some(wanted) => there == Some(wanted),
            None => true,
        };
        is(&self.message_id, properties.message_id())
            && is(&self.correlation_id, properties.correlation_id())
            && self.header.as_ref().is_none_or(|(name, pattern)| {
                header_text(&properties, name).is_some_and(|text| pattern.matches(text.as_bytes()))
            })
    }
}
