//! Reads the messages of Celery's result backend `rpc://`.
//!
//! A worker sends one message for each state of a task. Only `SUCCESS`, `FAILURE` and `REVOKED` end
//! the task. Any other state, such as `RETRY` or one that the application has named, is progress.

use memchr::memmem;

use super::json::{Object, Value};
use super::{BODY_BYTES_MAX, Status, error_class};
use crate::text::prefix;

/// The state and the class of its exception are within this start of a result. Before them comes
/// at most the task's id.
const HEAD_BYTES_MAX: usize = 512;

/// The status of a reply; `None` if it is not recognised as Celery's.
pub(super) fn status(body: &[u8]) -> Option<Status> {
    match body.first()? {
        // A pickle starts with 0x80, and MessagePack with a map of a few members.
        0x80..=0x8f => of_binary(body),
        _ => of_json(body),
    }
}

fn of_json(body: &[u8]) -> Option<Status> {
    let mut head = Object::open(prefix(body, HEAD_BYTES_MAX), 0)?.seek(b"status")?;
    let has = |name: &[u8]| {
        Object::open(body, 0)
            .and_then(|all| all.seek(name))
            .is_some()
    };
    let is_progress = match head.value()? {
        Value::Text(b"SUCCESS") => return Some(Status::Done),
        Value::Text(b"FAILURE" | b"REVOKED") => {
            let exception = head.seek(b"result").and_then(Object::enter);
            return Some(Status::Failed(error_class(exception, b"exc_type")));
        }
        // The members that follow a huge result are cut off.
        _ if body.len() == BODY_BYTES_MAX => head.name()?? == b"result",
        Value::Text(b"STARTED" | b"RETRY" | b"PROGRESS") => has(b"task_id"),
        // Another service may have a status and a task id in its only reply.
        _ => has(b"task_id") && has(b"traceback"),
    };
    is_progress.then_some(Status::Heartbeat)
}

/// Both formats write a short text as its length and its bytes, which a search can find.
fn of_binary(body: &[u8]) -> Option<Status> {
    const NAME: &[u8] = b"status";
    /// A pickle has up to seven bytes between a name and its value, and a final state has seven.
    const VALUE_BYTES_MAX: usize = 14;
    let at = memmem::find(prefix(body, HEAD_BYTES_MAX), NAME)?;
    memmem::rfind(body, b"task_id").and(memmem::rfind(body, b"traceback"))?;
    let value = prefix(&body[at + NAME.len()..], VALUE_BYTES_MAX);
    let is = |state: &[u8]| memmem::find(value, state).is_some();
    Some(if is(b"SUCCESS") {
        Status::Done
    } else if is(b"FAILURE") || is(b"REVOKED") {
        Status::Failed(None)
    } else {
        Status::Heartbeat
    })
}
