//! Conditional requests (RFC 9110 section 13) for single objects.
//!
//! A GET gives the object's `ETag`. A PUT or DELETE with `If-Match` or `If-None-Match: *` becomes an
//! [`Expectation`], which the metadata check again together with the handler's first command.

use axum::http::{HeaderMap, HeaderValue, header};
use leveret_topology::{Expectation, Name, Replaceable};

use crate::call::Call;
use crate::reply::{Failure, Result};

/// The condition in a request's headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// `If-None-Match: *`.
    Absent,
    /// `If-Match` with this digest.
    Unchanged(u64),
}

impl Condition {
    /// Reads the condition of a PUT or a DELETE.
    ///
    /// # Errors
    /// 400 for a condition that is not supported, because ignoring it would lift a guard.
    pub(crate) fn of(method: &str, headers: &HeaderMap) -> Result<Option<Condition>> {
        if !matches!(method, "PUT" | "DELETE") {
            return Ok(None);
        }
        let condition = match (
            headers.get(header::IF_MATCH),
            headers.get(header::IF_NONE_MATCH),
        ) {
            (None, None) => return Ok(None),
            (None, Some(any)) if any == "*" => Some(Condition::Absent),
            (Some(tag), None) => digest_of(tag).map(Condition::Unchanged),
            _ => None,
        };
        let reason = "a condition is either If-None-Match: *, or If-Match with the object's ETag";
        let condition = condition.ok_or_else(|| Failure::bad_request(reason))?;
        Ok(Some(condition))
    }
}

fn digest_of(tag: &HeaderValue) -> Option<u64> {
    // A proxy that compresses a reply marks its tag as weak.
    let quoted = tag.to_str().ok()?.trim_start_matches("W/");
    u64::from_str_radix(quoted.strip_prefix('"')?.strip_suffix('"')?, 16).ok()
}

/// The object that a route reads or replaces.
fn object_of(call: &Call) -> Option<Replaceable> {
    let param = |name: &str| Name::from(call.param(name));
    Some(match call.route {
        "/users/{user}" => Replaceable::User(param("user")),
        "/user-limits/{user}" | "/user-limits/{user}/{name}" => {
            Replaceable::UserLimits(param("user"))
        }
        "/vhosts/{vhost}" => Replaceable::Vhost(param("vhost")),
        "/vhost-limits/{vhost}" | "/vhost-limits/{vhost}/{name}" => {
            Replaceable::VhostLimits(param("vhost"))
        }
        "/permissions/{vhost}/{user}" => Replaceable::Permissions(param("vhost"), param("user")),
        "/topic-permissions/{vhost}/{user}" | "/topic-permissions/{vhost}/{user}/{exchange}" => {
            Replaceable::TopicPermissions(param("vhost"), param("user"))
        }
        "/policies/{vhost}/{name}" => Replaceable::Policy(param("vhost"), param("name")),
        "/operator-policies/{vhost}/{name}" => {
            Replaceable::OperatorPolicy(param("vhost"), param("name"))
        }
        "/parameters/{component}/{vhost}/{name}" => {
            Replaceable::parameter(param("vhost"), param("component"), param("name"))
        }
        "/global-parameters/{name}" => Replaceable::GlobalParameter(param("name")),
        _ => return None,
    })
}

/// The `ETag` of a GET. Take it before the reply is made, so that it is never newer than the reply.
pub(crate) fn tag(call: &Call) -> Option<HeaderValue> {
    let object = object_of(call).filter(|_| call.method == "GET")?;
    let digest = object.digest(&call.topology())?;
    HeaderValue::from_str(&format!("\"{digest:016x}\"")).ok()
}

/// Checks a request's condition, and leaves it in the call for the handler's first command.
///
/// # Errors
/// 412 if the condition does not hold, and 400 if the route does not support it.
pub(crate) fn prepare(call: &Call) -> Result<()> {
    let digest = match call.condition {
        None => return Ok(()),
        Some(Condition::Absent) => None,
        Some(Condition::Unchanged(digest)) => Some(digest),
    };
    let topology = call.topology();
    if let Some(object) = object_of(call) {
        let expectation = Expectation { object, digest };
        let checked = expectation.check(&topology);
        checked.map_err(|refusal| Failure::precondition_failed(refusal.text))?;
        *call.expectation.lock() = Some(expectation);
        return Ok(());
    }
    // A declare never changes an existing object, so it needs no second check.
    let vhost = call.vhost();
    let exists = match (call.route, digest) {
        ("/queues/{vhost}/{queue}", None) => topology.queue(vhost, call.param("queue")).is_some(),
        ("/exchanges/{vhost}/{exchange}", None) => {
            let name = call.exchange("exchange");
            topology.exchange(vhost, name).is_some()
        }
        _ => return Err(Failure::bad_request("this route takes no such condition")),
    };
    if exists {
        return Err(Failure::precondition_failed("the object exists already"));
    }
    Ok(())
}
