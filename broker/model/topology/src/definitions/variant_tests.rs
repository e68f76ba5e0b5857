//! Definitions as people and their tools write them.

use serde_json::{Value, json};

use super::{ImportOptions, ImportPlan};
use crate::access::{Actor, HashingAlgorithm, PasswordHash};
use crate::model::QueueType;
use crate::testing::State;

fn plan(file: &str, vhost: Option<&str>) -> Result<ImportPlan, String> {
    let options = ImportOptions {
        vhost,
        user: None,
        salt: &mut || [9; 4],
    };
    ImportPlan::new(file, options, HashingAlgorithm::Sha512).map_err(|error| error.to_string())
}

fn plan_of(file: &Value) -> ImportPlan {
    plan(&file.to_string(), None).unwrap()
}

/// Imports a file that must cause no warning.
fn imported(file: &Value) -> State {
    let (mut state, plan) = (State::new(), plan_of(file));
    assert_eq!(plan.warnings, Vec::<String>::new());
    for step in plan.steps {
        state.apply(step.command);
    }
    state
}

#[test]
fn reserved_arguments_are_ignored_with_a_warning() {
    let file = |arguments: Value| {
        let objects =
            json!([{"vhost": "/", "name": "a", "type": "quorum", "arguments": arguments}]);
        plan_of(&json!({"queues": objects, "exchanges": objects}))
    };
    let plain = file(json!({"x-internal-purpose": "federation"}));
    for name in crate::codec::arguments::RESERVED {
        let plan = file(json!({"x-internal-purpose": "federation", name: true}));
        let commands =
            |plan: &ImportPlan| Vec::from_iter(plan.steps.iter().map(|step| step.command.clone()));
        assert_eq!(commands(&plan), commands(&plain), "{name}");
        assert_eq!((plan.warnings.len(), plain.warnings.len()), (2, 0));
    }
}

#[test]
fn queues_and_exchanges_are_durable_by_default() {
    for (durable, expected) in [
        (json!(null), true),
        (json!(false), false),
        (json!("false"), false),
        (json!("True"), true),
    ] {
        let mut object = json!({"vhost": "/", "name": "n"});
        if !durable.is_null() {
            object["durable"] = durable;
        }
        let mut exchange = object.clone();
        exchange["type"] = json!("topic");
        let topology = imported(&json!({"queues": [object], "exchanges": [exchange]})).topology;
        assert_eq!(topology.queue("/", "n").unwrap().durable, expected);
        assert_eq!(topology.exchange("/", "n").unwrap().durable, expected);
    }
}

#[test]
fn empty_file_is_a_warning_and_a_second_object_an_error() {
    for empty in ["", "\n"] {
        let warnings = plan(empty, None).unwrap().warnings;
        assert_eq!(warnings, ["definitions: the file is empty"]);
    }
    assert!(plan("{} {}", None).is_err());
}

#[test]
fn a_hash_without_an_algorithm_verifies() {
    use HashingAlgorithm::{Md5, Sha256, Sha512};
    for algorithm in [Md5, Sha256, Sha512] {
        let mut hash = PasswordHash::new("tulip", [1; 4], algorithm).to_base64();
        hash.insert(20, '\n');
        let state = imported(&json!({"users": [{"name": "clerk", "password_hash": hash}]}));
        assert!(state.topology.authenticate("clerk", b"tulip").is_ok());
    }
}

#[test]
fn a_user_may_carry_its_permissions_and_the_administrator_flag() {
    let topology = imported(&json!({
        "users": [{
            "name": "ann", "password": "p", "administrator": true,
            "limits": [["max-channels", 2]],
            "permissions": {"v": {"configure": "", "write": "", "read": ".*"}},
        }],
        "vhosts": [{"name": "v"}],
    }))
    .topology;
    let user = topology.authenticate("ann", b"p").unwrap();
    assert!(user.has_tag("administrator"));
    assert_eq!(user.password.algorithm(), HashingAlgorithm::Sha512);
    assert_eq!(user.limits.max_channels, Some(2));
    assert!(
        topology
            .check_vhost_access(&Actor::named("ann", None), "v")
            .is_ok()
    );
}

#[test]
fn erlang_forms_of_exports_are_read() {
    let topology = imported(&json!({
        "vhosts": [{"name": "v", "metadata": {"default_queue_type": "rabbit_quorum_queue"}}],
        "queues": [
            {"vhost": "/", "name": "a", "type": "rabbit_quorum_queue"},
            {"vhost": "/", "name": "b", "arguments": {"x-queue-type": "undefined"}},
            {"vhost": "v", "name": "c"},
        ],
        "parameters": [{
            "vhost": "v", "component": "vhost-limits", "name": "limits",
            "value": [["max-queues", 5]],
        }],
    }))
    .topology;
    let kind = |vhost, name| topology.queue(vhost, name).unwrap().kind;
    assert_eq!(
        [kind("/", "a"), kind("/", "b"), kind("v", "c")],
        [QueueType::Quorum, QueueType::Classic, QueueType::Quorum]
    );
    assert_eq!(topology.vhost("v").unwrap().limits().max_queues, Some(5));
}

#[test]
fn everything_that_is_left_out_has_one_warning() {
    let binding = json!({"vhost": "/", "source": "", "destination": "q", "routing_key": "k"});
    for (file, expected) in [
        (json!({"Queues": [{}]}), "Queues: skipped"),
        (
            json!({"users": [{"name": "u", "tags": "Monitoring"}]}),
            "'monitoring'",
        ),
        (json!({"users": [null]}), "users[0]: skipped"),
        (
            json!({"queues": [{"vhost": "/", "name": "amq.q"}]}),
            "reserved",
        ),
        (
            json!({"exchanges": [{"name": "amq.x"}, {"name": "amq.topic"}]}),
            "reserved",
        ),
        (
            json!({"queues": [{"vhost": "/", "name": "q", "autoDelete": true}]}),
            "'auto_delete'",
        ),
        (
            json!({"queues": [{"vhost": "/", "name": "q", "type": "lazy"}]}),
            "type 'lazy'",
        ),
        (
            json!({"users": [{"name": "u", "password_hash": "c2VjcmV0"}]}),
            "no password will",
        ),
        (
            json!({"vhosts": [{"name": "v", "limits": {"max-queues": 1}}]}),
            "'vhost-limits'",
        ),
        (json!({"bindings": [binding]}), "default exchange"),
    ] {
        let warnings = plan_of(&file).warnings;
        assert!(
            warnings.len() == 1 && warnings[0].contains(expected),
            "{warnings:?}"
        );
    }
    let repeated = plan(r#"{"queues": [], "queues": []}"#, None).unwrap();
    assert!(repeated.warnings[0].starts_with("queues: the key is repeated"));
    let scoped = plan(r#"{"users": [{"name": "u"}]}"#, Some("/")).unwrap();
    assert!(scoped.steps.is_empty() && scoped.warnings[0].starts_with("users: skipped"));
}

#[test]
fn malformed_limits_or_permissions_of_a_user_are_refused() {
    for (field, value, expected) in [
        ("limits", json!(""), "'limits' is not"),
        ("permissions", json!([".*"]), "'permissions' is not"),
        ("permissions", json!({"read": ".*"}), "is missing"),
    ] {
        let file = json!({"users": [{"name": "u", field: value}]});
        let error = plan(&file.to_string(), None).err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_second_import_skips_equal_policies_and_finds_conflicts() {
    let file = |priority: i64, durable: bool| {
        json!({
            "policies": [{
                "vhost": "/", "name": "p", "pattern": "q", "priority": priority,
                "definition": {"max-length": 1},
            }],
            "queues": [{"vhost": "/", "name": "q", "durable": durable}],
            "exchanges": [{"vhost": "/", "name": "x", "type": "direct", "durable": durable}],
        })
    };
    let topology = imported(&file(1, false)).topology;
    let counts = |file: Value| {
        let steps = plan_of(&file).steps;
        let repeated = steps.iter().filter(|step| step.repeats_policy(&topology));
        let conflicts = steps.iter().filter_map(|step| step.conflict(&topology));
        (repeated.count(), conflicts.count())
    };
    assert_eq!(counts(file(1, false)), (1, 0));
    assert_eq!(counts(file(2, true)), (0, 2));
}
