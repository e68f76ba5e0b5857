//! The parameters and the reply of the requests that have a plan.

use serde_json::{Value, json};

fn flag(name: &str, about: &str) -> Value {
    let schema = json!({"type": "string", "enum": ["true", "false"]});
    json!({"name": name, "in": "query", "description": about, "schema": schema})
}

pub(super) fn parameters() -> [Value; 2] {
    let dry_run = "`true`: changes nothing, and answers with the plan. So does the same path below \
                   `/api/dry-run`. Send the plan's field `plan` in the header `X-Leveret-Plan`, and \
                   the request fails with 412 if it would then do more.";
    let growth = "`true`: the confirmed plan also covers what clients have added since.";
    [flag("dry_run", dry_run), flag("allow_growth", growth)]
}

/// The parameter that asks for a result which RabbitMQ's reply lacks.
pub(super) fn result_parameter(method: &str, path: &str) -> Option<Value> {
    match (method, path) {
        ("GET", "/shovels" | "/shovels/{vhost}") => Some(flag(
            "finished",
            "`true`: also the shovels that have recently ended by themselves.",
        )),
        ("POST", "/exchanges/{vhost}/{exchange}/publish") => Some(flag(
            "report",
            "`true`: also names the queues that have dropped it as a duplicate.",
        )),
        _ => None,
    }
}

/// The 200 response. `own` is the content that the request has without a plan.
pub(super) fn response(own: Option<Value>) -> Value {
    let plan = json!({"$ref": "#/components/schemas/Plan"});
    let schema = match own {
        Some(own) => json!({"anyOf": [own["application/json"]["schema"], plan]}),
        None => plan,
    };
    let about = "As asked for; or the plan of a dry run, or of a confirmed request that is done.";
    json!({"description": about, "content": {"application/json": {"schema": schema}}})
}
