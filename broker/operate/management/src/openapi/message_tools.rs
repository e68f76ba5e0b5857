//! The requests of the message tools.

use serde_json::{Value, json};

fn closed(properties: Value, required: &[&str]) -> Value {
    json!({"type": "object", "properties": properties, "required": required, "additionalProperties": false})
}

fn integer(minimum: u32) -> Value {
    json!({"type": "integer", "minimum": minimum, "maximum": u32::MAX})
}

/// The schema of a POST's body, if `path` is that of a message tool.
pub(super) fn body(path: &str) -> Option<Value> {
    let (text, flag) = (json!({"type": "string"}), json!({"type": "boolean"}));
    let pattern =
        json!({"type": "string", "description": "The whole value; `*` stands for any text."});
    let patterns = json!({"type": "object", "additionalProperties": pattern});
    let age = json!({"type": "integer", "minimum": 0});
    let filter = json!({
        "ids": {"type": "array", "items": {"type": "string", "pattern": "^[0-9]+$"}},
        "headers": patterns, "properties": patterns, "routing_key": pattern, "exchange": pattern,
        "reason": pattern, "origin": pattern, "body": text,
        "stuck": {"type": "string", "enum": ["unroutable", "refused", "unavailable", "any"]},
        "older_than_ms": age, "newer_than_ms": age,
    });
    let (filter, limit) = (closed(filter, &[]), integer(1));
    let destination = closed(
        json!({"queue": text, "exchange": text, "routing_key": text}),
        &[],
    );
    let count = json!({"type": "integer", "minimum": 0});
    let planned = closed(
        json!({"messages": count, "bytes": count}),
        &["messages", "bytes"],
    );
    Some(match path.split_once("}/messages/")?.1 {
        "search" => closed(
            json!({"filter": filter, "cursor": text, "limit": limit, "truncate": integer(0)}),
            &[],
        ),
        "summary" => closed(json!({"filter": filter, "cursor": text}), &[]),
        "export" => closed(
            json!({"filter": filter, "cursor": text, "limit": limit, "dry_run": flag}),
            &[],
        ),
        "import" => closed(
            json!({
                "lines": text, "first_line": limit, "dry_run": flag, "allow_drops": flag,
                "planned": planned,
            }),
            &["lines"],
        ),
        "jobs" => {
            let fields = json!({
                "action": {"type": "string", "enum": ["replay", "move", "copy", "delete"]},
                "filter": filter, "destination": destination, "limit": limit, "rate": limit,
                "dry_run": flag, "all": flag, "allow_drops": flag, "waiting_only": flag,
                "queue_id": count, "plan": text,
            });
            closed(fields, &["action"])
        }
        _ => return None,
    })
}

/// The query parameters of the list of unacknowledged messages.
pub(super) fn unacked_parameters() -> [Value; 2] {
    [("limit", "The most messages; 100 by default.", 1), ("truncate", "The most bytes of each body.", 0)].map(|(name, about, minimum)| {
        json!({"name": name, "in": "query", "description": about, "schema": integer(minimum)})
    })
}

/// The query parameter of the list of message keys.
pub(super) fn keys_parameter() -> Value {
    let about = "The most keys in each list; 20 by default. More than 1,000 count as 1,000.";
    json!({"name": "limit", "in": "query", "description": about, "schema": integer(1)})
}
