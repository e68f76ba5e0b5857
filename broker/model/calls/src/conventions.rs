//! The names by which oslo.messaging and Celery show that a message need not reach anybody.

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
