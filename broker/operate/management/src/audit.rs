//! Records HTTP requests in the audit trail, and lists the trail.
//!
//! The router passes every request through here. Any method but `GET` is recorded unless
//! [`is_audited`] names the route, so a new route needs no code for it.

use std::collections::BTreeMap;

use leveret_audit::{Action, Entry, Origin, Pending, Query, Verdict, Via};
use leveret_topology::json_input::{self, excerpt};
use serde_json::{Value, json};

use crate::api::Api;
use crate::call::Call;
use crate::plans::has_plan;
use crate::reply::{Failure, Reply, Result};
use crate::text;

fn is_audited(method: &str, route: &str) -> bool {
    match route {
        "/login" | "/exchanges/{vhost}/{exchange}/publish" => false,
        "/definitions" | "/definitions/{vhost}" | "/all-configuration" => true,
        "/trace-files/{name}" | "/trace-files/node/{node}/{name}" => true,
        _ => method != "GET" && !crate::handlers::message_tools::is_search(route),
    }
}

fn verdict(failure: &Failure) -> (Verdict, &str) {
    let verdict = match failure.status {
        401 | 403 | 405 | 429 => Verdict::Refused,
        _ => Verdict::Failed,
    };
    (verdict, failure.reason.as_str().unwrap_or(&failure.error))
}

/// Records a request that did not reach its handler.
pub(crate) fn rejected(
    api: &Api,
    origin: Origin,
    (method, route, params): (&str, &str, &[(String, String)]),
    failure: &Failure,
) {
    if is_audited(method, route) {
        let trail = api.node.audit();
        let (verdict, reason) = verdict(failure);
        trail.record(origin, Action::http(method, route, params), verdict, reason);
    }
}

/// The command in the body of `POST /ctl`.
fn command(body: &[u8]) -> Option<Action> {
    let request = json_input::parse(body).ok()?;
    let verb = excerpt(request.get("verb")?.as_str()?);
    // The command may be misspelled, so nothing is known of its further arguments.
    let first = request["args"][0]
        .as_str()
        .map(|arg| excerpt(arg).into_owned());
    Some(Action::command(&verb, first.as_slice(), &BTreeMap::new()))
}

/// Runs a handler and records its result, even if the client has disconnected meanwhile. Blocks.
/// `handler` returns `None` if it has changed nothing and will run again.
pub(crate) fn run(call: &Call, handler: impl FnOnce() -> Option<Result>) -> Option<Result> {
    let route = call.route;
    let trail = call.api.node.audit();
    let is_dry_run = has_plan(call.method, route) && call.guard("dry_run").unwrap_or(false);
    if is_dry_run || !is_audited(call.method, route) {
        return handler();
    }
    let origin = Origin::new(Via::Http, &call.caller.name, call.caller.peer);
    let action = Action::http(call.method, route, &call.params);
    if route == "/ctl" {
        // The CLI dispatcher records the commands that reach it.
        let reply = leveret_audit::act_as(origin.clone(), handler);
        if let Some(Err(failure)) = &reply {
            let (verdict, reason) = verdict(failure);
            trail.record(
                origin,
                command(&call.body).unwrap_or(action),
                verdict,
                reason,
            );
        }
        return reply;
    }
    let mut pending = Pending::new(trail, origin, action.with_input(&call.query, &call.body));
    let reply = pending.run(handler);
    if let Some(Ok(Reply::Put { made })) = &reply {
        pending.note(if *made { "(created)" } else { "(existed)" });
    }
    let (verdict, reason) = match &reply {
        Some(Ok(Reply::Status(400.., _))) => (Verdict::Failed, ""),
        Some(Ok(_)) => (Verdict::Ok, ""),
        Some(Err(failure)) => verdict(failure),
        None => {
            pending.cancel();
            return None;
        }
    };
    pending.finish_and_wait(verdict, reason);
    reply
}

/// An entry of the audit trail, as the API and the CLI show it.
pub fn audit_json(entry: &Entry) -> Value {
    json!({
        "time": text::timestamp(entry.time_us / 1000),
        "node": entry.node,
        "user": entry.origin.user,
        "via": entry.origin.via,
        "source": entry.origin.source,
        "action": entry.action,
        "vhost": entry.vhost,
        "object": entry.object,
        "details": entry.details,
        "result": entry.result,
        "reason": entry.reason,
    })
}

/// `GET /events`.
pub(crate) fn list(call: &Call) -> Result {
    let query = Query::parse(|name| call.query(name)).map_err(Failure::bad_request)?;
    call.list_rows(call.api.cluster.audit_entries(&query), &[], audit_json)
}
