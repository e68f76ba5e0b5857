//! The OpenAPI 3.1 description, generated from the route table.

mod answers;
mod message_tools;
mod plans;
mod queries;
mod streams;

use serde_json::{Map, Value, json};

use self::queries::{paging, peeking, windows};
use crate::login::Access;
use crate::routes::{Op, ROUTES};

/// Paths whose GET shows a list that can be sorted, filtered, and cut into pages.
const LISTS: &[&str] = &[
    "/bindings",
    "/bindings/{vhost}",
    "/channels",
    "/connections",
    "/connections/{connection}/channels",
    "/connections/{connection}/sessions",
    "/consumers",
    "/consumers/{vhost}",
    "/exchanges",
    "/exchanges/{vhost}",
    "/nodes",
    "/permissions",
    "/policies",
    "/policies/{vhost}",
    "/queues",
    "/queues/detailed",
    "/queues/{vhost}",
    "/stream/connections",
    "/stream/connections/{vhost}",
    "/topic-permissions",
    "/users",
    "/users/{user}/queues",
    "/vhosts",
    "/vhosts/{vhost}/channels",
    "/vhosts/{vhost}/connections",
];

/// An object schema whose first `required` fields are mandatory.
fn object(fields: &[(&str, Value)], required: usize) -> Value {
    let names: Vec<&str> = fields
        .iter()
        .take(required)
        .map(|(name, _)| *name)
        .collect();
    let all: Map<String, Value> = fields
        .iter()
        .map(|(name, schema)| ((*name).to_owned(), schema.clone()))
        .collect();
    json!({"type": "object", "required": names, "properties": all})
}

/// The schema of a request body; `None` if the operation reads no body.
fn body(path: &str, method: &str) -> Option<Value> {
    let (text, flag) = (json!({"type": "string"}), json!({"type": "boolean"}));
    let (number, any) = (json!({"type": "integer"}), json!({}));
    let value = json!({"$ref": "#/components/schemas/Value"});
    let (table, pattern) = (
        json!({"type": "object", "additionalProperties": value}),
        json!({"type": "string", "format": "regex"}),
    );
    let tags = json!({"type": "string", "description": "Words with commas between them."});
    let one_of = |words: &[&str]| json!({"type": "string", "enum": words});
    Some(match (method, path) {
        ("POST", "/ctl") => object(
            &[
                ("v", json!({"const": 1})),
                ("verb", text.clone()),
                ("args", json!({"type": "array", "items": text.clone()})),
                (
                    "options",
                    json!({"type": "object", "additionalProperties": text}),
                ),
            ],
            2,
        ),
        ("PUT", "/cluster-name") => object(&[("name", text)], 1),
        ("PUT", "/users/{user}") => {
            let algorithm = one_of(&[
                "rabbit_password_hashing_sha256",
                "rabbit_password_hashing_sha512",
                "rabbit_password_hashing_md5",
            ]);
            let password = json!({"type": "string", "minLength": 1});
            let hash = json!({"type": "string", "pattern": "^([A-Za-z0-9+/]{4})*$"});
            let mut either = object(&[("tags", tags)], 1);
            if let Some(fields) = either.as_object_mut() {
                // `password` and `password_hash` are mutually exclusive.
                let none = json!(false);
                let plain = object(
                    &[("password", password), ("password_hash", none.clone())],
                    1,
                );
                let hashed = [
                    ("password_hash", hash),
                    ("hashing_algorithm", algorithm),
                    ("password", none),
                ];
                let hashed = object(&hashed, 1);
                fields.insert("oneOf".to_owned(), json!([plain, hashed]));
            }
            either
        }
        ("POST", "/bulk/queues/delete" | "/bulk/queues/purge") => {
            let queue = object(&[("vhost", text.clone()), ("name", text)], 2);
            object(
                &[(
                    "queues",
                    json!({"type": "array", "items": queue, "maxItems": 100}),
                )],
                1,
            )
        }
        ("POST", "/users/bulk-delete") => {
            object(&[("users", json!({"type": "array", "items": text}))], 1)
        }
        ("PUT", "/vhosts/{vhost}") => object(
            &[
                ("description", text),
                ("tags", tags),
                (
                    "default_queue_type",
                    one_of(&["classic", "quorum", "stream"]),
                ),
                ("tracing", json!({"type": ["boolean", "null"]})),
                (
                    "protected_from_deletion",
                    json!({"type": ["boolean", "null"]}),
                ),
            ],
            0,
        ),
        ("PUT", "/permissions/{vhost}/{user}") => object(
            &[
                ("configure", pattern.clone()),
                ("write", pattern.clone()),
                ("read", pattern),
            ],
            3,
        ),
        (
            "PUT",
            "/topic-permissions/{vhost}/{user}" | "/topic-permissions/{vhost}/{user}/{exchange}",
        ) => object(
            &[
                ("exchange", text),
                ("write", pattern.clone()),
                ("read", pattern),
            ],
            3,
        ),
        ("PUT", "/policies/{vhost}/{name}" | "/operator-policies/{vhost}/{name}") => object(
            &[
                ("pattern", pattern),
                ("definition", table),
                ("priority", number),
                (
                    "apply-to",
                    one_of(&[
                        "all",
                        "queues",
                        "exchanges",
                        "classic_queues",
                        "quorum_queues",
                        "streams",
                    ]),
                ),
            ],
            2,
        ),
        ("PUT", "/vhost-limits/{vhost}/{name}" | "/user-limits/{user}/{name}") => {
            object(&[("value", number)], 1)
        }
        ("PUT", "/parameters/{component}/{vhost}/{name}" | "/global-parameters/{name}") => {
            object(&[("value", any)], 1)
        }
        ("PUT", "/exchanges/{vhost}/{exchange}") => object(
            &[
                (
                    "type",
                    one_of(&["direct", "fanout", "topic", "headers", "x-consistent-hash"]),
                ),
                ("durable", flag.clone()),
                ("auto_delete", flag.clone()),
                ("internal", flag),
                ("arguments", table),
            ],
            0,
        ),
        ("PUT", "/queues/{vhost}/{queue}") => object(
            &[
                ("durable", flag.clone()),
                ("auto_delete", flag),
                ("arguments", table),
            ],
            0,
        ),
        ("POST", "/bindings/{vhost}/e/{source}/{dtype}/{destination}") => {
            object(&[("routing_key", text), ("arguments", table)], 0)
        }
        ("POST", "/exchanges/{vhost}/{exchange}/publish") => object(
            &[
                ("routing_key", text.clone()),
                ("properties", table),
                ("payload", text),
                ("payload_encoding", one_of(&["string", "base64"])),
            ],
            4,
        ),
        ("POST", "/queues/{vhost}/{queue}/get") => object(
            &[
                (
                    "ackmode",
                    one_of(&[
                        "ack_requeue_true",
                        "ack_requeue_false",
                        "reject_requeue_true",
                        "reject_requeue_false",
                    ]),
                ),
                (
                    "count",
                    json!({"type": "integer", "minimum": 0, "maximum": 10_000}),
                ),
                ("encoding", one_of(&["auto", "base64"])),
                ("truncate", number),
            ],
            3,
        ),
        ("POST", "/login") => object(&[("username", text.clone()), ("password", text)], 2),
        (
            "POST" | "DELETE",
            "/queues/quorum/{vhost}/{queue}/replicas/add"
            | "/queues/quorum/{vhost}/{queue}/replicas/delete",
        ) => object(&[("node", text)], 1),
        ("POST", "/queues/quorum/replicas/on/{node}/grow") => object(
            &[
                ("vhost_pattern", text.clone()),
                ("queue_pattern", text),
                ("strategy", one_of(&["all", "even"])),
            ],
            3,
        ),
        ("PUT", "/traces/{vhost}/{name}" | "/traces/node/{node}/{vhost}/{name}") => object(
            &[
                ("format", one_of(&["json", "text"])),
                ("pattern", json!({"type": "string", "maxLength": 255})),
                (
                    "max_payload_bytes",
                    json!({"type": "integer", "minimum": 0}),
                ),
                ("tracer_connection_username", text.clone()),
                ("tracer_connection_password", text),
            ],
            2,
        ),
        ("POST", "/queues/{vhost}/{queue}/actions") => {
            object(&[("action", one_of(&["sync", "cancel_sync"]))], 1)
        }
        ("POST", "/definitions" | "/all-configuration" | "/definitions/{vhost}") => {
            let list = json!({"type": "array", "items": {"type": "object"}});
            let kinds = [
                "users",
                "vhosts",
                "permissions",
                "topic_permissions",
                "parameters",
                "global_parameters",
                "policies",
                "queues",
                "exchanges",
                "bindings",
            ];
            object(&kinds.map(|kind| (kind, list.clone())), 0)
        }
        ("POST", _) => return message_tools::body(path),
        ("PUT", "/stream/super-streams/{vhost}/{name}") => streams::super_stream(),
        _ => return None,
    })
}

fn access(access: Access) -> &'static str {
    match access {
        Access::Any => "Any user with a tag of management.",
        Access::Form => {
            "Any user with a tag of management, whose name and password are in the body."
        }
        Access::Admin => "Tag: administrator.",
        Access::Monitor => "Tag: monitoring or administrator.",
        Access::Vhost => "A user who may enter the virtual host, or administrator.",
        Access::VhostVisible => "A user who may enter the virtual host, or monitoring.",
        Access::Policies => "Tag: policymaker, with access to the virtual host, or administrator.",
        Access::GlobalParameters => "Tag: policymaker or administrator.",
    }
}

/// The names in braces.
fn names(path: &str) -> impl Iterator<Item = &str> {
    let segments = path.split('/');
    segments.filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
}

fn operation(path: &str, op: &Op) -> Value {
    let mut parameters: Vec<Value> = names(path)
        .map(|name| {
            let schema = match name {
                "port" => json!({"type": "integer", "minimum": 0, "maximum": 65535}),
                "within" => json!({"type": "integer", "minimum": 0}),
                "unit" => json!({"type": "string", "enum": ["days", "weeks", "months", "years"]}),
                "dtype" => json!({"type": "string", "enum": ["q", "e"]}),
                "pattern" => json!({"type": "string", "minLength": 1, "format": "regex"}),
                _ => json!({"type": "string", "minLength": 1}),
            };
            json!({"name": name, "in": "path", "required": true, "schema": schema})
        })
        .collect();
    if op.method == "GET" && LISTS.contains(&path) {
        parameters.extend(paging());
    }
    if op.method == "GET" {
        parameters.extend(windows(path));
        parameters.extend(streams::parameters(path));
    }
    if path == "/nodes/{node}/log" {
        parameters.extend(queries::log_filter());
    }
    if path == "/events" {
        let text = || json!({"type": "string"});
        let positive = json!({"type": "integer", "minimum": 1});
        for (name, about, schema) in [
            ("user", "Only the requests of this user.", text()),
            ("vhost", "Only the requests in this virtual host.", text()),
            (
                "search",
                "Only the entries that contain these words.",
                text(),
            ),
            ("limit", "Only this many of the newest entries.", positive),
        ] {
            parameters
                .push(json!({"name": name, "in": "query", "description": about, "schema": schema}));
        }
    }
    if op.method == "GET" && path == "/calls/{vhost}/summary" {
        let about = "Lists in `recent` the calls with this message id or request id.";
        let schema = json!({"type": "string"});
        parameters
            .push(json!({"name": "id", "in": "query", "description": about, "schema": schema}));
    }
    let has_plan = crate::plans::has_plan(op.method, path);
    if has_plan {
        parameters.extend(plans::parameters());
    }
    parameters.extend(plans::result_parameter(op.method, path));
    if path.starts_with("/doctor") {
        let about = "Seconds over which growth and lack of progress are judged; 60 by default.";
        let schema = json!({"type": "integer", "minimum": 10, "maximum": 600});
        parameters
            .push(json!({"name": "window", "in": "query", "description": about, "schema": schema}));
    }
    if path.ends_with("/messages/unacked") {
        parameters.extend(message_tools::unacked_parameters());
    }
    if path == "/queues/{vhost}/{queue}/keys" {
        parameters.push(message_tools::keys_parameter());
    }
    if path == "/queues/{vhost}/{queue}/peek" {
        parameters.extend(peeking());
    }
    if op.method == "POST" && path == "/definitions/{vhost}" {
        let about = "`true`: also imports the objects of other virtual hosts into this one.";
        let schema = json!({"type": "string"});
        parameters
            .push(json!({"name": "force", "in": "query", "description": about, "schema": schema}));
    }
    if answers::kind_of(op.method, path) == Some("Import") {
        let about = "`true`: answers with the numbers of objects, and with all warnings.";
        let schema = json!({"type": "string"});
        parameters
            .push(json!({"name": "report", "in": "query", "description": about, "schema": schema}));
    }
    if op.method == "GET" && answers::kind_of(op.method, path) == Some("Definitions") {
        let about = "`true`: with the passwords in the URIs of shovels and federation upstreams.";
        let schema = json!({"type": "string"});
        parameters.push(
            json!({"name": "secrets", "in": "query", "description": about, "schema": schema}),
        );
    }
    let refusal = |about: &str| {
        let schema = json!({"$ref": "#/components/schemas/Refusal"});
        json!({"description": about, "content": {"application/json": {"schema": schema}}})
    };
    let mut responses = Map::new();
    let mut add = |status: &str, response: Value| responses.insert(status.to_owned(), response);
    let about = "As asked for.";
    let has_pages = op.method == "GET" && LISTS.contains(&path);
    let starts_job = op.method == "POST" && path.ends_with("/messages/jobs");
    add(
        if starts_job { "202" } else { "200" },
        match answers::content(op.method, path, has_pages) {
            own if has_plan => plans::response(own),
            Some(content) => json!({"description": about, "content": content}),
            None => json!({"description": about}),
        },
    );
    if op.method == "PUT" || op.method == "POST" {
        add("201", json!({"description": "Made."}));
    }
    if op.method != "GET" {
        add("204", json!({"description": "Done."}));
    }
    if op.method == "DELETE" {
        add("202", json!({"description": "Will be done."}));
    }
    if op.method == "PUT" || op.method == "DELETE" || has_plan || starts_job {
        let about = "A condition or the confirmed plan does not hold, or protected from deletion.";
        add("412", refusal(about));
    }
    add("400", refusal("Malformed, or refused by the broker."));
    add("401", refusal("Not logged in, or not allowed."));
    add("404", refusal("Not there."));
    add("429", refusal("Too many failed logins."));
    let about = "Not now, or a health check that fails.";
    let content = answers::unavailable(path);
    add("503", json!({"description": about, "content": content}));
    let mut out = json!({
        "summary": op.about, "description": access(op.access), "parameters": parameters,
        "operationId": format!("{}{}", op.method.to_lowercase(), path.replace(['/', '{', '}'], "_")),
        "responses": responses, "security": [{"basic": []}, {"bearer": []}],
    });
    if crate::handlers::health::probe(path).is_some() {
        out["description"] = json!("Needs no login.");
        out["security"] = json!([{}, {"basic": []}]);
    }
    if let (Some(fields), Some(schema)) = (out.as_object_mut(), body(path, op.method)) {
        let has_to_be_there = schema["required"].as_array().is_some_and(|r| !r.is_empty());
        let kind = match op.access {
            Access::Form => "application/x-www-form-urlencoded",
            _ => "application/json",
        };
        let content = json!({kind: {"schema": schema}});
        let body = json!({"required": has_to_be_there, "content": content});
        fields.insert("requestBody".to_owned(), body);
    }
    out
}

/// The whole description.
pub fn description() -> Value {
    let mut paths = Map::new();
    for route in ROUTES {
        let ops = route.ops.iter();
        let ops: Map<String, Value> = ops
            .map(|op| (op.method.to_lowercase(), operation(route.path, op)))
            .collect();
        paths.insert(format!("/api{}", route.path), Value::Object(ops));
    }
    let value = json!({"$ref": "#/components/schemas/Value"});
    let mut schemas: Map<String, Value> = answers::objects().collect();
    let refusal = json!({
        "type": "object",
        "required": ["error", "reason"],
        "properties": {"error": {"type": "string"}, "reason": {}},
    });
    schemas.insert("Refusal".to_owned(), refusal);
    let any = json!({
        "description": "A value of an AMQP table. Null is the void value.",
        "anyOf": [
            {"type": ["string", "number", "boolean", "null"]},
            {"type": "array", "items": value},
            {"type": "object", "additionalProperties": value},
        ],
    });
    schemas.insert("Value".to_owned(), any);
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Leveret HTTP API",
            "description": "RabbitMQ 3.13's management API. Names in paths are percent-encoded: \
                the virtual host / is %2F, the default exchange is amq.default.",
            "version": env!("CARGO_PKG_VERSION"),
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": paths,
        "components": {
            "securitySchemes": {"basic": {"type": "http", "scheme": "basic"}, "bearer": {"type": "http", "scheme": "bearer"}},
            "schemas": schemas,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_and_body_schemas_refer_to_existing_routes() {
        let known = |path: &str, method: &str| {
            let route = ROUTES.iter().find(|route| route.path == path);
            route.is_some_and(|route| route.ops.iter().any(|op| op.method == method))
        };
        for path in LISTS {
            assert!(known(path, "GET"), "{path}");
        }
        let all = ROUTES.iter().flat_map(|route| {
            let ops = route.ops.iter();
            ops.filter(|op| body(route.path, op.method).is_some())
        });
        // One for each operation that an arm of `body` matches.
        assert_eq!(all.count(), 38);
    }

    #[test]
    fn only_routes_with_rates_have_window_parameters() {
        let named = |path: &str| {
            let all = windows(path);
            let names = all.iter().filter_map(|p| p["name"].as_str());
            names.map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(named("/exchanges"), ["msg_rates_age", "msg_rates_incr"]);
        assert_eq!(named("/queues/{vhost}/{queue}").len(), 4);
        for path in [
            "/queues/{vhost}/{queue}/get",
            "/users",
            "/nodes/{node}/memory",
        ] {
            assert!(named(path).is_empty(), "{path}");
        }
        for (start, _) in queries::WINDOWS {
            assert!(ROUTES.iter().any(|route| route.path == *start), "{start}");
        }
    }

    #[test]
    fn operation_ids_are_unique() {
        let mut seen = std::collections::BTreeSet::new();
        let all = description();
        for (path, ops) in all["paths"].as_object().unwrap() {
            for (verb, op) in ops.as_object().unwrap() {
                let id = op["operationId"].as_str().unwrap().to_owned();
                assert!(seen.insert(id), "{verb} {path}");
                let named = op["parameters"].as_array().unwrap().iter();
                let named = named.filter(|p| p["in"] == "path").count();
                assert_eq!(named, names(path).count(), "{verb} {path}");
            }
        }
        assert!(seen.len() > 100);
    }
}
