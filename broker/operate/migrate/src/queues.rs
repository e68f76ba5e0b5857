//! Lists the source's queues.

use std::fmt;

use leveret_topology::setting;
use serde_json::Value;

use super::http::{Http, in_vhost};
use super::{count, text};

/// The prefix of the queues that a live migration creates for its own use.
pub const OWN_PREFIX: &str = "leveret-migrate.";
/// The prefix of a tap, which the name of its stream follows.
pub const TAP_PREFIX: &str = "leveret-migrate.tap.";
/// The prefix of a spare, which the name of its queue follows.
pub const SPARE_PREFIX: &str = "leveret-migrate.spare.";
/// The prefix of Leveret's delay queues.
const DELAY_PREFIX: &str = "amq.delayed.";

/// A queue of the source.
#[derive(Debug, Clone)]
pub struct Queue {
    /// Its virtual host.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// The message count from the source's statistics.
    pub messages: u64,
    /// The ready and the unacked ones among `messages`; `None` if the queue reports no counts.
    pub ready_and_unacked: Option<(u64, u64)>,
    /// Whether an operator has paused its deliveries.
    pub is_paused: bool,
    /// Whether it is a quorum queue.
    pub is_quorum: bool,
    /// Whether it is a stream.
    pub is_stream: bool,
    /// The bytes of the messages, from the same statistics.
    pub bytes: u64,
    /// Whether a live migration gives the queue a twin.
    pub is_bridged: bool,
    /// The consumer count from the source's statistics.
    pub consumers: u64,
    /// The queue is auto-delete, so the migration must not consume from it.
    pub auto_delete: bool,
    /// The reason for skipping the queue, if any.
    pub why_not: Option<&'static str>,
}

impl Queue {
    /// Whether the queue has the waiting messages of a delayed exchange of Leveret.
    pub(crate) fn is_delay_queue(&self) -> bool {
        self.name.starts_with(DELAY_PREFIX)
    }

    /// Whether the queue belongs to a bridge.
    pub(crate) fn is_of_bridge(&self) -> bool {
        self.name.starts_with(OWN_PREFIX)
    }

    /// Whether a migration without the bridge is incomplete while this queue has messages.
    pub(crate) fn must_be_empty(&self) -> bool {
        self.why_not.is_none() || self.is_of_bridge()
    }

    /// Its virtual host and name.
    pub fn key(&self) -> (&str, &str) {
        (&self.vhost, &self.name)
    }
}

impl fmt::Display for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.vhost, self.name)
    }
}

/// The reason for skipping a queue; `None` if it is moved.
pub fn why_not(name: &str, kind: Option<&str>, exclusive: bool) -> Option<&'static str> {
    let is_reply = name
        .strip_prefix("reply_")
        .is_some_and(|id| id.len() == 32 && id.bytes().all(|b| b.is_ascii_hexdigit()));
    if exclusive {
        Some("it is exclusive to a connection of the source")
    } else if kind == Some("stream") {
        Some(
            "it is a stream, whose messages and stored offsets are copied only from RabbitMQ 3.13 \
             or later with the plugin rabbitmq_stream_management, and with --live only if it is \
             unbound or a partition",
        )
    } else if name.starts_with(OWN_PREFIX) {
        Some("it belongs to a live migration")
    } else if is_reply {
        Some("it is a reply queue: its service makes a new one when it connects here")
    } else if name.starts_with(DELAY_PREFIX) {
        Some("it belongs to a delayed exchange: its messages can move when they are due")
    } else if name.starts_with("amq.") {
        Some("the source has named it for one client")
    } else {
        None
    }
}

/// The queues of the source.
///
/// # Errors
/// The source is unreachable or refuses the request.
pub async fn list(source: &Http, vhost: Option<&str>) -> Result<Vec<Queue>, String> {
    fetch(source, vhost, "").await
}

/// Like [`list`], but RabbitMQ asks its queues for their message counts. Its statistics may be off,
/// or many seconds old. The result lacks bytes and consumers.
pub async fn list_current(source: &Http, vhost: Option<&str>) -> Result<Vec<Queue>, String> {
    fetch(
        source,
        vhost,
        "&disable_stats=true&enable_queue_totals=true",
    )
    .await
}

async fn fetch(source: &Http, vhost: Option<&str>, options: &str) -> Result<Vec<Queue>, String> {
    const COLUMNS: &str = "vhost,name,messages,messages_ready,messages_unacknowledged,\
        message_bytes,consumers,exclusive,auto_delete,type,arguments,paused";
    let place = in_vhost(vhost);
    let listed = source
        .get(&format!("/queues{place}?columns={COLUMNS}{options}"))
        .await?;
    let items = listed.as_array().ok_or("the source lists no queues")?;
    let mut queues: Vec<Queue> = items.iter().map(queue).collect();
    queues.sort_unstable_by(|a, b| (&a.vhost, &a.name).cmp(&(&b.vhost, &b.name)));
    Ok(queues)
}

fn queue(item: &Value) -> Queue {
    let flag = |name: &str| item.get(name) == Some(&Value::Bool(true));
    let argument = item
        .get("arguments")
        .and_then(|a| a.get(setting::QUEUE_TYPE.argument));
    let kind = match text(item, "type") {
        "" => argument.and_then(Value::as_str),
        kind => Some(kind),
    };
    let name = text(item, "name").to_owned();
    Queue {
        vhost: text(item, "vhost").to_owned(),
        why_not: why_not(&name, kind, flag("exclusive")),
        is_bridged: !flag("exclusive")
            && !name.starts_with("amq.")
            && !name.starts_with(OWN_PREFIX),
        name,
        bytes: count(item, "message_bytes"),
        messages: count(item, "messages"),
        ready_and_unacked: item["messages_ready"]
            .as_u64()
            .zip(item["messages_unacknowledged"].as_u64()),
        is_paused: flag("paused"),
        is_quorum: kind == Some("quorum"),
        is_stream: kind == Some("stream"),
        consumers: count(item, "consumers"),
        auto_delete: flag("auto_delete"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_queues_have_a_reason() {
        assert_eq!(why_not("q", Some("classic"), false), None);
        assert_eq!(why_not("reply_to_me", None, false), None);
        for (name, kind, exclusive) in [
            ("q", None, true),
            ("q", Some("stream"), false),
            (
                "reply_0123456789abcdef0123456789abcdef",
                Some("classic"),
                false,
            ),
            ("amq.gen-x", None, false),
        ] {
            assert!(why_not(name, kind, exclusive).is_some(), "{name}");
        }
    }
}
