//! The bullets of the upgrade checklist about one host: its settings, ports and data.

#![allow(clippy::disallowed_methods, reason = "a command-line tool")]

use super::running::Running;
use super::{Report, Section};

/// The keys of the TLS clients, and their options that release 0.7.0 has ignored.
const CLIENTS: [&str; 6] = [
    "auth_http.",
    "auth_ldap.",
    "auth_oauth2.",
    "cluster_formation.consul.",
    "cluster_formation.etcd.",
    "log.syslog.",
];
const CLIENT_OPTIONS: [&str; 3] = ["ciphers", "depth", "versions"];
/// The variables from which release 0.7.0 has taken no settings.
const ERLANG_VARIABLES: [&str; 3] = ["ERL_AFLAGS", "ERL_FLAGS", "ERL_ZFLAGS"];

pub(super) fn check(running: &Running<'_>, is_rabbitmq_server: bool, report: &mut Report) {
    let config = running.0;
    let keys = config.given.iter().map(|(key, _)| key.as_str());
    let has_settings = |name: &&str| {
        let line = std::env::var(name).unwrap_or_default();
        is_rabbitmq_server && (line.contains("-rabbit") || line.contains("-kernel"))
    };
    let applied = keys
        .filter(|key| was_ignored(key))
        .chain(ERLANG_VARIABLES.into_iter().filter(has_settings));
    let applied = applied
        .map(|name| format!("`{name}` had no effect in 0.7.0, and will apply. Check its value."));
    report.add(Section::BeforeRestart, applied);
    let beside_data = crate::data_location::check_given_dir(&config.node.data_dir).err();
    let beside_data = beside_data.map(|error| format!("A start would fail with: {error}"));
    report.add(Section::BeforeRestart, beside_data);
    report.add_checked(Section::BeforeRestart, "The ports", closed_ports(running));
}

/// Whether release 0.7.0 has accepted a key without obeying it.
fn was_ignored(key: &str) -> bool {
    let is_of_client = CLIENTS.iter().any(|prefix| key.starts_with(prefix));
    is_of_client && key.split('.').any(|word| CLIENT_OPTIONS.contains(&word))
        || key == "log.syslog.ssl_options.crl_check"
        || key.ends_with(".reuse_sessions")
        || key.starts_with("web_") && key.ends_with(".hsts.policy")
}

/// The plain HTTP ports that the node has now, and that a certificate replaces.
fn closed_ports(running: &Running<'_>) -> Result<Vec<String>, String> {
    let reply = running.ask(&["listeners"])?;
    let listeners = || reply["listeners"].as_array().into_iter().flatten();
    let services = [
        ("management", "http", &running.0.management),
        ("prometheus", "http/prometheus", &running.0.prometheus),
    ];
    let lines = services.into_iter().filter_map(|(key, protocol, http)| {
        let secure = http.tls_port.filter(|_| http.port.is_none())?;
        let plain = &listeners().find(|listener| listener["protocol"] == protocol)?["port"];
        Some(format!(
            "`{key}` will close its plain port {plain}, and serve TLS on {secure}. Move its \
             clients, or set `{key}.tcp.port`."
        ))
    });
    Ok(lines.collect())
}
