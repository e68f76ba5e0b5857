//! The output of `leveret config check`.

use std::collections::HashSet;

use crate::draft::Draft;
use crate::error::escape;
use crate::files::OVERRIDE;
use crate::ignored::{Consequence, Ignored};
use crate::keys::{Effect, KeySpec, all, find};
use crate::kind::Kind;
use crate::reader::Key;
use crate::values::is_secret;
use crate::{Config, ListenAddr, ListenerSettings, Protocol};

const HIDDEN: &str = "********";

impl Config {
    /// Lists the warnings and the listeners. The node listens for its peers on `inter_node`.
    pub fn summary(&self, inter_node: Option<ListenAddr>) -> String {
        section("Warnings", &self.warnings) + &section("Listeners", &listeners(self, inter_node))
    }

    /// Lists the files, the settings with their origins, the defaults in effect and the ignored
    /// settings. Secrets are hidden. `overrides` names the origin of the settings that the caller
    /// passed as overrides.
    pub fn details(&self, overrides: &str) -> String {
        let inactive = self.inactive();
        let all_ignored = || self.ignored.iter().chain(&inactive);
        let closes_ports = |setting: &&Ignored| setting.consequence == Consequence::ClosesPorts;
        let hidden = self.ignored.iter().filter(closes_ports).chain(&inactive);
        let hidden: HashSet<&String> = hidden.map(|setting| &setting.key).collect();
        let named = |origin: &str| match origin {
            OVERRIDE => overrides.to_owned(),
            origin => origin.to_owned(),
        };
        let settings = self.given.iter().zip(&self.origins);
        let settings = settings.filter_map(|((key, value), origin)| {
            let (_, spec) = find(&Key::from_shown(key))?;
            let line = format!("{}  # {}", line(spec, key, value), named(origin));
            (spec.effect == Effect::Used && !hidden.contains(key)).then_some(line)
        });
        let ignored = all_ignored().map(|setting| {
            format!(
                "{}  # {}: {}",
                setting.key,
                named(&setting.origin),
                setting.why
            )
        });
        [
            section("Files", &self.files),
            section("Settings", &Vec::from_iter(settings)),
            section("Defaults", &defaults(self)),
            section("Ignored", &Vec::from_iter(ignored)),
        ]
        .concat()
    }
}

fn section(title: &str, lines: &[String]) -> String {
    let mut text = format!("{title}:{}\n", if lines.is_empty() { " none" } else { "" });
    for line in lines {
        text.extend(["  ", &escape(line), "\n"]);
    }
    text + "\n"
}

fn line(spec: &KeySpec, key: &str, value: &str) -> String {
    let hidden = matches!(spec.kind, Kind::Text(_)) && is_secret(&Key::dotted(spec.name));
    let hidden = hidden || crate::has_url_credentials(value);
    // The line must give the same value when it is copied into a file.
    let needs_quotes =
        value.is_empty() || value.contains('#') || value.starts_with('\'') || value.trim() != value;
    match value {
        _ if hidden => format!("{key} = {HIDDEN}"),
        _ if !needs_quotes => format!("{key} = {value}"),
        _ if value.contains('\'') => format!("{key} = ''' {value} '''"),
        _ => format!("{key} = '{value}'"),
    }
}

fn listeners(config: &Config, inter_node: Option<ListenAddr>) -> Vec<String> {
    let (net, api, metrics) = (&config.net, &config.management, &config.prometheus);
    let mut all = vec![
        ("amqp", net.tcp_listeners.clone()),
        ("amqp/ssl", net.tls_listeners.clone()),
        ("http", Vec::from_iter(api.tcp_listener())),
        ("https", Vec::from_iter(api.tls_listener())),
        ("http/prometheus", Vec::from_iter(metrics.tcp_listener())),
        ("https/prometheus", Vec::from_iter(metrics.tls_listener())),
    ];
    for protocol in Protocol::OPTIONAL {
        if let Some(ListenerSettings { net, .. }) = config.listener(protocol) {
            all.push((protocol.listener(false), net.tcp_listeners));
            all.push((protocol.listener(true), net.tls_listeners));
        }
    }
    all.push(("clustering", Vec::from_iter(inter_node)));
    let mut lines = Vec::new();
    for (protocol, addresses) in all {
        lines.extend(addresses.iter().map(|address| match address.host {
            crate::ListenHost::All => format!("{protocol} on port {address} of all interfaces"),
            _ => format!("{protocol} on {address}"),
        }));
    }
    for (protocol, socket) in [
        ("amqp", &net.unix),
        ("http", &api.unix),
        ("http/prometheus", &metrics.unix),
    ] {
        if let Some(path) = &socket.path {
            let (path, mode) = (path.display(), socket.mode);
            lines.push(format!("{protocol} on {path} with mode {mode:04o}"));
        }
    }
    lines
}

/// The defaults that are in effect: their key is not given, and no other key has replaced them.
fn defaults(config: &Config) -> Vec<String> {
    let actual = Draft {
        config: config.clone(),
        ..Draft::default()
    };
    let given = config.given.iter();
    let given = given.filter_map(|(key, _)| find(&Key::from_shown(key)));
    let given: Vec<&str> = given.map(|(_, spec)| spec.name).collect();
    let is_in_effect = |spec: &&KeySpec| {
        let mut draft = actual.clone();
        if let Some(reset) = spec.reset {
            reset(&mut draft);
        }
        let is_valid = spec.default.split(", ").all(|value| match spec.kind {
            Kind::NamedFlag(_) => spec.kind.set(&mut draft, value, "true").is_ok(),
            _ => spec.kind.set(&mut draft, "", value).is_ok(),
        });
        draft.explicit = config.explicit.clone();
        is_valid && draft.config == actual.config
    };
    all()
        .filter(|spec| !spec.default.is_empty() && !given.contains(&spec.name))
        .filter(|spec| {
            let first = spec.default.split(", ").next().unwrap_or_default();
            config
                .why_inactive(&Key::dotted(spec.name), first)
                .is_none()
        })
        .filter(is_in_effect)
        .flat_map(default_lines)
        .collect()
}

/// The lines that set a key's default in a file. A list has one line for each item.
fn default_lines(spec: &KeySpec) -> Vec<String> {
    let Some((list, _)) = spec.name.rsplit_once(".$") else {
        return vec![line(spec, spec.name, spec.default)];
    };
    let item = |(number, value): (u32, &str)| match spec.kind {
        Kind::NamedFlag(_) => format!("{list}.{value} = true"),
        _ => line(spec, &format!("{list}.{number}"), value),
    };
    (1..).zip(spec.default.split(", ")).map(item).collect()
}
