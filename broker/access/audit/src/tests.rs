use std::path::Path;

use serde_json::json;

use crate::trail::{FILE, LINES_MAX};
use crate::*;

fn open(dir: &Path) -> Trail {
    Trail::open("n", dir)
}

fn origin() -> Origin {
    Origin::new(Via::Http, "ann", "here")
}

fn add(trail: &Trail, action: Action, result: Verdict) {
    trail.record(origin(), action, result, "");
    while !trail.wait_written() {}
}

fn actions(trail: &Trail) -> Vec<String> {
    let entries = trail.list(&Query::default()).into_iter();
    entries.map(|entry| entry.action).collect()
}

#[test]
fn floods_are_bounded_and_displace_no_other_change() {
    let dir = tempfile::tempdir().unwrap();
    let trail = open(dir.path());
    add(&trail, Action::named("add_user"), Verdict::Ok);
    for round in 0..8 {
        for _ in 0..500 {
            trail.record(
                origin(),
                Action::on_queue("purge", "/", "q"),
                Verdict::Ok,
                "",
            );
            trail.record(origin(), Action::named("x"), Verdict::Refused, "");
        }
        add(
            &trail,
            Action::named(&round.to_string().repeat(9999)),
            Verdict::Failed,
        );
    }
    let kept = actions(&open(dir.path()));
    assert_eq!((kept.len(), kept[0].as_str()), (2001, "add_user"));
    assert!(kept == actions(&trail) && kept.iter().all(|it| it.len() < 300));
    let text = std::fs::read_to_string(dir.path().join(FILE)).unwrap();
    assert!(text.lines().count() <= LINES_MAX);
}

#[test]
fn damaged_lines_cost_no_other_entry() {
    let dir = tempfile::tempdir().unwrap();
    add(&open(dir.path()), Action::named("a"), Verdict::Ok);
    let line = std::fs::read(dir.path().join(FILE)).unwrap();
    let damaged = [b"\xff\0\n", &line[..], &line[..20]].concat();
    std::fs::write(dir.path().join(FILE), damaged).unwrap();
    add(&open(dir.path()), Action::named("b"), Verdict::Ok);
    assert_eq!(actions(&open(dir.path())), ["a", "b"]);
}

#[test]
fn interrupted_request_is_recorded_and_nested_request_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let trail = open(dir.path());
    let begin = |name| Pending::new(&trail, origin(), Action::named(name));
    let mut outer = begin("outer");
    outer.run(|| begin("inner").run(|| note("half")));
    outer.finish_and_wait(Verdict::Ok, "");
    assert_eq!(actions(&trail), ["inner"]);
    let entry = &trail.list(&Query::default())[0];
    assert_eq!((entry.result, &*entry.details), (Verdict::Unknown, "half"));
    assert!(current_origin().is_none());
}

#[test]
fn malformed_uris_lose_their_credentials() {
    for uri in [
        "amqp://u:XX@h",
        "amqp://u:XX/XX@XX XX@h/v",
        "amqp://u:XX?XX@h",
        "amqp://h?password=XX@XX",
        "amqp://h/v&password=XX",
        "amqp://u:XX",
        "amqp:/u:XX@h",
        "u:XX@h amqp://h",
        "amqp://u:XX@a amqp://u:XX@b",
    ] {
        let shown = without_secrets("", &json!({"src-uri": [uri]})).to_string();
        assert!(!shown.contains("XX"), "{shown}");
    }
    let uri = json!("amqps://u:p@[::1]:5671/v?password=p");
    assert_eq!(without_secrets("uri", &uri), "amqps://[::1]:5671/v");
}
