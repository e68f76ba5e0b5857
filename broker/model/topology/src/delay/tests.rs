use leveret_amqp_codec::FieldTable;
use serde_json::json;

use super::*;
use crate::command::{Command, DeleteExchange, DeleteQueue};
use crate::routing::MessageAttributes;
use crate::testing::{State, bind, bind_exchange, exchange, policy, queue};

const QUEUE: &str = "amq.delayed.later";

struct Headers(FieldTable);

impl MessageAttributes for Headers {
    fn headers(&self) -> Option<&FieldTable> {
        Some(&self.0)
    }
}

fn delayed(by: impl Into<FieldValue>) -> Headers {
    let mut headers = FieldTable::new();
    headers.insert(DELAY_HEADER, by);
    Headers(headers)
}

fn later(kind: &str) -> DeclareExchange {
    exchange("later", "x-delayed-message").arg(TYPE_ARGUMENT, kind)
}

#[test]
fn routing_ends_at_the_delay_queue_only_for_a_valid_delay() {
    let mut state = State::new();
    state.apply(later("topic"));
    state.apply(queue("q"));
    state.apply(Command::Bind(bind("later", "q", "a.*")));
    state.apply(Command::Bind(bind_exchange("amq.fanout", "later", "")));
    let route = |from, by: FieldValue| state.route_with(from, &["a.b"], &delayed(by));
    let (float, long) = (FieldValue::Double(2.5), FieldValue::Long(1 << 32));
    for by in [FieldValue::Byte(1), "7".into(), float, long] {
        assert_eq!(route("later", by.clone()), [QUEUE]);
        assert_eq!(route("amq.fanout", by), [QUEUE]);
    }
    for by in [0, -5, i64::MIN].map(FieldValue::Long) {
        assert_eq!(route("later", by), ["q"]);
    }
    assert_eq!(route("later", "soon".into()), ["q"]);
    assert_eq!(state.route("later", &["a.b"]), ["q"]);
    assert!(state.route("", &[QUEUE]).is_empty());
}

#[test]
fn delay_queue_lives_as_long_as_its_exchange_and_takes_no_policy() {
    let mut state = State::new();
    state.apply(policy("before", ".*", json!({"expires": 5})));
    state.apply(later("direct").with_delay_group(|| GroupId(3)).unwrap());
    state.apply(policy("after", ".*", json!({"message-ttl": 5})));
    let restored = Topology::restore(&state.topology.snapshot()).unwrap();
    for topology in [&state.topology, &restored] {
        let info = topology.exchange("/", "later").unwrap();
        assert_eq!(info.type_name(), "x-delayed-message");
        assert_eq!((info.kind, info.arguments.len()), (ExchangeType::Direct, 1));
        let queue = topology.queue("/", QUEUE).unwrap();
        assert_eq!((queue.group, &queue.policy), (GroupId(3), &None));
    }
    let (vhost, name) = (Name::from("/"), Name::from(QUEUE));
    let delete = DeleteQueue {
        vhost: vhost.clone(),
        name,
        id: None,
        keeps_letters: false,
    };
    for command in [
        Command::DeleteQueue(delete),
        Command::Bind(bind("amq.fanout", QUEUE, "")),
    ] {
        assert!(state.refused(command).contains("waiting messages"));
    }
    let outcome = state.apply(Command::DeleteExchange(DeleteExchange {
        vhost,
        name: "later".into(),
        if_unused: false,
    }));
    assert_eq!(outcome.queues_deleted.len(), 1);
    state.apply(later("direct"));
    assert_eq!(state.topology.drop_transient().queues_deleted.len(), 1);
    state.topology.check_invariants();
}

#[test]
fn declare_is_checked_as_by_the_plugin() {
    let mut state = State::new();
    let mut long = later("direct");
    long.name = "x".repeat(NAME_BYTES_MAX + 1).into();
    for (declare, text) in [
        (
            exchange("later", "x-delayed-message"),
            "must be an existing",
        ),
        (later("x-delayed-message"), "can't be used"),
        (later("odd"), "unknown exchange type 'odd'"),
        (long, "at most 243 bytes"),
    ] {
        assert!(state.refused(declare).contains(text), "{text}");
    }
    state.apply(later("direct"));
    assert!(!state.apply(later("direct")).changed);
    let plain = exchange("later", "direct").arg(TYPE_ARGUMENT, "direct");
    assert!(state.refused(plain).contains("inequivalent arg 'type'"));
}

#[test]
fn cluster_below_version_5_refuses_the_type_and_the_keys() {
    let mut state = State::new();
    let up = json!({"NodeUp": {"node": 1, "name": "a@b", "incarnation": 1}});
    state.apply(serde_json::from_value::<Command>(up).unwrap());
    state.apply(Command::SetClusterVersion(4));
    let commands: [Command; 2] = [
        later("direct")
            .with_delay_group(|| GroupId(256))
            .unwrap()
            .into(),
        policy("p", ".*", json!({"delayed-retry-min": 5})).into(),
    ];
    for command in &commands {
        assert!(state.refused(command.clone()).contains("cluster version 5"));
    }
    state.apply(Command::SetClusterVersion(5));
    for command in commands {
        state.apply(command);
    }
}

#[test]
fn retry_settings_merge_as_in_rabbitmq() {
    let mut state = State::new();
    let declare = queue("q").arg("x-delayed-retry-type", "failed");
    state.apply(declare.arg("x-delayed-retry-min", FieldValue::Int(100)));
    let retry = |state: &State| {
        let queue = state.topology.queue("/", "q").unwrap();
        let retry = state.topology.delayed_retry(queue);
        retry.map_or("disabled".to_owned(), |retry| retry.to_string())
    };
    assert_eq!(retry(&state), "failed (min: 100ms, max: 100ms)");
    state.apply(policy("p", "q", json!({TYPE: "all", MIN: 40, MAX: 900})));
    assert_eq!(retry(&state), "all (min: 40ms, max: 900ms)");
    let mut limit = policy("o", "q", json!({MIN: 60, MAX: 5000}));
    limit.operator = true;
    state.apply(limit);
    assert_eq!(retry(&state), "all (min: 60ms, max: 900ms)");
    state.apply(policy("p", "q", json!({TYPE: "disabled"})));
    assert_eq!(retry(&state), "disabled");
    for (definition, text) in [
        (json!({TYPE: "all"}), "delayed-retry-min is required"),
        (json!({TYPE: 1, MIN: 1}), "not a valid delayed retry type"),
        (json!({MIN: 0}), "Must be a positive integer"),
        (json!({MIN: 2, MAX: 1}), "must not be smaller"),
    ] {
        assert!(state.refused(policy("p", "q", definition)).contains(text));
    }
}

const TYPE: &str = "delayed-retry-type";
const MIN: &str = "delayed-retry-min";
const MAX: &str = "delayed-retry-max";
