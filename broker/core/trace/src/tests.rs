//! Tests of watches, the event ring and the merging of events from several nodes.

use std::collections::BTreeMap;

use leveret_amqp_codec::{BasicProperties, ShortStr};
use leveret_queue::{EntryBuilder, NewMessage};

use super::event::{Client, Event, EventKind, Ids};
use super::ring::{EVENTS_MAX, RATE_MAX, Ring};
use super::timeline::{QueueName, Timeline};
use super::watch::WatchRequest;
use super::*;

fn properties(id: &str) -> Vec<u8> {
    BasicProperties {
        message_id: Some(ShortStr::try_from(id).unwrap()),
        ..BasicProperties::default()
    }
    .to_bytes()
}

fn request(message_id: Option<&str>, queue: Option<&str>) -> WatchRequest {
    WatchRequest {
        number: 1,
        vhost: "/".to_owned(),
        message_id: message_id.map(str::to_owned),
        queue: queue.map(str::to_owned),
        seconds: 10,
        ..WatchRequest::default()
    }
}

/// An entry that enqueues one message per id into `queue`.
fn entry(queue: QueueId, ids: &[&str]) -> Arc<EntryBuf> {
    let mut builder = EntryBuilder::with_capacity(256);
    for id in ids {
        let message = NewMessage {
            exchange: b"",
            routing_key: b"q",
            properties: &properties(id),
            body: &[b"x"],
            persistent: true,
            expiration_ms: None,
            priority: 0,
            time_ms: 0,
        };
        builder.enqueue(&[queue], &message, true);
    }
    builder.finish(None)
}

#[test]
fn only_watched_messages_are_recorded() {
    let tracing = Tracing::default();
    assert_eq!((tracing.epoch(), tracing.has_watches()), (0, false));
    assert!(tracing.tap("/", "c", None).is_none());
    tracing.watch(&request(Some("a"), None), None, 1000);
    assert!(tracing.has_watches() && tracing.epoch() > 0);
    tracing.entry(
        GroupId(3),
        Some(7),
        &entry(QueueId(5), &["b", "a", "c"]),
        1001,
    );
    let all = tracing.all();
    let [event] = &all[..] else {
        panic!("{all:?}");
    };
    assert_eq!(event.ids.message_id.as_deref(), Some("a"));
    let logged = EventKind::Logged {
        group: GroupId(3),
        index: Some(7),
        queue: QueueId(5),
        seq: 1,
    };
    assert_eq!(event.what, logged);
    // A removal is recorded only if it covers a watched message.
    tracing.removed(QueueId(5), (5, 2), 0, None, 1002);
    tracing.removed(QueueId(6), (0, 9), 0, None, 1002);
    assert_eq!(tracing.all().len(), 1);
    tracing.removed(QueueId(5), (0, 2), 2, Some(9), 1002);
    let last = tracing.all().pop().unwrap();
    assert!(matches!(last.what, EventKind::Gone { why, .. } if why == "expired"));
}

#[test]
fn watch_expires() {
    let tracing = Tracing::default();
    tracing.watch(&request(None, Some("q")), Some(QueueId(5)), 1000);
    let tap = tracing.tap("/", "c", None).unwrap();
    assert!(tap.wants(1000, &properties("x"), |name| name == "q"));
    assert!(!tap.wants(1000, &properties("x"), |name| name == "r"));
    assert!(!tap.wants(11_000, &properties("x"), |name| name == "q"));
    assert!(tracing.tap("other", "c", None).is_none());
    let epoch = tracing.epoch();
    tracing.tick(10_999);
    assert!(tracing.has_watches());
    tracing.tick(11_000);
    assert!(!tracing.has_watches() && tracing.epoch() > epoch);
}

#[test]
fn watches_and_events_are_bounded() {
    let tracing = Tracing::default();
    for number in 0..100 {
        let request = WatchRequest {
            number,
            ..request(None, None)
        };
        tracing.watch(&request, None, 1000);
    }
    assert_eq!(tracing.active_watches(1000).len(), WATCHES_MAX);
    let ring = Ring::default();
    let what = |seq| EventKind::Logged {
        group: GroupId(1),
        index: None,
        queue: QueueId(1),
        seq,
    };
    for second in 0..10 {
        for n in 0..u64::from(RATE_MAX) + 5 {
            ring.push(second * 1000, Ids::default(), what(n));
        }
    }
    let mut page = ring.page(0);
    assert_eq!(page.passed_over, 50);
    let mut count = 0;
    while !page.events.is_empty() {
        count += page.events.len();
        page = ring.page(page.next);
    }
    assert_eq!(count, EVENTS_MAX);
    // A restarted node numbers its events from 1 again.
    assert!(!ring.page(u64::MAX).events.is_empty());
}

#[test]
fn events_of_all_nodes_merge_into_one_timeline() {
    let ids = Ids {
        message_id: Some("a".to_owned()),
        ..Ids::default()
    };
    let client = Client {
        vhost: "/".to_owned(),
        ..Client::default()
    };
    let event = |number, ids: &Ids, what| Event {
        number,
        at_ms: 5,
        ids: ids.clone(),
        what,
    };
    let logged = |queue, seq| EventKind::Logged {
        group: GroupId(1),
        index: Some(4),
        queue,
        seq,
    };
    let gone = |first, count| EventKind::Gone {
        queue: QueueId(7),
        first,
        count,
        why: "acked".to_owned(),
        index: Some(5),
    };
    let published = EventKind::Published {
        client,
        exchange: "x".to_owned(),
        routing_keys: vec!["k".to_owned()],
        queues: vec!["q".to_owned()],
        more_queues: 0,
        bytes: 1,
        transaction: false,
    };
    let none = Ids::default();
    let seen = vec![
        ("n2".to_owned(), event(9, &none, gone(1, 5))),
        ("n2".to_owned(), event(10, &none, gone(6, 5))),
        ("n1".to_owned(), event(2, &ids, logged(QueueId(7), 3))),
        // This queue is in another virtual host.
        ("n1".to_owned(), event(3, &ids, logged(QueueId(8), 3))),
        ("n3".to_owned(), event(1, &ids, published)),
    ];
    let mut timeline = Timeline::default();
    let name = |vhost: &str| QueueName {
        vhost: vhost.to_owned(),
        name: "q".to_owned(),
    };
    timeline.add_queue_names(BTreeMap::from([
        (QueueId(7), name("/")),
        (QueueId(8), name("other")),
    ]));
    let picked = timeline.select(&request(Some("a"), None), seen);
    let words: Vec<_> = picked
        .iter()
        .map(|(node, event)| (node.as_str(), timeline.describe(&event.what, true).0))
        .collect();
    assert_eq!(
        words,
        [("n3", "published"), ("n1", "logged"), ("n2", "gone")]
    );
    let text = timeline.describe(&picked[2].1.what, true).1;
    assert_eq!(text, "q #1 and 4 behind it: acked or moved, entry 5");
}

#[test]
fn queue_deletion_is_reported_once() {
    let tracing = Tracing::default();
    tracing.watch(&request(Some("a"), None), None, 1000);
    tracing.entry(GroupId(3), Some(7), &entry(QueueId(5), &["a", "a"]), 1001);
    tracing.removed(QueueId(5), (0, 1), 0, Some(8), 1002);
    tracing.queue_deleted(QueueId(6), 1003);
    tracing.queue_deleted(QueueId(5), 1003);
    tracing.queue_deleted(QueueId(5), 1004);
    let seen: Vec<_> = tracing
        .all()
        .into_iter()
        .map(|e| ("n".to_owned(), e))
        .collect();
    let mut timeline = Timeline::default();
    let picked = timeline.select(&request(Some("a"), None), seen);
    let told: Vec<&str> = picked
        .iter()
        .map(|(_, e)| timeline.describe(&e.what, true).0)
        .collect();
    assert_eq!(told, ["logged", "logged", "gone", "gone"]);
    assert_eq!(
        timeline.describe(&picked[3].1.what, true).1,
        "(deleted queue 5): queue deleted"
    );
}

#[test]
fn event_of_another_release_is_skipped() {
    let text =
        r#"{"number":1,"at_ms":5,"event":"came_back","queue":7,"seq":1,"times":9,"index":3}"#;
    let event: Event = serde_json::from_str(text).unwrap();
    let seen = vec![("old".to_owned(), event)];
    assert_eq!(Timeline::default().select(&request(None, None), seen), []);
}
