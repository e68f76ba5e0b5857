use leveret_amqp_codec::{BasicProperties, FieldTable, FieldValue};
use miniz_oxide::deflate::compress_to_vec_zlib;
use serde_json::{Value as Json, json};

use super::*;
use crate::SECOND;
use crate::fuzzing::fuzz_message;

/// Encoded properties and a body.
pub(crate) type Encoded = (Vec<u8>, Vec<u8>);

/// Encodes the three properties of a call. Any other member becomes a header.
pub(crate) fn properties(members: Json) -> Vec<u8> {
    let (mut all, mut headers) = (BasicProperties::default(), FieldTable::default());
    for (name, value) in members.as_object().unwrap() {
        let text = value.as_str().map(|text| text.try_into().unwrap());
        match (name.as_str(), value) {
            ("correlation_id", _) => all.correlation_id = text,
            ("reply_to", _) => all.reply_to = text,
            ("expiration", _) => all.expiration = text,
            (name, Json::Bool(flag)) => headers.insert(name, FieldValue::Bool(*flag)),
            (name, Json::Number(n)) => headers.insert(name, n.as_i64().unwrap()),
            (name, value) => headers.insert(name, value.as_str().unwrap()),
        }
    }
    all.headers = Some(headers);
    all.to_bytes()
}

/// A message of oslo.messaging with a timeout of 60 s.
pub(crate) fn envelope(message: impl ToString) -> Encoded {
    let body = format!(
        r#"{{"oslo.version": "2.0", "oslo.message": {}}}"#,
        json!(message.to_string())
    );
    (
        properties(json!({"expiration": "60000"})),
        body.into_bytes(),
    )
}

pub(crate) fn message<'a>(routing_key: &'a str, (properties, body): &'a Encoded) -> Message<'a> {
    Message {
        exchange: b"",
        routing_key: routing_key.as_bytes(),
        properties,
        body,
    }
}

fn compressed((_, body): Encoded) -> Encoded {
    let members = json!({"expiration": "60000", "compression": "application/x-gzip"});
    (properties(members), compress_to_vec_zlib(&body, 1))
}

#[track_caller]
fn assert_reads(encoded: &Encoded, expected: Reading<'_>) {
    assert_eq!(
        read(message("key", encoded), Depth::Full, &mut Vec::new()),
        expected
    );
}

fn field(text: &str) -> Field<'_> {
    text.as_bytes().into()
}

fn reply(status: Status) -> Reading<'static> {
    Reading::Reply {
        id: field("id"),
        status,
    }
}

fn call() -> Encoded {
    envelope(
        r#"{"method": "p\u00efng", "args": {"method": "no", "_msg_id": "no\\", "x": [NaN, "}\""]}, "_msg_id": "id", "_reply_q": "reply_1", "_timeout": 2.5, "_context_auth_token": "secret", "_context_request_id": "req-1"}"#,
    )
}

fn failure(class: &str) -> Encoded {
    let exception = json!({"args": ["\"secret\\"], "class": class}).to_string();
    envelope(json!({"result": null, "failure": exception, "ending": true, "_msg_id": "id"}))
}

fn celery_result(status: &str) -> Encoded {
    let body = format!(
        r#"{{"task_id": "id", "status": "{status}", "result": {{"exc_type": "KeyError"}}}}"#
    );
    (
        properties(json!({"correlation_id": "id"})),
        body.into_bytes(),
    )
}

#[test]
fn oslo_call_is_read_from_the_top_level_also_if_compressed() {
    for encoded in [call(), compressed(call())] {
        let request = Request {
            id: field("id"),
            reply_to: field("reply_1"),
            method: field("pïng"),
            request_id: Some(field("req-1")),
            timeout_us: Some(60 * SECOND),
            heartbeat_timeout_us: Some(2_500_000),
            has_unique_id: true,
            may_reply_elsewhere: false,
            is_retry: false,
        };
        assert_reads(&encoded, Reading::Request(request));
    }
}

#[test]
fn oslo_replies_heartbeats_and_notifications_differ() {
    for (ending, status) in [(true, Status::Done), (false, Status::Heartbeat)] {
        let members = json!({"result": {"failure": "no"}, "failure": null, "ending": ending, "_msg_id": "id"});
        assert_reads(&envelope(members), reply(status));
    }
    assert_reads(
        &failure("NotFound"),
        reply(Status::Failed(Some("NotFound".into()))),
    );
    assert_reads(&failure("password is x"), reply(Status::Failed(None)));
    assert_reads(&envelope(json!({"event_type": "boot"})), Reading::Unrelated);
}

#[test]
fn search_past_the_payload_is_not_misled_by_it() {
    let cast = envelope(r#"{"method": "m", "args": {"_msg_id": "no", "_reply_q": "no"}}"#);
    assert_reads(&cast, Reading::Cast { method: field("m") });
    let decoy = r#"{"failure": "no", "ending": true, "_msg_id": "no"}"#;
    for members in [
        r#""failure": null, "ending": true"#,
        r#""ending": true, "failure": null"#,
        r#""ending": true"#,
    ] {
        let encoded = envelope(format!(
            r#"{{"result": {decoy}, {members}, "_msg_id": "id"}}"#
        ));
        assert_reads(&encoded, reply(Status::Done));
    }
}

#[test]
fn celery_tasks_and_results_are_read() {
    let mut members = json!({"correlation_id": "id", "reply_to": "r", "task": "add", "expiration": "5", "expires": "2027"});
    let request = Request {
        id: field("id"),
        reply_to: field("r"),
        method: field("add"),
        may_reply_elsewhere: true,
        has_unique_id: true,
        ..Request::default()
    };
    assert_reads(
        &(properties(members.clone()), Vec::new()),
        Reading::Request(request),
    );
    members["ignore_result"] = json!(true);
    assert_reads(
        &(properties(members), Vec::new()),
        Reading::Cast {
            method: field("add"),
        },
    );
    assert_reads(&celery_result("STARTED"), reply(Status::Heartbeat));
    assert_reads(&celery_result("SUCCESS"), reply(Status::Done));
    assert_reads(
        &celery_result("FAILURE"),
        reply(Status::Failed(Some("KeyError".into()))),
    );
}

#[test]
fn only_a_final_state_ends_a_celery_task() {
    let read = |body: Vec<u8>, status| {
        let properties = properties(json!({"correlation_id": "id"}));
        assert_reads(&(properties, body), reply(status));
    };
    for state in [r#""RETRY""#, r#""PROGRESS""#, r#""UPLOADING""#, "null"] {
        for bytes in [0, 1000, BODY_BYTES_MAX] {
            let meta = "f".repeat(bytes);
            let body = format!(
                r#"{{"status": {state}, "result": "{meta}", "traceback": null, "task_id": "id"}}"#
            );
            read(body.into_bytes(), Status::Heartbeat);
        }
    }
    read(br#"{"status": "ok", "task_id": 1}"#.to_vec(), Status::Done);
    for (state, status) in [
        ("SUCCESS", Status::Done),
        ("FAILURE", Status::Failed(None)),
        ("WORKING", Status::Heartbeat),
    ] {
        let pickle: &[u8] = b"\x80\x04}\x94(\x8c\x06status\x94\x8c\x07";
        for start in [pickle, b"\x86\xa6status\xa7"] {
            let body = [start, state.as_bytes(), b"result traceback task_id"].concat();
            read(body, status.clone());
        }
    }
}

#[test]
fn reply_may_repeat_its_address() {
    let copied = properties(json!({"correlation_id": "id", "reply_to": "/queues/key"}));
    assert_reads(&(copied, Vec::new()), reply(Status::Done));
}

#[test]
fn truncated_huge_and_overly_compressed_bodies_are_unreadable() {
    let (plain, body) = call();
    for length in 7..body.len() - 2 {
        assert_reads(
            &(plain.clone(), body[..length].to_vec()),
            Reading::Unreadable,
        );
    }
    let padded = |bytes| envelope(json!({"method": "m", "args": "x".repeat(bytes)}));
    assert_reads(&padded(BODY_BYTES_MAX), Reading::Unreadable);
    assert_reads(&compressed(padded(1 << 18)), Reading::Unreadable);
    assert_reads(
        &(
            properties(json!({"compression": "application/x-bz2"})),
            body,
        ),
        Reading::Unreadable,
    );
}

fn random_text(random: &mut fastrand::Rng) -> String {
    let pieces = [
        "\\", "\"", "{", "}", "]", ",", ":", "\n", "é", "method", "_msg_id",
    ];
    (0..random.usize(..6))
        .map(|_| pieces[random.usize(..pieces.len())])
        .collect()
}

fn random_value(random: &mut fastrand::Rng, depth: u32) -> Json {
    match random.u32(..if depth == 0 { 2 } else { 5 }) {
        0 => json!(random.f64()),
        1 => json!(random_text(random)),
        2 => json!(random_value(random, depth - 1).to_string()),
        3 => (0..random.usize(..3))
            .map(|_| random_value(random, depth - 1))
            .collect(),
        _ => (0..random.usize(..3))
            .map(|_| (random_text(random), random_value(random, depth - 1)))
            .collect(),
    }
}

#[test]
fn method_is_found_among_any_arguments() {
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..3000 {
        let method = random_text(&mut random);
        let cast = json!({"args": random_value(&mut random, 4), "method": method, "version": random_value(&mut random, 2)});
        assert_reads(
            &envelope(cast),
            Reading::Cast {
                method: field(&method),
            },
        );
    }
}

#[test]
fn mutated_messages_pass_the_fuzz_check() {
    let task = properties(
        json!({"correlation_id": "id", "reply_to": "r", "task": "add", "expiration": "5"}),
    );
    let seeds = [
        call(),
        compressed(call()),
        envelope(
            r#"{"method": "m", "args": {"a": [1]}, "_msg_id": "id", "_reply_q": "r", "_timeout": 1}"#,
        ),
        envelope(r#"{"result": {"a": [1]}, "failure": null, "ending": true, "_msg_id": "id"}"#),
        failure("Error"),
        celery_result("FAILURE"),
        (task, call().1),
    ];
    let mut random = fastrand::Rng::with_seed(2);
    for (properties, body) in seeds.iter().cycle().take(20_000) {
        let mut data = [&[properties.len() as u8][..], properties, body].concat();
        for _ in 0..random.usize(1..4) {
            let at = random.usize(..data.len());
            let end = data.len().min(at + random.usize(1..20));
            match random.u8(..4) {
                0 => data[at] = random.u8(..),
                1 => data.insert(at, b"\\\"{}[],:"[random.usize(..8)]),
                2 => drop(data.drain(at..end)),
                _ => {
                    let repeated = data[at..end].repeat(random.usize(..60));
                    data.splice(at..at, repeated);
                }
            }
        }
        fuzz_message(&data);
    }
}
