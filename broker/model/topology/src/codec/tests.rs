//! Compares commands and their effects with those of release 0.4.0.
//!
//! `captures/write_commands.rs`, linked with the crates of f5272a5a, has written the captured file.

use leveret_bytes::{GroupId, NodeId, QueueId};
use serde_json::{from_value, json};

use crate::{
    DeclareExchange, DeclareQueue, Given, Outcome, PlacementChange, Refusal, SessionChange,
    Topology, *,
};

include!("../../captures/replay.rs");

/// The commands that release 0.4.0 does not have.
const VERSION_8: &[&str] = &[
    r#"{"v":1,"command":{"PauseLink":{"vhost":"/","component":"shovel","name":"s"}}}"#,
    r#"{"v":1,"command":{"ResumeLink":{"vhost":"/","component":"shovel","name":"s"}}}"#,
    r#"{"v":1,"command":{"ChangeTask":{"name":"job a","revision":1,"value":null}}}"#,
    r#"{"v":1,"command":{"DeclareSuperStream":{"vhost":"/","name":"s","user":null,"partitions":[["s-0","0"]]}}}"#,
    r#"{"v":1,"command":{"SetCallView":{"vhost":"/","is_on":true}}}"#,
    r#"{"v":1,"command":{"ChangeMoves":{"switch":{"id":9,"cut":[[1,2,3]]}}}}"#,
];

const VERSION_10: &[&str] = &[
    r#"{"v":1,"command":{"Expect":{"object":{"Policy":["/","p"]},"digest":7}}}"#,
    r#"{"v":1,"command":{"AddPassword":{"user":"u","password":{"password_hash":"AQIDBA==","hashing_algorithm":"rabbit_password_hashing_sha256"}}}}"#,
    r#"{"v":1,"command":{"SetOldPassword":{"user":"u","password":null}}}"#,
    r#"{"v":1,"command":{"MakeQueueDurable":{"queue":7,"group":257}}}"#,
    r#"{"v":1,"command":{"MakeExchangeDurable":{"vhost":"/","name":"x"}}}"#,
    r#"{"v":1,"command":{"SetGlobalParameter":{"name":"internal_standalone_version","value":10}}}"#,
    r#"{"v":1,"command":{"SetParameter":{"vhost":"/","component":"internal_session","name":"client","value":[5,{"End":"00000000000000000000000000000007"}]}}}"#,
];

/// The digests and the bytes of each captured command.
fn captured() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("../../captures/commands-0.4.0.txt").lines();
    lines.map(|line| line.split_once(' ').unwrap())
}

fn apply(topology: &mut Topology, index: u64, command: &Command) -> Result<Outcome, Refusal> {
    command.apply(topology, index)
}

fn decode(entry: &str) -> Command {
    Command::decode(entry.as_bytes()).unwrap()
}

/// Asserts that each variant occurs in `$samples`. It does not compile unless all are listed.
macro_rules! assert_all_variants {
    ($samples:expr, $Enum:ident: $($variant:ident)*) => {
        let seen = Vec::from_iter($samples.map(|sample| match sample {
            $($Enum::$variant { .. } => stringify!($variant),)*
        }));
        for variant in [$(stringify!($variant)),*] {
            assert!(seen.contains(&variant), "{variant} has no sample");
        }
    };
}

#[test]
fn every_variant_has_a_captured_sample() {
    let entries = || {
        captured()
            .map(|(_, entry)| entry)
            .chain(VERSION_8.iter().copied())
            .chain(VERSION_10.iter().copied())
    };
    let commands = || entries().map(decode);
    assert_all_variants! { commands(), Command:
        DeclareExchange DeleteExchange Bind Unbind DeclareQueue DeleteQueue CloseConnection PutVhost
        SetCallView Expect PauseLink ResumeLink ChangeTask DeclareSuperStream
        DeleteVhost SetVhostLimits PutUser DeleteUser SetUserLimits SetPermissions ClearPermissions
        SetTopicPermissions ClearTopicPermissions SetPolicy DeletePolicy SetParameter ClearParameter
        SetGlobalParameter ClearGlobalParameter NodeUp NodeDown AdmitNode NodeJoined ForgetNode
        KeepNode NodeRemoved SetMaintenance FormGroup NoOp SetClusterVersion ChangePlacement
        ChangeMoves SetStandaloneVersion
        AddPassword SetOldPassword MakeQueueDurable MakeExchangeDurable
        PauseQueue ResumeQueue ChangeSession SetShovelPosition ClearShovelPosition KeepClusterName
        SetImportedHash SetRestoreMarker ClearRestoreMarker
    }
    let (mut placements, mut sessions) = (Vec::new(), Vec::new());
    for command in commands() {
        match command {
            Command::ChangePlacement(change) => placements.push(change),
            Command::ChangeSession(session) => sessions.push(session.change),
            _ => {}
        }
    }
    assert_all_variants! { placements.iter(), PlacementChange:
        Describe Vacate MarkAbsent Pin Exclude Add Remove Settle Started Recreate Inherit
    }
    assert_all_variants! { sessions.iter(), SessionChange:
        Claim Save SetQueue Release Expire ExpireRetained WillPublished ClaimFrom End
    }
}

#[test]
fn commands_keep_the_captured_bytes() {
    for (_, entry) in captured() {
        assert_eq!(decode(entry).encode(), entry.as_bytes(), "{entry}");
    }
}

#[test]
fn reserved_names_decode_to_their_variants_and_fields() {
    let given: Option<Given> = from_value(json!({"replicas": "all", "max_priority": 3})).unwrap();
    let mut queue = DeclareQueue::new("/", "new");
    queue.arguments.insert("x-queue-type", "quorum");
    (queue.choices.rabbitmq_4, queue.choices.strict_policies) = (Some(true), true);
    let mut restored = DeclareQueue::new("/", "restored");
    restored.keep_existing = true;
    (restored.choices.given, restored.choices.rabbitmq_4) = (given.clone(), Some(false));
    let mut exchange = DeclareExchange::new("/", "later", "x-delayed-message");
    (exchange.auto_delete, exchange.keep_existing) = (true, true);
    exchange.arguments.insert("x-delayed-type", "direct");
    exchange.choices = DelayChoices {
        given,
        group: Some(GroupId(2)),
        outlives_bindings: true,
    };
    let decoded = Vec::from_iter(captured().map(|(_, entry)| decode(entry)));
    for command in [
        Command::DeclareQueue(queue),
        Command::DeclareQueue(restored),
        Command::DeclareExchange(exchange),
        Command::SetClusterVersion(4),
        Command::ChangePlacement(PlacementChange::MarkAbsent { node: NodeId(2) }),
        Command::PauseQueue(QueueId(11)),
        Command::change_session(&"/".into(), &"client".into(), 5, SessionChange::Expire),
        Command::SetShovelPosition(ShovelId::new("/", "s"), json!({"next": 4})),
        Command::KeepClusterName("a@h".to_owned()),
        Command::SetImportedHash("hash".to_owned()),
        Command::SetRestoreMarker(json!({"is_filled": true})),
    ] {
        assert!(decoded.contains(&command), "{command:?}");
    }
}

#[test]
fn every_entry_gives_the_captured_result_and_snapshot_at_every_version() {
    let mut replicas = replicas();
    for (index, (expected, entry)) in (FIRST_INDEX..).zip(captured()) {
        let command = decode(entry);
        let found = digests(&mut replicas, |topology| apply(topology, index, &command));
        assert_eq!(found, expected, "{entry}");
    }
}

#[test]
fn variant_with_a_reserved_form_does_not_decode_under_its_own_name() {
    for command in [json!("NoOp"), json!({"SetClusterVersion": 7})] {
        let entry = json!({"v": 1, "command": command}).to_string();
        assert!(Command::decode(entry.as_bytes()).is_err(), "{entry}");
    }
}
