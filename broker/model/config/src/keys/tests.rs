//! The table against itself, and against the names that RabbitMQ has.

use std::collections::HashSet;

use super::*;
use crate::reader::Key;

/// Keys that only modify another key.
const PASSIVE: &[&str] = &[
    "management.listener.ssl",
    "management.cors.allow_origins",
    "web_amqp.allow_origins",
    "web_mqtt.allow_origins",
    "web_stomp.allow_origins",
];

/// The name with words at its free places.
fn written(name: &str) -> Key {
    let name = name.replace('$', "");
    Key::parse(&name).unwrap_or_else(|| panic!("`{name}` is not a key"))
}

/// Values of the form that `kind` takes, its limits among them.
fn samples(kind: &Kind) -> Vec<String> {
    let ends = |low: &u64, high: &u64| vec![low.to_string(), high.to_string()];
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
    match kind {
        Kind::Flag(_) | Kind::NamedFlag(_) => words(&["true", "false"]),
        Kind::Int(low, high, ..) | Kind::Bytes(low, high, _) | Kind::FrameBytes(low, high, _) => {
            ends(low, high)
        }
        Kind::IntOrInfinity(low, high, ..) => [ends(low, high), words(&["infinity"])].concat(),
        Kind::Ratio(low, high, _) => vec![low.to_string(), high.to_string()],
        Kind::Text(_) | Kind::Path(_) | Kind::Header(_) => words(&["sample"]),
        Kind::Existing(_) => words(&["/"]),
        Kind::Choice(choices) => choices.iter().map(|(word, _)| (*word).to_owned()).collect(),
        Kind::Absent(all) | Kind::OneOf(all, _) => words(all),
        Kind::Schedule(_) => words(&["$D0", "$W0D23", "$MLD0H30"]),
        Kind::Duration(_) => words(&["1h"]),
        Kind::AddressOrNone(_) => words(&["none", "192.0.2.1:1"]),
        Kind::Level(_) => words(&["debug", "none"]),
        Kind::Listen(_) => words(&["1", "192.0.2.1:1", "[2001:db8::1]:1", "host.example:1"]),
        Kind::Ip(_) => words(&["192.0.2.1", "2001:db8::1"]),
        Kind::Network(_) => words(&["192.0.2.0/24"]),
    }
}

fn after(spec: &KeySpec, value: &str) -> Draft {
    let mut config = Draft::default();
    // What a listed default, or an empty list, would hide.
    config
        .net
        .tls_listeners
        .push(crate::ListenAddr::loopback(9));
    config.discovery.etcd.endpoints.entry("earlier");
    config.discovery.consul.svc_tags.entry("earlier");
    config.discovery.consul.svc_meta.entry("earlier");
    if let Some(reset) = spec.reset {
        reset(&mut config);
    }
    if let Err(error) = spec.kind.set(&mut config, "name", value) {
        panic!("`{} = {value}`: {error:?}", spec.name);
    }
    config.explicit = Default::default();
    config
}

fn before() -> Draft {
    let mut config = Draft::default();
    config
        .net
        .tls_listeners
        .push(crate::ListenAddr::loopback(9));
    config
}

#[test]
fn every_key_finds_itself() {
    let mut names = HashSet::new();
    for spec in all() {
        assert!(!spec.name.contains('*'), "{} is a wildcard", spec.name);
        assert!(names.insert(spec.name), "{} is there twice", spec.name);
        let (_, found) = find(&written(spec.name)).unwrap();
        assert_eq!(found.name, spec.name);
    }
}

#[test]
fn every_sample_is_taken_and_a_used_key_changes_the_configuration() {
    for spec in all() {
        let changes = samples(&spec.kind)
            .iter()
            .any(|value| after(spec, value) != before());
        let expected = spec.effect == Effect::Used
            && !matches!(spec.kind, Kind::Absent(_))
            && !PASSIVE.contains(&spec.name);
        assert!(changes || !expected, "{} changes nothing", spec.name);
    }
}

#[test]
fn reload_takes_exactly_the_keys_that_need_no_restart() {
    let completed = |mut draft: Draft| {
        draft.complete();
        draft.config
    };
    let running = completed(Draft::default());
    for spec in all().filter(|spec| spec.effect == Effect::Used) {
        let key = written(spec.name);
        for value in samples(&spec.kind) {
            let mut draft = Draft::default();
            if let Some(reset) = spec.reset {
                reset(&mut draft);
            }
            spec.apply(&mut draft, &key, &value).unwrap();
            draft.given.push((key.to_string(), value.clone()));
            draft.origins.push("test".to_owned());
            let mut read = completed(draft);
            let (next, changes) = running.reloaded(read.clone());
            let named = [changes.applied, changes.need_restart];
            if spec.needs_restart {
                assert_eq!(next, running, "a reload applies `{key} = {value}`");
                assert_eq!(named, [vec![], vec![key.to_string()]]);
            } else {
                // The table says that these endpoints keep their revocation lists.
                read.cluster.tls.files = running.cluster.tls.files.clone();
                read.discovery.etcd.tls.files = running.discovery.etcd.tls.files.clone();
                read.discovery.consul.tls.files = running.discovery.consul.tls.files.clone();
                assert_eq!(next, read, "a reload skips `{key} = {value}`");
                assert_eq!(named, [vec![key.to_string()], vec![]]);
                assert_eq!(next.reloaded(running.clone()).0, running, "{key} stays");
            }
        }
    }
}

/// Whether the node may record in `Config::explicit` that this key was given. Each of these keys
/// acts differently from its absence only together with another setting, such as a TLS port, a list
/// of enabled plugins or `log.journald`. Any other key that is recorded has no default to document.
fn may_be_recorded(name: &str) -> bool {
    let names = [
        "auth_mechanisms.$name",
        "leveret.compatibility",
        "leveret.event_exchange",
        "log.console",
        "management.tcp.ip",
        "management.tcp.port",
        "prometheus.tcp.ip",
        "prometheus.tcp.port",
    ];
    names.contains(&name) || name.starts_with("leveret.plugins.")
}

#[test]
fn writing_out_a_documented_default_changes_nothing() {
    let mut expected = Draft::default();
    expected.complete();
    for spec in all().filter(|spec| !spec.default.is_empty()) {
        let mut draft = Draft::default();
        if let Some(reset) = spec.reset {
            reset(&mut draft);
        }
        for value in spec.default.split(", ") {
            let result = match spec.kind {
                Kind::NamedFlag(_) => spec.kind.set(&mut draft, value, "true"),
                _ => spec.kind.set(&mut draft, "", value),
            };
            assert_eq!(result, Ok(()), "{} = {value}", spec.name);
        }
        draft.complete();
        if may_be_recorded(spec.name) {
            draft.explicit = Default::default();
        }
        assert_eq!(draft.config, expected.config, "{}", spec.name);
    }
}

#[test]
fn the_last_words_of_the_ends_are_refused() {
    for spec in all() {
        let outside = match spec.kind {
            Kind::Int(_, high, ..) | Kind::IntOrInfinity(_, high, ..) if high < u64::MAX => {
                (high + 1).to_string()
            }
            Kind::Bytes(_, high, _) | Kind::FrameBytes(_, high, _) if high < u64::MAX => {
                (high + 1).to_string()
            }
            Kind::Text(_) | Kind::Path(_) | Kind::Header(_) => continue,
            _ => "not a value of this".to_owned(),
        };
        let result = spec.kind.set(&mut Draft::default(), "name", &outside);
        assert!(result.is_err(), "{} = {outside}", spec.name);
    }
}

#[test]
fn all_of_rabbitmqs_names_are_known() {
    let names = include_str!("../../tests/data/rabbitmq_keys.txt");
    let names: Vec<_> = names
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    assert!(names.len() > 1100);
    let unknown: Vec<_> = names
        .iter()
        .filter(|name| {
            let key = written(name);
            find(&key).is_none_or(|(_, spec)| unknown_log_name(spec, &key).is_some())
        })
        .collect();
    assert!(unknown.is_empty(), "{unknown:?}");
}

#[test]
fn very_long_key_gets_no_suggestion() {
    let suggestion = |bytes| similar(&written(&format!("listeners.tpc.{}", "a".repeat(bytes))));
    assert!(suggestion(100).is_some());
    assert_eq!(suggestion(300), None);
}

#[test]
fn distances() {
    for (a, b, expected) in [
        ("", "", 0),
        ("a", "", 1),
        ("", "ab", 2),
        ("kitten", "sitting", 3),
        ("same", "same", 0),
    ] {
        assert_eq!(distance(a, b, 10), expected, "{a} {b}");
        assert_eq!(distance(b, a, 10), expected, "{b} {a}");
    }
    assert_eq!(distance("short", "very much longer", 3), 4);
}
