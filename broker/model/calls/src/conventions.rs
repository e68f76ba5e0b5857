//! The names and headers by which oslo.messaging and Celery show what they are doing.

use leveret_amqp_codec::PropertiesRef;

use crate::reader::text_header;

/// Whether a client's name for its connection is oslo.messaging's `PROGRAM:PID:UUID`.
pub fn is_oslo_connection(name: &str) -> bool {
    let mut parts = name.rsplitn(3, ':');
    let has_uuid = parts.next().is_some_and(|uuid| uuid.len() == 36);
    let has_pid = parts.next().is_some_and(|pid| pid.parse::<u32>().is_ok());
    has_uuid && has_pid && parts.next().is_some()
}

/// The time at which a Celery task with a `countdown` or an `eta` is due, in seconds since 1970.
/// Its worker holds the delivery until then.
pub fn celery_eta_s(properties: &[u8]) -> Option<u64> {
    let properties = PropertiesRef::new(properties);
    let eta = str::from_utf8(text_header(&properties, b"eta")?).ok()?;
    text_header(&properties, b"task")?;
    let due = chrono::DateTime::parse_from_rfc3339(eta).ok()?;
    due.timestamp().try_into().ok()
}

/// Whether this is an exchange of oslo.messaging's casts to all servers of a topic. A service casts
/// whether or not any server listens.
pub fn is_oslo_fanout(exchange: &str) -> bool {
    exchange.ends_with("_fanout")
}

/// Whether the name is that of an oslo.messaging notification queue: a topic and a priority.
pub fn is_for_notifications(name: &str) -> bool {
    const PRIORITIES: [&str; 7] = [
        "audit", "debug", "info", "warn", "error", "critical", "sample",
    ];
    let parts = name.rsplit_once('.');
    parts.is_some_and(|(topic, end)| topic.contains("notifications") && PRIORITIES.contains(&end))
}

/// Whether this exchange or queue carries Celery's greetings, remote control or events. A worker
/// sends these whether or not another worker or a monitor listens.
pub fn is_celery_control(name: &str) -> bool {
    name.ends_with(".pidbox") || name == "celeryev" || name.starts_with("celeryev.")
}

/// Whether an error says that an exchange is missing which oslo.messaging deletes with its last
/// listener. A reply to a caller that has left gets that error, and so does the next cast.
pub fn is_routine_missing_exchange(reason: &str) -> bool {
    let rest = reason.split_once("no exchange '").map(|(_, rest)| rest);
    let name = rest.and_then(|rest| rest.split_once('\''));
    name.is_some_and(|(name, _)| name.starts_with("reply_") || is_oslo_fanout(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oslo_messaging_is_recognised_by_its_connection_name() {
        let uuid = "0e5f4c0c-8a3b-4f6e-9d41-1f2a3b4c5d6e";
        assert!(is_oslo_connection(&format!("nova-compute:4711:{uuid}")));
        assert!(!is_oslo_connection(&format!("worker:{uuid}")));
        assert!(!is_oslo_connection("host:5672:name"));
    }
}
