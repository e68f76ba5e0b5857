//! The steps that routing takes, and its slices.

use leveret_amqp_codec::{FieldTable, FieldValue, ReplyCode, ShortStr};

use crate::budget::{Budget, Interruption};
use crate::command::{ChangeBinding, Command};
use crate::model::Arguments;
use crate::routing::{Publication, Routing};
use crate::testing::{State, WithHeaders, bind, bind_exchange, exchange, queue};

/// Applies a command without the check of all invariants, which is linear in the topology.
fn add(state: &mut State, command: impl Into<Command>) {
    state.index += 1;
    let command = command.into();
    command.apply(&mut state.topology, state.index).unwrap();
}

/// The exchange `x`, and the queues `q0` and so on.
fn state_with(kind: &str, queues: usize) -> State {
    let mut state = State::new();
    add(&mut state, exchange("x", kind));
    (0..queues).for_each(|n| add(&mut state, queue(&format!("q{n}"))));
    state
}

fn bind_with(source: &str, queue: &str, fields: &[(&str, FieldValue)]) -> ChangeBinding {
    let mut arguments = Arguments::new();
    for (name, value) in fields {
        arguments.insert(name, value.clone());
    }
    ChangeBinding {
        arguments,
        ..bind(source, queue, "")
    }
}

fn bind_like(queue: &str, pattern: &str) -> ChangeBinding {
    let term = format!(r#"{{'like',{{'ident',<<"text">>}},<<"{pattern}">>,'no_escape'}}."#);
    bind_with(
        "x",
        queue,
        &[("rjms_erlang_selector", term.as_str().into())],
    )
}

fn headers(fields: impl IntoIterator<Item = (String, FieldValue)>) -> WithHeaders {
    let field = |(name, value): (String, _)| (ShortStr::truncated(name.as_bytes()), value);
    WithHeaders(fields.into_iter().map(field).collect())
}

fn text(text: &str) -> WithHeaders {
    headers([("text".to_owned(), text.into())])
}

#[derive(Debug)]
struct Routed {
    /// The names of the queues, or `None` if the message is over budget.
    queues: Option<Vec<String>>,
    steps: usize,
    longest_slice: usize,
}

/// Routes a message from `x`, and calls `between` at each pause.
fn route_in_slices(
    state: &mut State,
    keys: &[String],
    attributes: &WithHeaders,
    mut between: impl FnMut(&mut State),
) -> Routed {
    let keys = Vec::from_iter(keys.iter().map(String::as_bytes));
    let message = Publication {
        routing_keys: &keys,
        attributes,
    };
    let mut routing = Routing::new("/", "x", message);
    let mut budget = Budget::default();
    let mut longest_slice = 0;
    let is_finished = loop {
        let before = budget.used();
        let result = routing.resume(&state.topology, &mut budget);
        longest_slice = longest_slice.max(budget.used() - before);
        if result != Err(Interruption::Paused) {
            break result.is_ok();
        }
        between(state);
        budget.next_slice();
    };
    let names = routing.queues.iter().map(|queue| queue.name.to_string());
    Routed {
        queues: is_finished.then(|| names.collect()),
        steps: budget.used(),
        longest_slice,
    }
}

fn route(state: &mut State, keys: &[String], attributes: &WithHeaders) -> Routed {
    let routed = route_in_slices(state, keys, attributes, |_| ());
    assert!(routed.longest_slice < 2 * Budget::SLICE_STEPS, "{routed:?}");
    routed
}

fn no_headers() -> WithHeaders {
    WithHeaders(FieldTable::new())
}

fn selectors(count: usize) -> State {
    let mut state = state_with("x-jms-topic", 2);
    for n in 0..count {
        let queue = format!("q{}", n % 2);
        add(&mut state, bind_like(&queue, &format!("%order-{n};%")));
    }
    state
}

#[test]
fn replacing_a_binding_during_a_pause_makes_no_message_unroutable() {
    let long = text(&("a".repeat(100_000) + "z"));
    for replacement in ["%z", "%az", "a%", "aa%", "_%", "%"] {
        let mut state = state_with("x-jms-topic", 2);
        add(&mut state, bind_like("q0", "%a_z%"));
        (0..100).for_each(|n| add(&mut state, bind_like("q1", &format!("%order-{n};%"))));
        let mut is_replaced = false;
        let routed = route_in_slices(&mut state, &[], &long, |state| {
            if !std::mem::replace(&mut is_replaced, true) {
                add(state, bind_like("q0", replacement));
                add(state, Command::Unbind(bind_like("q0", "%a_z%")));
            }
        });
        assert!(is_replaced);
        assert_eq!(routed.queues.unwrap(), ["q0"], "{replacement}");
    }
}

#[test]
fn queue_whose_binding_is_replaced_in_every_pause_gets_the_message_beside_others() {
    let long = text(&("a".repeat(100_000) + "order-7;"));
    let mut state = selectors(1000);
    add(&mut state, queue("moving"));
    // The walk reaches the first binding last, and has passed each of the others.
    let mut pattern = "a%;".to_owned();
    add(&mut state, bind_like("moving", &pattern));
    let routed = route_in_slices(&mut state, &[], &long, |state| {
        let next = format!("{};", "%".repeat(pattern.len()));
        add(state, bind_like("moving", &next));
        let old = std::mem::replace(&mut pattern, next);
        add(state, Command::Unbind(bind_like("moving", &old)));
    });
    assert_eq!(routed.queues.unwrap(), ["q1", "moving"]);
}

#[test]
fn constant_changes_do_not_repeat_the_work_for_an_unroutable_message() {
    let long = text(&"a".repeat(100_000));
    let mut state = selectors(1000);
    let undisturbed = route(&mut state, &[], &long).steps;
    let routed = route_in_slices(&mut state, &[], &long, |state| {
        let pattern = format!("b{}", state.index);
        add(state, bind_like("q0", &pattern));
    });
    assert!(routed.steps < undisturbed + Budget::SLICE_STEPS);
    assert!(routed.queues.unwrap().is_empty());
}

#[test]
fn exchange_that_is_bound_during_a_pause_is_visited() {
    let long = text(&"a".repeat(100_000));
    let mut state = selectors(200);
    add(&mut state, exchange("entry", "fanout"));
    add(&mut state, bind("entry", "q0", ""));
    let routed = route_in_slices(&mut state, &[], &long, |state| {
        let arguments = bind_like("q0", "%").arguments;
        let to_exchange = bind_exchange("x", "entry", "");
        add(
            state,
            ChangeBinding {
                arguments,
                ..to_exchange
            },
        );
    });
    assert_eq!(routed.queues.unwrap(), ["q0"]);
}

#[test]
fn selectors_share_one_budget() {
    let mut state = selectors(3000);
    let long = text(&("a".repeat(100_000) + "order-999;"));
    let routed = route(&mut state, &[], &long);
    assert_eq!(routed.queues.unwrap(), ["q1"]);
    let too_long = text(&"a".repeat(1_000_000));
    let routed = route(&mut state, &[], &too_long);
    assert!(routed.queues.is_none() && routed.steps < Budget::STEPS_MAX + Budget::SLICE_STEPS);
    let message = Publication {
        routing_keys: &[],
        attributes: &too_long,
    };
    let refused = state.topology.route("/", "x", &message, &mut Vec::new());
    assert_eq!(
        refused.unwrap_err().reply_code,
        ReplyCode::PreconditionFailed
    );
}

#[test]
fn long_selector_leaves_the_first_slice_and_a_longer_one_is_refused() {
    let mut state = state_with("x-jms-topic", 1);
    add(&mut state, bind_like("q0", "%a_b%"));
    let mut pauses = 0;
    let long = text(&("a".repeat(100_000) + "b"));
    let routed = route_in_slices(&mut state, &[], &long, |_| pauses += 1);
    assert!(routed.queues.unwrap() == ["q0"] && pauses > 0);
    let too_long = text(&("a".repeat(1_000_000) + "b"));
    let routed = route_in_slices(&mut state, &[], &too_long, |_| ());
    assert!(routed.queues.is_none() && routed.longest_slice < Budget::UNIT_STEPS_MAX + 100);
}

#[test]
fn paused_routing_does_not_confuse_a_new_queue_with_a_deleted_one() {
    let mut state = selectors(1000);
    let long = text(&("a".repeat(100_000) + "order-0;order-999;"));
    let mut is_replaced = false;
    let routed = route_in_slices(&mut state, &[], &long, |state| {
        if !std::mem::replace(&mut is_replaced, true) {
            let delete = crate::DeleteQueue {
                vhost: "/".into(),
                name: "q0".into(),
                id: None,
                keeps_letters: false,
            };
            add(state, Command::DeleteQueue(delete));
            add(state, queue("unbound"));
        }
    });
    assert_eq!(routed.queues.unwrap(), ["q1"]);
}

#[test]
fn many_keys_do_not_multiply_the_targets() {
    let equal = vec!["k".to_owned(); 10_000];
    let distinct = Vec::from_iter((0..10_000).map(|n| format!("k.{n}")));
    for (kind, binding, keys) in [("direct", "k", &equal), ("topic", "k.#", &distinct)] {
        let mut state = state_with(kind, 1000);
        (0..1000).for_each(|n| add(&mut state, bind("x", &format!("q{n}"), binding)));
        let routed = route(&mut state, keys, &no_headers());
        assert!(routed.steps < 100_000, "{kind}: {}", routed.steps);
        assert_eq!(routed.queues.unwrap().len(), 1000);
    }
}

#[test]
fn topic_wildcards_times_long_keys_are_sliced() {
    let mut state = state_with("topic", 1);
    for n in 1..40 {
        add(&mut state, bind("x", "q0", &("*.".repeat(n) + "#.a.#.b")));
    }
    let mut keys = vec!["a.".repeat(120) + "c"; 40];
    keys.push("a.a.b".to_owned());
    let routed = route(&mut state, &keys, &no_headers());
    assert!(routed.steps > 4 * Budget::SLICE_STEPS);
    assert_eq!(routed.queues.unwrap(), ["q0"]);
}

#[test]
fn many_headers_do_not_multiply_the_bindings() {
    let mut state = state_with("headers", 1000);
    for n in 0..1000 {
        let fields = [("z", FieldValue::Void), ("x-match", "any".into())];
        add(&mut state, bind_with("x", &format!("q{n}"), &fields));
    }
    let others = (0..10_000).map(|n| (format!("h{n}"), FieldValue::Int(n)));
    let repeated = (0..10_000).map(|n| ("z".to_owned(), FieldValue::Int(n)));
    let routed = route(&mut state, &[], &headers(others.chain(repeated)));
    assert!(routed.steps < 100_000, "{}", routed.steps);
    assert_eq!(routed.queues.unwrap().len(), 1000);
}

#[test]
fn every_exchange_of_a_graph_counts() {
    let keys = Vec::from_iter((0..1000).map(|n| format!("key-{n}")));
    let fields = (0..1000).map(|n| (format!("h{n}"), FieldValue::Int(n)));
    let message = headers(fields);
    for kind in [
        "direct",
        "topic",
        "headers",
        "x-modulus-hash",
        "x-consistent-hash",
    ] {
        let mut state = state_with("fanout", 1);
        for n in 0..300 {
            let name = format!("x{n}");
            let next = format!("x{}", n + 1);
            let mut declare = exchange(&name, kind).arg("alternate-exchange", next.as_str());
            if kind == "x-consistent-hash" {
                declare = declare.arg("hash-header", "h999");
            }
            add(&mut state, declare);
        }
        add(&mut state, exchange("x300", "fanout"));
        add(&mut state, bind("x300", "q0", ""));
        add(&mut state, bind_exchange("x", "x0", ""));
        add(&mut state, bind_exchange("x300", "x", ""));
        let routed = route(&mut state, &keys, &message);
        assert!(routed.steps >= 300 * 1000, "{kind}: {}", routed.steps);
        assert_eq!(routed.queues.unwrap(), ["q0"], "{kind}");
    }
}
