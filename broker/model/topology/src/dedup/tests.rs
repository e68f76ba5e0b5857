use serde_json::json;

use super::DedupBy;
use crate::budget::Budget;
use crate::command::{Command, DeclareExchange, DeleteExchange, DeletePolicy};
use crate::routing::{NoAttributes, Publication, Routing};
use crate::state::Topology;
use crate::testing::{State, bind, bind_exchange, exchange, policy, queue};

const TYPE: &str = "x-message-deduplication";

fn deduplicating(name: &str) -> DeclareExchange {
    exchange(name, TYPE).arg("x-cache-size", 10_i64)
}

/// The rules of a route, each as `queue by capacity ttl`.
fn rules(topology: &Topology, exchange: &str, key: &str) -> Vec<String> {
    let message = Publication {
        routing_keys: &[key.as_bytes()],
        attributes: &NoAttributes,
    };
    let mut routing = Routing::new("/", exchange, message);
    assert!(routing.resume(topology, &mut Budget::default()).is_ok());
    let (out, rules) = (routing.queues, routing.rules);
    let exchanges = topology.vhost("/").unwrap().dedup_exchanges();
    let text = |rule: &super::DedupRule| {
        let queue = &out.iter().find(|q| q.id == rule.queue).unwrap().name;
        let by = match rule.by {
            DedupBy::Exchange(id) => exchanges[&id].as_str(),
            DedupBy::MessageId => "id",
            DedupBy::Queued => "queued",
        };
        format!("{queue} {by} {} {:?}", rule.capacity, rule.ttl_ms)
    };
    rules.iter().map(text).collect()
}

#[test]
fn invalid_argument_is_refused_for_a_new_queue_and_has_no_effect_on_a_stored_one() {
    let mut state = State::new();
    let declare = |value: &str| Command::from(queue("q").arg(TYPE, value));
    for valid in ["true", "false", "0", "1"] {
        declare(valid).check_deduplication(&state.topology).unwrap();
    }
    let invalid = declare("yes");
    let refusal = invalid.check_deduplication(&state.topology).unwrap_err();
    assert!(refusal.text.contains(TYPE), "{refusal}");
    state.apply(declare("yes"));
    invalid.check_deduplication(&state.topology).unwrap();
    assert!(rules(&state.topology, "", "q").is_empty());
}

#[test]
fn queue_follows_its_argument_and_each_change_of_its_policy() {
    let mut state = State::new();
    state.apply(queue("plain"));
    assert!(!state.topology.vhost("/").unwrap().deduplicates());
    state.apply(queue("q").arg(TYPE, true).arg("x-message-ttl", 5_i64));
    assert_eq!(
        rules(&state.topology, "", "q"),
        ["q queued 1000000 Some(5)"]
    );
    assert!(rules(&state.topology, "", "plain").is_empty());
    for window in [60, 90] {
        let version = state.topology.version();
        let keys = json!({"deduplication-window": window, "deduplication-size": 7, TYPE: false});
        state.apply(policy("p", "^q$", keys));
        let expected = [format!("q id 7 Some({window})")];
        assert_eq!(rules(&state.topology, "", "q"), expected);
        assert!(state.topology.version() > version, "cached routes end");
        let restored = Topology::restore(&state.topology.snapshot()).unwrap();
        assert_eq!(rules(&restored, "", "q"), expected);
    }
    state.apply(Command::DeletePolicy(DeletePolicy {
        vhost: "/".into(),
        name: "p".into(),
        operator: false,
    }));
    assert_eq!(
        rules(&state.topology, "", "q"),
        ["q queued 1000000 Some(5)"]
    );
}

#[test]
fn stream_has_a_window_and_no_keys_of_queued_messages() {
    let mut state = State::new();
    let stream = queue("s").durable().arg("x-queue-type", "stream");
    state.apply(stream.arg(TYPE, true));
    state.apply(policy("p", "", json!({"deduplication-window": 9})));
    assert_eq!(rules(&state.topology, "", "s"), ["s id 1000000 Some(9)"]);
}

#[test]
fn exchange_checks_the_queues_that_are_reached_only_through_it() {
    let mut state = State::new();
    state.apply(deduplicating("a").arg("x-cache-ttl", "500"));
    state.apply(deduplicating("b"));
    for name in ["first", "second", "both"] {
        state.apply(queue(name));
        state.apply(bind(if name == "second" { "b" } else { "a" }, name, ""));
    }
    state.apply(bind("amq.direct", "both", "k"));
    state.apply(bind_exchange("amq.direct", "a", "k"));
    state.apply(bind_exchange("a", "b", ""));
    state.apply(bind_exchange("b", "amq.direct", ""));
    let expected = [
        "first a 10 Some(500)",
        "first b 10 None",
        "second a 10 Some(500)",
        "second b 10 None",
    ];
    // The cycle leads from `b` to the first queue too.
    assert_eq!(rules(&state.topology, "amq.direct", "k"), expected);
    assert_eq!(rules(&state.topology, "b", ""), ["second b 10 None"]);
    for size in [3, 4] {
        let version = state.topology.version();
        state.apply(policy("p", "^b$", json!({"x-cache-size": size})));
        assert_eq!(
            rules(&state.topology, "b", ""),
            [format!("second b {size} None")]
        );
        assert!(state.topology.version() > version, "cached routes end");
    }
}

#[test]
fn exchange_keeps_its_id_in_a_snapshot_and_gets_another_when_it_is_recreated() {
    let ids = |topology: &Topology| topology.vhost("/").unwrap().dedup_exchanges().clone();
    let mut state = State::new();
    state.apply(deduplicating("a"));
    let first = ids(&state.topology);
    let restored = Topology::restore(&state.topology.snapshot()).unwrap();
    assert_eq!(ids(&restored), first);
    state.apply(Command::DeleteExchange(DeleteExchange {
        vhost: "/".into(),
        name: "a".into(),
        if_unused: false,
    }));
    assert!(ids(&state.topology).is_empty());
    state.apply(deduplicating("a"));
    assert_ne!(ids(&state.topology), first);
}

#[test]
fn invalid_arguments_and_policy_values_are_refused() {
    let mut state = State::new();
    for (declare, text) in [
        (exchange("x", TYPE), "'x-cache-size' must be"),
        (
            exchange("x", TYPE).arg("x-cache-size", "0"),
            "'x-cache-size' must be",
        ),
        (
            deduplicating("x").arg("x-cache-ttl", -1_i64),
            "'x-cache-ttl' must be",
        ),
        (
            deduplicating("x").arg("x-cache-persistence", "tape"),
            "'disk' or 'memory'",
        ),
    ] {
        assert!(state.refused(declare).contains(text), "{text}");
    }
    let keys = [TYPE, "x-cache-size", "x-cache-ttl", "x-cache-persistence"];
    for key in keys
        .into_iter()
        .chain(["deduplication-window", "deduplication-size"])
    {
        let set = policy("p", "", json!({key: 0}));
        assert!(Command::from(set.clone()).check_plugin_version(4).is_err());
        assert!(state.refused(set).contains(&format!("\"{key}\" must be")));
    }
}
