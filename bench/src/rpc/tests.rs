//! Whole RPC runs against the relay.

use std::net::TcpListener;
use std::sync::Arc;
use std::thread;

use super::{RpcPlan, run};
use crate::flags::Flags;
use crate::load::Outcome;
use crate::relay::{Fault, Relay};
use crate::stats::procfs::Broker;

/// Runs `line` for a short time against a relay that commits `fault`.
fn relayed(line: &str, fault: Option<(Fault, u64)>) -> Outcome {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || Arc::new(Relay::new(fault)).serve(&listener));
    let line = format!("--uri amqp://{address} --time 1 {line}");
    let mut flags = Flags::new(Flags::from_line(&line));
    let plan = RpcPlan::take(&mut flags).unwrap();
    flags.finish().unwrap();
    run(&plan, &Broker::default(), false).unwrap()
}

#[test]
fn every_call_gets_its_reply() {
    for line in [
        "",
        "--callers 8 --servers 3 --request-queues 2 --threads 1",
        "--callers 20 --reply-connections 1",
    ] {
        let outcome = relayed(line, None);
        let verdict = outcome.integrity.unwrap();
        assert!(
            verdict.is_clean() && verdict.expected > 10,
            "{line}: {verdict:?}"
        );
        assert_eq!(outcome.totals.received, outcome.totals.sent);
        assert_eq!(outcome.totals.confirmed, outcome.totals.sent);
        assert_eq!(outcome.end_to_end.unwrap().count, outcome.totals.sent);
    }
}

#[test]
fn a_lost_message_is_a_lost_call_and_calling_goes_on() {
    let outcome = relayed("--timeout 0.1", Some((Fault::Lose, 10)));
    let verdict = outcome.integrity.unwrap();
    assert!(verdict.lost >= 2 && !verdict.is_clean(), "{verdict:?}");
    assert!(outcome.totals.received > 10, "{:?}", outcome.totals);
}

#[test]
fn a_duplicated_message_is_noticed() {
    let verdict = relayed("", Some((Fault::Duplicate, 5))).integrity.unwrap();
    assert!(verdict.duplicated > 0 && verdict.lost == 0, "{verdict:?}");
}

#[test]
fn what_is_marked_as_redelivered_is_no_duplicate() {
    // Requests too: their servers answer again.
    let outcome = relayed("--callers 3 --servers 2", Some((Fault::Redeliver, 5)));
    let verdict = outcome.integrity.unwrap();
    assert!(verdict.is_clean() && verdict.redelivered > 0, "{verdict:?}");
}

#[test]
fn calls_on_a_schedule_are_all_made_and_timed_from_when_they_were_due() {
    let outcome = relayed("--rate 200 --callers 4", Some((Fault::Stall, 25)));
    assert_eq!((outcome.due, outcome.totals.received), (Some(200), 200));
    // Each caller stands still twice for 0.3 s: most of its calls are late.
    let calls = outcome.end_to_end.unwrap();
    assert!(calls.p50_us > 10_000.0, "{calls:?}");
}

#[test]
fn handler_delays_each_reply() {
    let outcome = relayed("--handler-ms 20", None);
    assert!(outcome.integrity.unwrap().is_clean());
    assert!((1..=50).contains(&outcome.totals.received));
    assert!(outcome.end_to_end.unwrap().p50_us >= 20_000.0);
}

#[test]
fn bulk_load_runs_beside_the_calls() {
    let outcome = relayed("--bulk 1 --rate 50", None);
    assert_eq!(outcome.failure, None);
    assert!(outcome.integrity.unwrap().is_clean() && outcome.bulk_per_s > Some(0.0));
}

#[test]
fn floor_answers_every_call_on_one_node_and_on_three() {
    let folder = tempfile::tempdir().unwrap();
    for nodes in [1, 3] {
        let (addresses, failures) = crate::floor::start(nodes, folder.path()).unwrap();
        let uris = Vec::from_iter(addresses.iter().map(|address| format!("amqp://{address}")));
        for load in ["", "--callers 8 --servers 3 --durable --size 100k"] {
            let line = format!("--uri {} --time 0.2 --warmup 0 {load}", uris.join(","));
            let plan = RpcPlan::take(&mut Flags::new(Flags::from_line(&line))).unwrap();
            let outcome = run(&plan, &Broker::default(), false).unwrap();
            let verdict = outcome.integrity.unwrap();
            assert!(
                verdict.is_clean() && verdict.expected > 0,
                "{line}: {verdict:?}"
            );
            assert_eq!(outcome.totals.confirmed, outcome.totals.sent);
        }
        assert!(failures.try_recv().is_err());
    }
}
