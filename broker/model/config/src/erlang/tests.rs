//! Each key against its Erlang parameter, from the table in `tests/data/erlang_forms.txt`.

use std::collections::HashSet;
use std::path::Path;

use super::translate::{elements, pair};
use crate::Config;
use crate::files::Settings;
use crate::keys::{Effect, KeySpec, all, find};
use crate::kind::Kind;
use crate::reader::Key;

/// Prefixes of the keys that only Leveret has.
const OWN_FAMILIES: [&str; 7] = [
    "cluster.",
    "journal.",
    "leveret.",
    "listeners.unix.",
    "management.unix.",
    "prometheus.unix.",
    "ssl_options.sni.",
];

/// The other keys without a row.
const WITHOUT_ROW: &[&str] = &[
    // Only Leveret has these.
    "log.journald.socket",
    "management.tcp",
    "prometheus.tcp",
    // Their only value is the default.
    "web_amqp.allow_origins",
    "web_mqtt.allow_origins",
    "web_stomp.allow_origins",
    // Their parameters have rows under another spelling of the key.
    "management.listener.ssl_opts.versions.$version",
    "auth_oauth2.scope_aliases.$index.alias",
    "auth_oauth2.scope_aliases.$index.scope",
    "auth_oauth2.resource_servers.$name.scope_aliases.$index.alias",
    "auth_oauth2.resource_servers.$name.scope_aliases.$index.scope",
];

struct Row {
    /// The line of the key under test.
    line: &'static str,
    /// The other lines that the terms stand for.
    others: &'static str,
    terms: &'static str,
    /// The lines that every variant reads first.
    earlier: &'static str,
}

impl Row {
    fn spec(&self) -> &'static KeySpec {
        let (key, _) = self.line.split_once(" = ").unwrap();
        find(&Key::parse(key).unwrap()).expect(key).1
    }
}

fn rows() -> impl Iterator<Item = Row> {
    let lines = include_str!("../../tests/data/erlang_forms.txt").lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|text| {
        let mut parts = text.split(" | ");
        let keys = parts.next().unwrap();
        let (line, others) = keys.split_once("; ").unwrap_or((keys, ""));
        Row {
            line,
            others,
            terms: parts.next().unwrap(),
            earlier: parts.next().unwrap_or_default(),
        }
    })
}

/// Loads `lines` and then what `add` adds. The result omits how the settings were written.
fn load(lines: &[&str], add: impl FnOnce(&mut Settings)) -> Result<Config, String> {
    let mut settings = Settings::text_only();
    let text = lines.join("\n").replace("; ", "\n");
    settings.add_text(&text, Path::new("rabbitmq.conf"), 0);
    add(&mut settings);
    let config = crate::load::apply(settings, &|_| None).map_err(|error| error.to_string())?;
    Ok(Config {
        given: Vec::new(),
        origins: Vec::new(),
        ignored: Vec::new(),
        ..config
    })
}

/// The same parameters as `-application parameter Value` arguments.
fn arguments(terms: &str) -> String {
    let document = terms.parse().unwrap();
    let mut line = String::new();
    for application in elements(&document).unwrap() {
        let (application, parameters) = pair(application).unwrap();
        for parameter in elements(parameters).unwrap() {
            let (name, value) = pair(parameter).unwrap();
            line += &format!(" -{application} {name} {}", value.source());
        }
    }
    line
}

#[test]
fn every_key_that_rabbitmq_has_too_has_a_row() {
    let covered: HashSet<_> = rows().map(|row| row.spec().name).collect();
    let missing: Vec<_> = all()
        .filter(|spec| spec.effect == Effect::Used)
        .map(|spec| spec.name)
        .filter(|name| !OWN_FAMILIES.iter().any(|own| name.starts_with(own)))
        .filter(|name| !WITHOUT_ROW.contains(name) && !covered.contains(name))
        .collect();
    assert!(missing.is_empty(), "add to erlang_forms.txt: {missing:?}");
}

#[test]
fn parameter_has_the_effect_of_its_key_in_a_file_and_as_an_argument() {
    let mut failures = Vec::new();
    for row in rows() {
        let without = load(&[row.earlier, row.others], |_| ());
        let expected = load(&[row.earlier, row.line, row.others], |_| ());
        let spec = row.spec();
        let is_refused =
            matches!(spec.kind, Kind::Absent(_)) || spec.name.starts_with("trust_store.");
        if expected == without || expected.is_err() != is_refused {
            let error = expected.as_ref().err();
            failures.push(format!("{}: the row shows no effect: {error:?}", row.line));
        }
        let file = load(&[row.earlier], |all| all.add_terms(row.terms, "file"));
        let line = arguments(row.terms);
        let argument = load(&[row.earlier], |all| all.add_arguments(&line, "variable"));
        for (source, loaded) in [("file", file), ("argument", argument)] {
            if loaded.as_ref().ok() != expected.as_ref().ok() {
                let said = loaded.map(|config| config.warnings);
                failures.push(format!("{}: the {source} differs: {said:?}", row.line));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn parameter_replaces_an_earlier_list_of_origins() {
    let terms = "[{rabbitmq_web_mqtt, [{tcp_config, [{port, 7001}]}, {allow_origins, []}]}].";
    let earlier = ["web_mqtt.allow_origins.a = x"];
    let loaded = load(&earlier, |all| all.add_terms(terms, "file")).unwrap();
    assert!(loaded == load(&["web_mqtt.tcp.port = 7001"], |_| ()).unwrap());
}

#[test]
fn port_parameter_neither_opens_nor_moves_the_listener_of_a_key() {
    let terms = "[{rabbitmq_prometheus, [{tcp_config, [{port, 7001}]}]}].";
    for listener in ["none", "127.0.0.2:7002"] {
        let key = format!("prometheus.tcp.listener = {listener}");
        let loaded = load(&[&key], |all| all.add_terms(terms, "file")).unwrap();
        assert!(loaded == load(&[&key, "prometheus.tcp.port = 7001"], |_| ()).unwrap());
    }
}

#[test]
fn invalid_parameter_stops_the_start_if_its_default_could_expose_or_delete_the_log() {
    let with = |earlier: &str, terms: &str| load(&[earlier], |all| all.add_terms(terms, "file"));
    let port = "[{syslog, [{dest_port, 0}]}].";
    let error = with("log.syslog = true", port).unwrap_err();
    assert!(error.contains("`syslog.dest_port` cannot"), "{error}");
    assert_eq!(with("", port).unwrap().warnings.len(), 1);
    let error = with("", "[{rabbit, [{log, [{file, [{count, many}]}]}]}].").unwrap_err();
    assert!(error.contains("`log.file.rotation.count` takes"), "{error}");
}

#[test]
fn parameter_of_an_unknown_log_category_is_ignored() {
    let terms = r#"[{rabbit, [{log, [{categories, [{prelaunch, [{file, "a.log"}]}]}]}]}]."#;
    let loaded = load(&[], |all| all.add_terms(terms, "file")).unwrap();
    assert!(loaded.log.category_files.is_empty());
}

#[test]
fn misplaced_section_is_a_warning_and_sets_nothing() {
    let management = "{rabbitmq_management, [{listener, [{port, 7001}]}]}";
    let with = |terms: &str| load(&[], |all| all.add_terms(terms, "file"));
    for (terms, misplaced) in [
        ("[{rabbit, [{heartbeat, 7}, @]}].", management),
        (
            "[{rabbit, [{heartbeat, 7}, @]}].",
            "{mqtt, [{allow_anonymous, true}]}",
        ),
        (
            "[{rabbit, [{heartbeat, 7}, @]}].",
            r#"{management, [{tcp, [{ip, "0.0.0.0"}]}]}"#,
        ),
        (
            "[{rabbit, [{heartbeat, 7}, @]}].",
            "{kernel, [{inet_dist_use_interface, {127,0,0,1}}]}",
        ),
        (
            "[{rabbit, [{heartbeat, 7}, @]}].",
            "{rabbitmq_other, [{users, [a]}]}",
        ),
        (
            "[{rabbit, [{tcp_listen_options, [{backlog, 7}, @]}]}].",
            management,
        ),
        (
            "[{rabbitmq_stomp, [{implicit_connect, false}, @]}].",
            "{rabbit, [{loopback_users, []}]}",
        ),
        (
            "[{rabbitmq_management, [{listener, [{port, 7001}, @]}]}].",
            "{rabbit, [{loopback_users, [a, b]}, {auth_backends, [a]}]}",
        ),
    ] {
        let mut loaded = with(&terms.replace('@', misplaced)).expect(misplaced);
        let warnings = std::mem::take(&mut loaded.warnings);
        assert!(
            matches!(&warnings[..], [only] if only.contains("RabbitMQ ignores it too")),
            "{misplaced}: {warnings:?}"
        );
        assert!(
            loaded == with(&terms.replace(", @", "")).unwrap(),
            "{misplaced}"
        );
    }
}

#[test]
fn restriction_that_rabbitmq_reads_still_stops_the_start() {
    for terms in [
        "[{rabbitmq_management, [{listener, [{port, 7001}, {unknown, true}]}]}].",
        "[{rabbit, [{credential_validator, [{validation_backend, rabbit}]}]}].",
    ] {
        assert!(
            load(&[], |all| all.add_terms(terms, "file")).is_err(),
            "{terms}"
        );
    }
}
