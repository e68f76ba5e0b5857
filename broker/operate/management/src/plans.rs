//! Dry runs, and requests that carry a confirmed plan. See `docs/internals/plans.md`.
//!
//! The router passes every request through here. A plan comes from the route's own handler, which
//! runs with a [`Call`] that has a rehearsal.

use axum::http::{HeaderMap, HeaderValue, header::HeaderName};
use leveret_stats::plan::{Harm, OUTDATED, Plan};
use serde_json::{Value, json};

use crate::call::Call;
use crate::reply::{Failure, Reply, Result};

/// The request header with the token of the confirmed plan.
pub(crate) const PLAN: HeaderName = HeaderName::from_static("x-leveret-plan");
/// The reply header with the number of messages that the request has taken from their queues.
pub(crate) const DROPPED: HeaderName = HeaderName::from_static("x-leveret-dropped");
/// A request below this path is a dry run. An earlier release answers it with 404, whereas it would
/// ignore the parameter `dry_run` of most routes, and act.
pub(crate) const DRY_RUN_PATH: &str = "/api/dry-run";
/// The error of a request that its plan no longer covers.
const OUTDATED_ERROR: &str = "plan_outdated";

type Handler = fn(&Call) -> Result;

/// Whether a request can be planned. Its handler must change nothing while it has a rehearsal.
pub(crate) fn has_plan(method: &str, route: &str) -> bool {
    match route {
        "/policies/{vhost}/{name}"
        | "/operator-policies/{vhost}/{name}"
        | "/parameters/{component}/{vhost}/{name}"
        | "/global-parameters/{name}"
        | "/vhost-limits/{vhost}/{name}"
        | "/user-limits/{user}/{name}"
        | "/users/{user}"
        | "/permissions/{vhost}/{user}"
        | "/topic-permissions/{vhost}/{user}"
        | "/topic-permissions/{vhost}/{user}/{exchange}" => method != "GET",
        "/vhosts/{vhost}"
        | "/queues/{vhost}/{queue}"
        | "/queues/{vhost}/{queue}/contents"
        | "/exchanges/{vhost}/{exchange}"
        | "/bindings/{vhost}/e/{source}/{dtype}/{destination}/{props}"
        | "/shovels/vhost/{vhost}/{name}" => method == "DELETE",
        "/definitions"
        | "/definitions/{vhost}"
        | "/all-configuration"
        | "/users/bulk-delete"
        | "/bulk/queues/delete"
        | "/bulk/queues/purge"
        | "/queues/{vhost}/{queue}/get" => method == "POST",
        _ => false,
    }
}

/// The confirmed plan in a request's headers.
///
/// # Errors
/// 400 for a malformed token, because ignoring it would lift a guard.
pub(crate) fn confirmed(headers: &HeaderMap) -> Result<Option<Harm>> {
    let token = headers
        .get(PLAN)
        .map(|token| token.to_str().unwrap_or_default());
    token
        .map(str::parse)
        .transpose()
        .map_err(Failure::bad_request)
}

/// The value of [`DROPPED`], unless the request could drop nothing.
pub(crate) fn dropped(call: &Call) -> Option<HeaderValue> {
    call.dropped.lock().map(HeaderValue::from)
}

/// The failure of a handler that has changed nothing, because the plan became outdated while it ran.
pub(crate) fn outdated() -> Failure {
    Failure::new(412, OUTDATED_ERROR, OUTDATED)
}

/// Runs a handler: as a dry run, within a confirmed plan, or plainly.
pub(crate) fn run(call: &Call, handler: Handler) -> Result {
    let is_dry_run = call.guard("dry_run");
    if call.method == "GET" || matches!(is_dry_run, Ok(false)) && call.confirmed.is_none() {
        return handler(call);
    }
    if !has_plan(call.method, call.route) {
        return Err(Failure::bad_request(
            "nothing was done, because this request has no plan",
        ));
    }
    let is_dry_run = is_dry_run?;
    let (plan, fields) = rehearse(call, handler)?;
    let Some(confirmed) = call.confirmed.as_ref().filter(|_| !is_dry_run) else {
        return Ok(Reply::Json(describe(call, plan, fields)));
    };
    let refuse = |(plan, fields)| {
        let plan = describe(call, plan, fields);
        Reply::Status(
            412,
            json!({"error": OUTDATED_ERROR, "reason": OUTDATED, "plan": plan}),
        )
    };
    if !confirmed.covers(&plan.harm, call.guard("allow_growth")?) {
        return Ok(refuse((plan, fields)));
    }
    match handler(call) {
        Err(failure) if failure.error == OUTDATED_ERROR => rehearse(call, handler).map(refuse),
        Ok(Reply::Done | Reply::Put { .. }) => Ok(Reply::Json(result(call, plan, fields))),
        other => other,
    }
}

/// The plan of a request, and the fields that its handler adds to it.
fn rehearse(call: &Call, handler: Handler) -> Result<(Plan, Value)> {
    let vhosts = (!call.caller.is_admin())
        .then(|| call.entered())
        .transpose()?;
    let mut reply = Ok(Reply::Done);
    let plan = call
        .api
        .metadata
        .plan(&call.caller.name, vhosts.as_deref(), &mut |rehearsal| {
            reply = handler(&call.rehearsing(rehearsal));
            reply.is_ok()
        });
    let fields = match reply? {
        Reply::Json(fields) => fields,
        _ => Value::Null,
    };
    Ok((plan.unwrap_or_default(), fields))
}

/// The reply to a confirmed request: the plan that held when it ran, with what it has dropped.
fn result(call: &Call, mut plan: Plan, fields: Value) -> Value {
    let mut is_purge = false;
    for loss in &plan.losses {
        let now = plan.harm.selection(loss.queue.id);
        is_purge |= now.is_some();
        if (call.selection(&loss.queue).zip(now))
            .is_some_and(|(then, now)| now.seqs.end > then.seqs.end)
        {
            let name = &loss.queue.name;
            plan.kept.push(format!(
                "The messages that have entered {name} since the plan were left alone."
            ));
        }
    }
    // Only a purge counts all that it removes. A deletion's own count lacks unacknowledged messages.
    let planned = if is_purge { 0 } else { plan.dropped_at_once() };
    let dropped = call.dropped.lock().unwrap_or(0).max(planned);
    *call.dropped.lock() = Some(dropped);
    let mut result = describe(call, plan, fields);
    result["dropped"] = dropped.into();
    result
}

/// A plan as the caller may see it.
fn describe(call: &Call, mut plan: Plan, mut fields: Value) -> Value {
    plan.shorten();
    let mut value = json!(plan);
    // As in `/nodes`, only a monitoring user sees the state of nodes.
    if !call.caller.is_monitor() {
        let nodes = value["nodes"].as_array_mut().into_iter().flatten();
        for node in nodes.filter_map(Value::as_object_mut) {
            node.remove("bytes_available");
            node.remove("reachable");
        }
    }
    // An import has other `totals`, so those of the plan go with its policies.
    if let Some(policies) = fields.pointer_mut("/policies/0") {
        for name in ["totals", "unknown_nodes"] {
            policies[name] = value[name].clone();
        }
    }
    if let (Value::Object(all), Value::Object(own)) = (&mut value, fields) {
        all.extend(own);
    }
    value
}
