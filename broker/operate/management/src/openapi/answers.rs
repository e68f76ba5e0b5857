//! Response schemas for the OpenAPI description, read from a compact notation in `answers.txt`.
//!
//! Handlers build JSON field by field, so that file cannot be generated.
//! `tests/http/test_http_openapi.py` validates real responses against it.

use serde_json::{Map, Value, json};

const TEXT: &str = include_str!("answers.txt");

/// The non-comment paragraphs, each as its heading without the colon, and its body.
fn entries() -> impl Iterator<Item = (&'static str, &'static str)> {
    let all = TEXT.split("\n\n").filter(|entry| !entry.starts_with('#'));
    all.filter_map(|entry| entry.split_once(":\n"))
}

/// An object's fields: name, whether it is always present, and type.
fn fields(object: &str) -> impl Iterator<Item = (&str, bool, &str)> {
    object.split(',').map(|field| {
        let field = field.trim();
        let (name, kind) = field.split_once(": ").unwrap_or((field, "text"));
        match name.strip_suffix('?') {
            Some(name) => (name, false, kind),
            None => (name, true, kind),
        }
    })
}

fn item(kind: &str) -> Option<&str> {
    kind.strip_prefix('[')?.strip_suffix(']')
}

/// The schema of a kind.
fn schema(kind: &str) -> Value {
    if let Some(item) = item(kind) {
        return json!({"type": "array", "items": schema(item)});
    }
    match kind {
        "any" => json!({}),
        "text" | "plain" => json!({"type": "string"}),
        "int" | "count" => json!({"type": "integer"}),
        "number" => json!({"type": "number"}),
        "flag" => json!({"type": "boolean"}),
        "table" => json!({"type": "object"}),
        object => json!({"$ref": format!("#/components/schemas/{object}")}),
    }
}

/// The schema of an object. No field is required, because `columns` can omit fields at any depth.
fn object(text: &str) -> Value {
    let mut properties = Map::new();
    for (name, always, kind) in fields(text) {
        let value = if always {
            schema(kind)
        } else {
            json!({"anyOf": [schema(kind), {"type": "null"}]})
        };
        properties.insert(name.to_owned(), value);
        if kind == "count" {
            properties.insert(format!("{name}_details"), schema("Rate"));
        }
    }
    json!({"type": "object", "properties": properties})
}

/// The objects, by their names.
pub(super) fn objects() -> impl Iterator<Item = (String, Value)> {
    let objects = entries().filter(|(head, _)| !head.contains(' '));
    objects.map(|(name, text)| (name.to_owned(), object(text)))
}

/// The schema of a type when no columns are selected, with its required fields.
fn whole(kind: &str) -> Value {
    if let Some(item) = item(kind) {
        return json!({"type": "array", "items": whole(item)});
    }
    let mut schema = schema(kind);
    let found = entries().find(|(head, _)| *head == kind);
    if let (Some((_, text)), Some(out)) = (found, schema.as_object_mut()) {
        let always = fields(text).filter(|(_, always, _)| *always);
        let names: Vec<&str> = always.map(|(name, ..)| name).collect();
        out.insert("required".to_owned(), json!(names));
    }
    schema
}

/// The schema of a list that supports pagination and column selection.
fn pages(list: &Value) -> Value {
    let numbers = [
        "page",
        "page_size",
        "page_count",
        "item_count",
        "filtered_count",
        "total_count",
    ];
    let number = |name: &str| (name.to_owned(), json!({"type": "integer"}));
    let mut properties: Map<String, Value> = numbers.into_iter().map(number).collect();
    properties.insert("items".to_owned(), list.clone());
    let required: Vec<&String> = properties.keys().collect();
    let page = json!({"type": "object", "required": required, "properties": properties});
    json!({"anyOf": [list, page]})
}

/// The type of an operation's 200 response, if it has one.
pub(super) fn kind_of(method: &str, path: &str) -> Option<&'static str> {
    let mut of_verb = entries().filter_map(|(head, paths)| {
        let (verb, kind) = head.split_once(' ')?;
        (verb == method).then_some((kind, paths))
    });
    let found = of_verb.find(|(_, paths)| paths.lines().any(|line| line == path));
    found.map(|(kind, _)| kind)
}

/// The content of an operation's 200 response, if it has one.
pub(super) fn content(method: &str, path: &str, has_pages: bool) -> Option<Value> {
    let kind = kind_of(method, path)?;
    Some(match (kind, has_pages) {
        ("plain", _) => json!({"text/plain": {"schema": schema(kind)}}),
        (_, true) => json!({"application/json": {"schema": pages(&schema(kind))}}),
        (_, false) => json!({"application/json": {"schema": whole(kind)}}),
    })
}

/// The content of a 503 response: an error or a health check result.
pub(super) fn unavailable(path: &str) -> Value {
    let refusal = schema("Refusal");
    let schema = match kind_of("GET", path) {
        Some("Check") => json!({"anyOf": [whole("Check"), refusal]}),
        _ => refusal,
    };
    json!({"application/json": {"schema": schema}})
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::LISTS;
    use super::*;
    use crate::routes::ROUTES;

    /// Paths whose GET never succeeds.
    const NOTHING: &[&str] = &["/process/{pid}"];

    #[test]
    fn every_get_has_a_response_schema() {
        for route in ROUTES {
            let has_get = route.ops.iter().any(|op| op.method == "GET");
            let is_documented = content("GET", route.path, LISTS.contains(&route.path)).is_some();
            let expected = has_get && !NOTHING.contains(&route.path);
            assert_eq!(is_documented, expected, "{}", route.path);
        }
    }

    #[test]
    fn described_routes_and_types_exist() {
        let objects: BTreeSet<String> = objects().map(|(name, _)| name).collect();
        assert!(objects.len() > 30);
        for (head, body) in entries() {
            let mut kinds: Vec<&str> = Vec::new();
            match head.split_once(' ') {
                None => kinds.extend(fields(body).map(|(.., kind)| kind)),
                Some((verb, kind)) => {
                    kinds.push(kind);
                    for path in body.lines() {
                        let route = ROUTES.iter().find(|route| route.path == path);
                        let op = route.and_then(|r| r.ops.iter().find(|op| op.method == verb));
                        assert!(op.is_some(), "{verb} {path}");
                    }
                }
            }
            for kind in kinds {
                let kind = item(kind).unwrap_or(kind);
                let is_object = kind.starts_with(|c: char| c.is_ascii_uppercase());
                let is_word = "int count number flag table any text plain".contains(kind);
                assert!(
                    if is_object {
                        objects.contains(kind)
                    } else {
                        is_word
                    },
                    "{head}: {kind}"
                );
            }
        }
    }

    #[test]
    fn parses_field_notation() {
        let seen = object("name, apply-to?, n: count,\nall?: [Queue]");
        let at = |path: &str| seen.pointer(&format!("/properties/{path}")).cloned();
        assert_eq!(at("name/type"), Some(json!("string")));
        assert_eq!(at("apply-to/anyOf/1/type"), Some(json!("null")));
        let rate = json!("#/components/schemas/Rate");
        assert_eq!(at("n_details/$ref"), Some(rate));
        let queue = json!("#/components/schemas/Queue");
        assert_eq!(at("all/anyOf/0/items/$ref"), Some(queue));
        assert_eq!(whole("Named")["required"], json!(["name", "vhost"]));
    }
}
