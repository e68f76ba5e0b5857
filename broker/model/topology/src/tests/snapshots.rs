//! Tests of command and snapshot encoding.

use leveret_amqp_codec::FieldValue;
use serde_json::json;

use crate::codec::{COMMAND_VERSION, DecodeError};
use crate::command::{Command, PutVhost, SetGlobalParameter, SetParameter, SetTopicPermissions};
use crate::model::Name;
use crate::snapshot::SnapshotError;
use crate::state::Topology;
use crate::streams::DeclareSuperStream;
use crate::testing::{State, bind, bind_exchange, exchange, policy, queue};

fn furnished() -> State {
    let mut state = State::new();
    state.apply(Command::PutVhost(PutVhost {
        name: Name::from("v"),
        description: "d".to_owned(),
        tags: vec![Name::from("t")],
        default_queue_type: Some(Name::from("quorum")),
        tracing: Some(true),
        protected_from_deletion: Some(true),
        user: Some(Name::from("guest")),
        ..Default::default()
    }));
    state.apply(Command::SetTopicPermissions(SetTopicPermissions {
        user: Name::from("guest"),
        vhost: Name::from("/"),
        exchange: Name::from("topic"),
        write: "^{username}$".to_owned(),
        read: String::new(),
    }));
    state.apply(
        exchange("topic", "topic")
            .durable()
            .arg("alternate-exchange", "hash"),
    );
    state.apply(exchange("hash", "x-consistent-hash").auto_delete());
    state.apply(
        queue("durable")
            .durable()
            .arg("unknown", FieldValue::Double(1.5)),
    );
    state.apply(queue("exclusive").exclusive(u128::MAX));
    state.apply(policy(
        "p",
        "^d",
        json!({"ha-mode": "exactly", "ha-params": 2}),
    ));
    state.apply(bind("topic", "durable", "a.#"));
    state.apply(bind("hash", "durable", "2"));
    state.apply(bind_exchange("topic", "hash", "*"));
    state
}

#[test]
fn snapshot_round_trips() {
    let state = furnished();
    let octets = state.topology.snapshot();
    let restored = Topology::restore(&octets).unwrap();
    restored.check_invariants();
    assert_eq!(restored.snapshot(), octets);
    let durable = restored.queue("/", "durable").unwrap();
    assert_eq!(durable, state.topology.queue("/", "durable").unwrap());
    assert!(durable.mirrored);
    let again = State {
        topology: restored,
        index: state.index,
    };
    for key in ["a.b", "a", "x", ""] {
        assert_eq!(
            again.route("topic", &[key]),
            state.route("topic", &[key]),
            "{key}"
        );
    }
}

#[test]
fn restart_keeps_only_durable_objects() {
    let state = furnished();
    let mut restored = Topology::restore(&state.topology.snapshot()).unwrap();
    restored.drop_transient();
    restored.check_invariants();
    let vhost = restored.vhost("/").unwrap();
    assert_eq!(vhost.queues().len(), 1);
    assert_eq!(vhost.bindings().len(), 1);
    assert!(restored.exchange("/", "hash").is_none());
    assert!(restored.vhost("v").unwrap().tracing());
}

#[test]
fn damaged_snapshots_are_refused() {
    let state = furnished();
    let octets = state.topology.snapshot();
    assert!(matches!(
        Topology::restore(&octets[1..]),
        Err(SnapshotError::Json(_))
    ));
    let mut json: serde_json::Value = serde_json::from_slice(&octets).unwrap();
    let restore = |json: &serde_json::Value| {
        Topology::restore(json.to_string().as_bytes())
            .unwrap_err()
            .to_string()
    };
    json["version"] = 99.into();
    assert_eq!(
        restore(&json),
        "metadata snapshot of version 99, newer than 1"
    );
    json["version"] = 1.into();
    let queues = json["vhosts"][0]["queues"].take();
    json["vhosts"][0]["queues"] = json!([]);
    assert!(restore(&json).contains("a binding of what is not there"));
    json["vhosts"][0]["queues"] = json!([queues[0], queues[0]]);
    assert!(restore(&json).contains("two queues"));
}

#[test]
fn commands_survive_their_encoding() {
    let commands = [
        Command::from(queue("q").exclusive(7).arg("x-expires", 5)),
        Command::Bind(bind("x", "q", "k")),
        Command::SetPolicy(policy("p", "^a", json!({"max-length": 5}))),
    ];
    for command in commands {
        assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    }
}

#[test]
fn depth_limit_keeps_accepted_parameters_decodable() {
    for levels in [1, 32, 33, 100, 123, 126] {
        let value = (0..levels).fold(json!(1), |inner, _| json!([inner]));
        let (name, component) = (Name::from("n"), Name::from("federation-upstream"));
        let commands = [
            Command::SetGlobalParameter(SetGlobalParameter {
                name: name.clone(),
                value: value.clone(),
            }),
            Command::SetParameter(SetParameter {
                vhost: Name::from("/"),
                component,
                name,
                value,
            }),
        ];
        for command in commands {
            let mut state = State::new();
            assert_eq!(state.try_apply(command.clone()).is_ok(), levels <= 32);
            assert!(Topology::restore(&state.topology.snapshot()).is_ok());
            assert!(levels > 32 || Command::decode(&command.encode()).is_ok());
        }
    }
}

#[test]
fn decode_ignores_unknown_fields_and_refuses_newer_versions() {
    let old = json!({"v": 1, "command": {"DeclareQueue": {"vhost": "/", "name": "q", "new": 1}}});
    let decoded = Command::decode(old.to_string().as_bytes()).unwrap();
    assert_eq!(decoded, Command::from(queue("q")));
    let newer = json!({"v": COMMAND_VERSION + 1, "command": {"Unheard": {}}});
    let error = Command::decode(newer.to_string().as_bytes()).unwrap_err();
    assert!(matches!(error, DecodeError::Version(2)));
    assert!(matches!(Command::decode(b"{}"), Err(DecodeError::Json(_))));
}

#[test]
fn restored_super_stream_gives_the_same_snapshot() {
    let mut state = State::new();
    let partitions = Vec::from_iter((0..50).map(|n| (Name::from(format!("s-{n}")), n.to_string())));
    for (name, _) in &partitions {
        state.apply(queue(name).durable().arg("x-queue-type", "stream"));
    }
    state.apply(Command::DeclareSuperStream(DeclareSuperStream {
        vhost: Name::from("/"),
        name: Name::from("s"),
        user: None,
        partitions,
    }));
    let snapshot = state.topology.snapshot();
    assert!(Topology::restore(&snapshot).unwrap().snapshot() == snapshot);
}
