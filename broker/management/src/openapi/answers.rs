//! What the API answers, for its description: `answers.txt` has it, in a short notation.
//!
//! Handlers put JSON together field by field, so it is kept by hand; `tests/http/test_http_openapi.py` holds real answers against it.

use serde_json::{Map, Value, json};

const TEXT: &str = include_str!("answers.txt");

/// Paragraphs but for comments: the first line without its colon, and the rest.
fn entries() -> impl Iterator<Item = (&'static str, &'static str)> {
    let all = TEXT.split("\n\n").filter(|entry| !entry.starts_with('#'));
    all.filter_map(|entry| entry.split_once(":\n"))
}

/// The fields of an object: each with its name, whether it is always there, and its kind.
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

/// The schema of an object. None of its fields has to be there: `columns` leaves out what it does not name, also further down.
fn object(text: &str) -> Value {
    let mut properties = Map::new();
    for (name, always, kind) in fields(text) {
        let value = match always {
            true => schema(kind),
            false => json!({"anyOf": [schema(kind), {"type": "null"}]}),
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

/// The schema of a kind, with the fields that are there if nobody asks for columns.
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

/// A list of which pages and columns can be asked for.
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

/// What a 200 of a verb of a route has; `None`: nothing.
pub(super) fn kind_of(method: &str, path: &str) -> Option<&'static str> {
    let mut of_verb = entries().filter_map(|(head, paths)| {
        let (verb, kind) = head.split_once(' ')?;
        (verb == method).then_some((kind, paths))
    });
    let found = of_verb.find(|(_, paths)| paths.lines().any(|line| line == path));
    found.map(|(kind, _)| kind)
}

/// The body of a 200 of a verb of a route; `None`: it has none.
pub(super) fn content(method: &str, path: &str, has_pages: bool) -> Option<Value> {
    let kind = kind_of(method, path)?;
    Some(match (kind, has_pages) {
        ("plain", _) => json!({"text/plain": {"schema": schema(kind)}}),
        (_, true) => json!({"application/json": {"schema": pages(&schema(kind))}}),
        (_, false) => json!({"application/json": {"schema": whole(kind)}}),
    })
}

/// The body of a 503: why it is refused, or what a check found.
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

    /// What there never is.
    const NOTHING: &[&str] = &[
        "/process/{pid}",
        "/connections/{connection}/sessions",
        "/stream/connections/{vhost}/{connection}",
        "/stream/{vhost}/{queue}/tracking",
    ];

    #[test]
    fn every_get_says_what_it_has() {
        for route in ROUTES {
            let has_get = route.ops.iter().any(|op| op.method == "GET");
            let told = content("GET", route.path, LISTS.contains(&route.path)).is_some();
            let expected = has_get && !NOTHING.contains(&route.path);
            assert_eq!(told, expected, "{}", route.path);
        }
    }

    #[test]
    fn what_is_told_is_there() {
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
    fn the_notation_of_fields() {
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
