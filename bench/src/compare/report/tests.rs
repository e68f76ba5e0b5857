use super::loads::Sent;
use super::*;
use serde_json::json;

fn record(broker: &str, round: usize, rate: f64, cpu: f64, lost: u64) -> Record {
    let integrity = json!({"lost": lost, "duplicated": 0, "reordered": 0, "misrouted": 0,
            "corrupted": 0});
    Record {
        broker: broker.into(),
        scenario: "s".into(),
        command: "run --size 16 --durable --persistent --confirm-window 1".into(),
        round,
        report: json!({"outcome": {"rate_per_s": rate, "broker_cpu_per_million": cpu,
                "integrity": integrity}}),
        error: None,
        left_out: None,
    }
}

#[test]
fn medians_spreads_ratios_and_faults() {
    let mut records = vec![
        Record::about("A", "1", "", ["synced", ""]),
        Record::about("B", "2", "", ["", ""]),
    ];
    for (round, rate) in [3000.0, 1000.0, 2000.0].into_iter().enumerate() {
        records.push(record("A", round, rate, 2.0, 0));
        records.push(record("B", round, 500.0, 8.0, u64::from(round == 1)));
    }
    let text = markdown(&records, &[], "");
    assert!(
        text.contains(
            "| s | A | 3 | after answers | synced | 2,000 (1,000–3,000) | 4.00× | 2.00 | 4.00× |"
        ),
        "{text}"
    );
    assert!(
        text.contains("| s | B | 3 | after answers |  | 500 | 1.00× | 8.00 | 1.00× |"),
        "{text}"
    );
    assert_eq!(text.matches("FAULTY").count(), 1, "{text}");
    assert_eq!(text.matches("| clean |").count(), 1, "{text}");
}

#[test]
fn a_backlog_has_its_confirms_and_its_verdicts() {
    let of = |broker: &str, unconfirmed: u64| Record {
        command: "backlog --durable --persistent --confirm-window 10 --drain-all".into(),
        report: json!({
            "fill": {"rate_per_s": 10.0, "integrity": {"unconfirmed": unconfirmed}},
            "drain": {"rate_per_s": 20.0, "integrity": {"expected": 5}},
        }),
        ..record(broker, 0, 0.0, 0.0, 0)
    };
    let about = Record::about("A", "1", "", ["synced", ""]);
    let text = markdown(&[about, of("A", 0), of("B", 4)], &[], "");
    let rows = [
        "| s | fill, msg/s | A | synced | 10.0 | 1.00× |  | clean |",
        "| s | drain, msg/s | A |  | 20.0 | 1.00× |  | clean |",
        "| s | fill, msg/s | B |  | 10.0 | 1.00× |  | FAULTY: 4 unconfirmed |",
    ];
    assert!(rows.iter().all(|row| text.contains(row)), "{text}");
}

#[test]
fn what_a_message_waits_for_is_told() {
    assert_eq!(Sent::of("rpc --rate 10"), Sent::Scheduled);
    assert_eq!(Sent::of("rpc"), Sent::Answered);
    assert_eq!(Sent::of("run --confirm-window 1"), Sent::Answered);
    let bounded = Sent::of("run --confirm-window 0 --under-way 10k");
    assert_eq!(bounded, Sent::Bounded);
    assert_eq!(Sent::of("run --size 16"), Sent::Unbounded);
}

#[test]
fn what_a_signal_ended_is_marked() {
    let whole = [Record::about("A", "1", "", ["", ""])];
    assert!(!markdown(&whole, &[], "").contains("Incomplete"));
    let ended = [&whole[..], &[Record::incomplete("a signal came")]].concat();
    let text = markdown(&ended, &[], "");
    assert!(text.contains("**Incomplete: a signal came.**"), "{text}");
    assert!(!text.contains("- Machine"), "{text}");
}

#[test]
fn churn_has_its_limit_and_its_verdict() {
    let row = |faults: u64| {
        json!({"rows": [{"kind": "queues", "per_s": 5000.0, "faults": faults,
                "latency": {"p50_us": 200.0, "p99_us": 400.0}}]})
    };
    let churn = |broker: &str, report: serde_json::Value| Record {
        command: "churn --time 3".into(),
        report,
        ..record(broker, 0, 0.0, 0.0, 0)
    };
    let trip = json!({"round_trip": {"p50_us": 20.0}});
    let records = [
        churn("A", row(0)),
        churn("B", row(1)),
        churn("limit: round trip", trip),
    ];
    let text = markdown(&records, &[], "");
    let wanted = "| queues | A | 5,000 |  | 200 | 400 | round trip 20.0 % |  |  | clean |";
    assert!(text.contains(wanted), "{text}");
    assert!(text.contains("| FAULTY: 1 |"), "{text}");
}

#[test]
fn a_round_trip_has_its_latencies_and_is_explained() {
    let mut trip = record("limit: round trip", 0, 0.0, 0.0, 0);
    trip.report = json!({"rate_per_s": 50_000.0, "round_trip": {"p50_us": 19.0, "p99_us": 31.0}});
    let mut broker = record("A", 0, 5000.0, 2.0, 0);
    broker.report["outcome"]["confirm"] = json!({"p50_us": 190.0, "p99_us": 400.0});
    let text = markdown(&[broker.clone(), trip.clone()], &[], "");
    assert!(text.contains("| 190 | 400 | round trip 10.0 % |"), "{text}");
    // A call takes two.
    broker.report["outcome"]["end_to_end"] = json!({"p50_us": 380.0, "p99_us": 500.0});
    broker.command = "rpc".into();
    let calls = markdown(&[broker, trip], &[], "");
    assert!(
        calls.contains("| 380 | 500 | round trip 10.0 % |"),
        "{calls}"
    );
    let row = text
        .lines()
        .find(|l| l.starts_with("| s | limit: round trip |"));
    assert!(
        row.is_some_and(|row| row.contains("| 19.0 | 31.0 |")),
        "{text}"
    );
    assert!(text.contains("- limit: round trip: "), "{text}");
}
