//! The listeners of an ephemeral node: the settings that give them free ports, and their URLs.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use leveret_config::{Config, Protocol};
use leveret_node::Node;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};

use crate::listeners::optional;

/// All characters except those that RFC 3986 calls unreserved.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The settings that move each listener without a configured port to a free one, or to its port in
/// `ports`. WebSockets listen only if they are enabled, because any web page could reach them.
pub(crate) fn settings(config: &Config, ports: &BTreeMap<String, u16>) -> Vec<(String, String)> {
    let has = |prefix: &str| config.given.iter().any(|(key, _)| key.starts_with(prefix));
    let port = |listener: &str| ports.get(listener).copied().unwrap_or(0);
    let protocols = &config.protocols;
    let mut settings = Vec::new();
    for (protocol, list) in [
        (Protocol::Amqp, "listeners.tcp"),
        (Protocol::Mqtt, "mqtt.listeners.tcp"),
        (Protocol::Stomp, "stomp.listeners.tcp"),
        (Protocol::Stream, "stream.listeners.tcp"),
    ] {
        let is_disabled =
            config.explicit.plugins.contains_key(&protocol) && !protocols.of(protocol).is_enabled;
        if !has(list) && !is_disabled {
            let address = format!("127.0.0.1:{}", port(protocol.listener(false)));
            settings.push((format!("{list}.ephemeral"), address));
        }
    }
    let is_enabled = |protocol| {
        let listener = config.listener(protocol);
        listener.is_some_and(|listener| !listener.net.tcp_listeners.is_empty())
    };
    for (listener, family, listens) in [
        ("http", "management", config.management.port.is_some()),
        (
            "http/prometheus",
            "prometheus",
            config.prometheus.port.is_some(),
        ),
        ("http/web-amqp", "web_amqp", is_enabled(Protocol::WebAmqp)),
        ("http/web-mqtt", "web_mqtt", is_enabled(Protocol::WebMqtt)),
        (
            "http/web-stomp",
            "web_stomp",
            is_enabled(Protocol::WebStomp),
        ),
    ] {
        let port_keys = ["tcp.port", "tcp.listener", "listener.port", "port"];
        if listens && !port_keys.iter().any(|key| has(&format!("{family}.{key}"))) {
            settings.push((format!("{family}.tcp.port"), port(listener).to_string()));
        }
    }
    settings
}

/// The first address of each kind of listener, by RabbitMQ's name for the kind.
pub(crate) fn listeners(node: &Node) -> BTreeMap<String, SocketAddr> {
    let addresses = node.admin().addresses();
    let amqp = addresses.listeners().into_iter();
    let amqp = amqp.map(|(address, tls)| (address, Protocol::Amqp.listener(tls).to_owned()));
    let others = optional::addresses(node).into_iter();
    let others = others.map(|(protocol, at)| (at.address, protocol.listener(at.tls).to_owned()));
    let mut listeners = BTreeMap::new();
    for (mut address, name) in amqp.chain(others).chain(addresses.http_listeners()) {
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        listeners.entry(name).or_insert(address);
    }
    listeners
}

/// The URL of each listener, by the names that docs/clients/testing.md lists.
pub(crate) fn urls(
    node: &Node,
    listeners: &BTreeMap<String, SocketAddr>,
) -> BTreeMap<String, String> {
    let (config, protocols) = (node.config(), node.sessions().protocols());
    let access = &config.access;
    let [user, password, vhost] = [
        &access.default_user,
        &access.default_pass,
        &access.default_vhost,
    ]
    .map(|text| utf8_percent_encode(text, ESCAPED));
    let (login, vhost) = (format!("{user}:{password}@"), vhost.to_string());
    let page = match config.management.path.trim_matches('/') {
        "" => String::new(),
        prefix => format!("{prefix}/"),
    };
    let metrics = &config.prometheus.path;
    let web = |protocol: Protocol| &protocols.of(protocol).path;

    let mut urls = BTreeMap::new();
    for (name, address) in listeners {
        // RabbitMQ marks a listener with TLS in one of two ways.
        let plain = name.trim_end_matches("/ssl").replacen("https", "http", 1);
        let (key, scheme, login, path) = match plain.as_str() {
            "amqp" => ("amqp", "amqp", login.as_str(), Some(&vhost)),
            "mqtt" => ("mqtt", "mqtt", login.as_str(), None),
            "stomp" => ("stomp", "stomp", login.as_str(), None),
            "stream" => ("stream", "rabbitmq-stream", login.as_str(), Some(&vhost)),
            "http" => ("http", "http", "", Some(&page)),
            "http/prometheus" => ("metrics", "http", "", Some(metrics)),
            "http/web-amqp" => ("web_amqp", "ws", "", Some(web(Protocol::WebAmqp))),
            "http/web-mqtt" => ("web_mqtt", "ws", "", Some(web(Protocol::WebMqtt))),
            "http/web-stomp" => ("web_stomp", "ws", "", Some(web(Protocol::WebStomp))),
            _ => continue,
        };
        let (key, scheme) = if plain == *name {
            (key.to_owned(), scheme.to_owned())
        } else if key == "stream" {
            (format!("{key}_tls"), format!("{scheme}+tls"))
        } else {
            (format!("{key}_tls"), format!("{scheme}s"))
        };
        let path = path.map(|path| format!("/{}", path.trim_start_matches('/')));
        let url = format!("{scheme}://{login}{address}{}", path.unwrap_or_default());
        urls.insert(key, url);
    }
    urls
}

/// The JSON object that the node prints when it is ready.
pub(super) fn describe(node: &Node, listeners: &BTreeMap<String, SocketAddr>) -> Value {
    let config = node.config();
    let access = &config.access;
    let urls = urls(node, listeners).into_iter();
    let mut object: Map<_, _> = urls.map(|(name, url)| (name, url.into())).collect();
    let data_dir = config.node.data_dir.display().to_string();
    object.insert("user".into(), access.default_user.as_str().into());
    object.insert("password".into(), access.default_pass.as_str().into());
    object.insert("data_dir".into(), data_dir.into());
    object.insert("pid".into(), std::process::id().into());
    object.into()
}
