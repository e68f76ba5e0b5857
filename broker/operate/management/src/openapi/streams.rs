//! The parameters and bodies of the routes below `/stream`.

use serde_json::{Value, json};

use super::object;

pub(super) fn parameters(path: &str) -> Vec<Value> {
    let described: &[(&str, &str)] = match path {
        "/stream/{vhost}/{queue}/tracking" => &[
            ("type", "`offset` or `writer`: only that kind."),
            ("lags", "`true`: also the lag of each stored offset."),
        ],
        "/stream/consumers/{vhost}" | "/stream/publishers/{vhost}" => {
            &[("stream", "Only the clients of this stream.")]
        }
        _ => &[],
    };
    let text = json!({"type": "string"});
    let parameter = |(name, about): &(&str, &str)| json!({"name": name, "in": "query", "description": about, "schema": text});
    described.iter().map(parameter).collect()
}

/// The body that creates a super stream.
pub(super) fn super_stream() -> Value {
    let keys = "Keys with commas between them. Give either these or `partitions`.";
    let arguments = "`max-age`, `max-length-bytes` or `initial-cluster-size` of each partition.";
    let fields = [
        ("partitions", json!({"type": "integer", "minimum": 1})),
        (
            "binding-keys",
            json!({"type": "string", "description": keys}),
        ),
        (
            "arguments",
            json!({"type": "object", "description": arguments}),
        ),
    ];
    object(&fields, 0)
}
