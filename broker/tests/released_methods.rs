//! The released methods of `Node` whose types belong to crates above the node.

use std::sync::Arc;

use leveret::node::Node;
use leveret_management::Api;
use leveret_shovel::registry::Shovels;

use crate::wire;

/// The calls have no type annotations, as in programs that were written against 0.1.0.
#[test]
fn api_and_shovels_keep_their_types() {
    let dir = tempfile::tempdir().unwrap();
    let node = wire::node(dir.path());
    assert!(node.api().is_none());
    assert!(node.shovels().list().is_empty());
    assert!(std::ptr::eq(node.shovels(), node.extension::<Shovels>()));
    let _: fn(&Node, &Arc<Api>) = Node::set_api;
}

#[test]
fn node_without_a_validator_refuses_to_import_an_invalid_shovel() {
    let dir = tempfile::tempdir().unwrap();
    let node = wire::node(dir.path());
    let file = r#"{"parameters": [
        {"vhost": "/", "component": "shovel", "name": "broken", "value": {"src-queue": "q"}}
    ]}"#;
    let error = node.import(file.as_bytes(), None, None).unwrap_err();
    assert!(error.contains("Validation failed"), "{error}");
}
