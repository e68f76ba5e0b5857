//! Checks that a queue at the destination can take a backlog without dropping messages.

use leveret_topology::setting::{self, Setting};
use serde_json::Value;

use super::count;
use super::error::MoveError;
use super::http::{Http, quote};
use super::queues::Queue;

/// The queue's own value of a setting, and that of its policies.
fn values<'v>(queue: &'v Value, row: &Setting) -> [&'v Value; 2] {
    let policy = &queue["effective_policy_definition"];
    [&queue["arguments"][row.argument], &policy[row.key]]
}

/// Checks that `messages` more messages of `queue` stay within the destination's length limits.
///
/// # Errors
/// The destination would drop messages, or a broker does not answer.
pub async fn check(
    source: &Http,
    destination: &Http,
    queue: &Queue,
    messages: u64,
) -> Result<(), MoveError> {
    let path = format!("/queues/{}/{}", quote(&queue.vhost), quote(&queue.name));
    let there = match destination.get(&path).await {
        Ok(there) => there,
        // The first publish reports a missing queue.
        Err(_) if destination.status(&path).await == Ok(404) => return Ok(()),
        Err(why) => return Err(MoveError::Connection(why)),
    };
    // Which of two different values applies depends on the queue's type, so both must reject.
    let overflow = values(&there, setting::OVERFLOW).map(Value::as_str);
    let rejects = |word: &&str| word.starts_with("reject-publish");
    if overflow != [None, None] && overflow.iter().flatten().all(rejects) {
        return Ok(());
    }
    let limit = |row| {
        values(&there, row)
            .into_iter()
            .filter_map(Value::as_u64)
            .min()
    };
    let refuse = |row: &Setting, limit: u64, total: u64| {
        if total <= limit {
            return Ok(());
        }
        Err(MoveError::Queue(format!(
            "not moved: the destination's queue would reach {total}, and its {} of {limit} would \
             drop messages. Raise the limit, or accept the loss with --allow-drops",
            row.key
        )))
    };
    if let Some(limit) = limit(setting::MAX_LENGTH) {
        let total = count(&there, "messages_ready").saturating_add(messages);
        refuse(setting::MAX_LENGTH, limit, total)?;
    }
    if let Some(limit) = limit(setting::MAX_LENGTH_BYTES) {
        let here = source.get(&path).await.map_err(MoveError::Connection)?;
        let bytes = |queue| count(queue, "message_bytes_ready");
        refuse(
            setting::MAX_LENGTH_BYTES,
            limit,
            bytes(&there).saturating_add(bytes(&here)),
        )?;
    }
    Ok(())
}
