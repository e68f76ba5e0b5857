//! Whole runs against the relay: clean ones, and one for each fault that the verdict must find.

use std::net::TcpListener;
use std::sync::Arc;
use std::thread;

use super::plan::Plan;
use super::quiet_client::QuietClient;
use super::session::{Ledger, run};
use super::watch::Outcome;
use crate::flags::Flags;
use crate::integrity::Verdict;
use crate::relay::{Fault, Relay, STALL};
use crate::stats::procfs::Broker;

const MESSAGES: u64 = 20_000;
const EVERY: u64 = 997;

/// Runs `line` against a relay that commits `fault` every [`EVERY`] messages.
fn relayed(line: &str, fault: Option<Fault>) -> Outcome {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let relay = Relay::new(fault.map(|f| (f, EVERY)));
    thread::spawn(move || Arc::new(relay).serve(&listener));
    let line = format!("--uri amqp://{address} --messages {MESSAGES} --drain 1 {line}");
    let mut flags = Flags::new(Flags::from_line(&line));
    let plan = Plan::take(&mut flags).unwrap();
    flags.finish().unwrap();
    run(&plan, &Broker::default(), &mut Ledger::new(&plan), false).unwrap()
}

fn verdict(line: &str, fault: Fault) -> Verdict {
    let verdict = relayed(line, Some(fault)).integrity.unwrap();
    assert_eq!(verdict.expected + verdict.refused, MESSAGES);
    verdict
}

fn clean(expected: u64) -> Verdict {
    Verdict {
        expected,
        ..Verdict::default()
    }
}

#[test]
fn clean_runs_of_many_shapes_are_clean() {
    for line in [
        "",
        "--confirm-window 1 --messages 500",
        "--confirm-window 100 --ack-every 1 --prefetch 50 --size 1024 --verify-body",
        "--producers 5 --consumers 3 --queues 7 --confirm-window 10 --ack-every 5 --size 100",
        "--threads 1 --size 300000 --messages 50 --verify-body",
        "--rate 40000 --producers 3 --confirm-window 1000",
        "--size 16 --threads 4 --producers 4 --consumers 4",
    ] {
        let outcome = relayed(line, None);
        let verdict = outcome.integrity.unwrap();
        assert_eq!(verdict, clean(outcome.totals.sent), "{line}");
        assert_eq!(outcome.totals.received, outcome.totals.sent, "{line}");
        assert!(outcome.totals.sent > 0, "{line}");
        if line.contains("confirm") {
            assert_eq!(outcome.totals.confirmed, outcome.totals.sent, "{line}");
            assert_eq!(
                outcome.confirm.unwrap().count,
                outcome.totals.sent,
                "{line}"
            );
        }
        assert_eq!(
            outcome.end_to_end.unwrap().count,
            outcome.totals.sent,
            "{line}"
        );
    }
}

#[test]
fn a_losing_broker_is_found_out() {
    let lost = MESSAGES / EVERY;
    assert_eq!(
        verdict("", Fault::Lose),
        Verdict {
            lost,
            ..clean(MESSAGES)
        }
    );
}

#[test]
fn a_duplicating_broker_is_found_out() {
    let duplicated = MESSAGES / EVERY;
    assert_eq!(
        verdict("", Fault::Duplicate),
        Verdict {
            duplicated,
            ..clean(MESSAGES)
        }
    );
}

#[test]
fn a_reordering_broker_is_found_out() {
    let reordered = MESSAGES / EVERY;
    let found = verdict("--confirm-window 100", Fault::Swap);
    assert_eq!(
        found,
        Verdict {
            reordered,
            ..clean(MESSAGES)
        }
    );
}

#[test]
fn a_corrupting_broker_is_found_out() {
    let found = verdict("--size 100 --verify-body", Fault::Corrupt);
    let spoilt = MESSAGES / EVERY;
    assert_eq!(
        found,
        Verdict {
            corrupted: spoilt,
            lost: spoilt,
            ..clean(MESSAGES)
        }
    );
}

#[test]
fn nacked_messages_are_refused_and_not_lost() {
    let refused = MESSAGES / EVERY;
    let found = verdict("--confirm-window 100", Fault::Nack);
    assert_eq!(
        found,
        Verdict {
            refused,
            ..clean(MESSAGES - refused)
        }
    );
}

#[test]
fn redelivered_messages_are_counted_and_no_fault() {
    let redelivered = MESSAGES / EVERY;
    let found = verdict("--confirm-window 100", Fault::Redeliver);
    assert_eq!(
        found,
        Verdict {
            redelivered,
            ..clean(MESSAGES)
        }
    );
}

#[test]
fn missing_confirms_are_found_out() {
    let unconfirmed = MESSAGES / EVERY;
    let found = verdict("--confirm-window 100", Fault::Forget);
    assert_eq!(
        found,
        Verdict {
            unconfirmed,
            ..clean(MESSAGES)
        }
    );
    // Where nothing is consumed it is all that can be judged.
    let outcome = relayed("--confirm-window 100 --consumers 0", Some(Fault::Forget));
    assert_eq!(outcome.integrity.unwrap().unconfirmed, unconfirmed);
}

#[test]
fn a_window_that_is_never_confirmed_does_not_hold_the_run_up_for_ever() {
    let outcome = relayed("--confirm-window 10", Some(Fault::Forget));
    assert_eq!(outcome.integrity.unwrap().unconfirmed, 10);
    assert!(outcome.totals.sent < MESSAGES);
}

#[test]
fn no_more_is_under_way_than_may_be() {
    // The relay stands still after each 997 messages, and then producers do.
    let line = "--under-way 50 --messages 2000 --size 1024";
    let outcome = relayed(line, Some(Fault::Stall));
    assert_eq!(outcome.integrity.unwrap(), clean(2000));
    let fanout = relayed("--under-way 50 --producers 3 --messages 2000", None);
    assert_eq!(fanout.integrity.unwrap(), clean(2000));
}

#[test]
fn what_another_process_filled_is_known() {
    for line in [
        "--producers 2 --queues 3",
        "--producers 3 --queues 2",
        "--producers 2 --queues 7 --messages 1001",
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || Arc::new(Relay::new(None)).serve(&listener));
        let line = format!("--uri amqp://{address} --messages 1000 --consumers 0 {line}");
        let plan = Plan::take(&mut Flags::new(Flags::from_line(&line))).unwrap();
        let mut ledger = Ledger::new(&plan);
        run(&plan, &Broker::default(), &mut ledger, false).unwrap();
        let sent = |ledger: &Ledger| ledger.sent.iter().map(|s| s.sent).collect::<Vec<_>>();
        assert_eq!(sent(&ledger), sent(&Ledger::filled(&plan)), "{line}");
    }
}

#[test]
fn a_rate_is_kept() {
    let outcome = relayed("--rate 10000 --messages 5000", None);
    assert!(
        (0.45..0.6).contains(&outcome.elapsed_s),
        "{}",
        outcome.elapsed_s
    );
}

#[test]
fn what_a_stall_delays_is_sent_late_and_timed_from_when_it_was_due() {
    // The stall begins 3 ms before the end.
    let line = "--rate 1000 --time 1 --confirm-window 1";
    let outcome = relayed(line, Some(Fault::Stall));
    assert_eq!((outcome.due, outcome.totals.sent), (Some(1000), 1000));
    let slowest_us = outcome.confirm.unwrap().max_us;
    assert!(slowest_us >= STALL.as_micros() as f64, "{slowest_us}");
}

#[test]
fn a_broken_connection_ends_the_run_with_its_figures() {
    let outcome = relayed("--confirm-window 100", Some(Fault::HangUp));
    assert!(outcome.failure.is_some());
    assert!(outcome.totals.received > 0 && outcome.integrity.is_some());
}

#[test]
fn what_others_sent_is_not_judged() {
    assert_eq!(relayed("--producers 0 --drain 0.1", None).integrity, None);
}

/// Runs a load of at most 5 messages beside a quiet client of about 100.
fn beside_quiet_client(fault: Option<(Fault, u64)>) -> Outcome {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || Arc::new(Relay::new(fault)).serve(&listener));
    let line = "--time 0.2 --rate 20 --quiet-client 500 --bulk-share";
    let mut flags = Flags::new(Flags::from_line(&format!("--uri amqp://{address} {line}")));
    let plan = Plan::take(&mut flags).unwrap();
    let client = QuietClient::take(&mut flags, &plan).unwrap().unwrap();
    client.beside(&plan, &Broker::default(), false).unwrap()
}

#[test]
fn quiet_client_is_measured_apart_from_the_load() {
    let outcome = beside_quiet_client(None);
    assert_eq!(outcome.fault(), None);
    assert!(outcome.totals.received <= 5);
    let quiet = outcome.quiet_client.unwrap();
    assert!((99..=101).contains(&quiet.confirm.unwrap().count));
    assert!(quiet.bulk_share.unwrap() > 0.0);
}

#[test]
fn fault_of_the_quiet_client_fails_the_run() {
    let outcome = beside_quiet_client(Some((Fault::Duplicate, 11)));
    assert!(outcome.failure.unwrap().starts_with("quiet client"));
}
