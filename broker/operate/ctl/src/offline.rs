//! The parts of commands that need no node. The CLI runs them itself, for example with
//! `--offline`, and the node's handlers share them.

use std::net::{IpAddr, ToSocketAddrs};

use serde_json::json;

use crate::protocol::{Failure, Output, Request, exit};

type Result<T> = std::result::Result<T, Failure>;

/// A required argument. The CLI checks the count, but other clients may not.
///
/// # Errors
/// The argument is missing.
pub fn arg(request: &Request, at: usize) -> Result<&str> {
    request
        .arg(at)
        .ok_or_else(|| Failure::plain(exit::USAGE, "not enough arguments."))
}

/// A password salt from the operating system's random source.
///
/// # Errors
/// The random source is unavailable.
pub fn try_salt() -> Result<[u8; 4]> {
    getrandom::u32().map(u32::to_le_bytes).map_err(|error| {
        let text = format!("cannot read the system's random source: {error}");
        Failure::new(exit::SOFTWARE, text)
    })
}

/// Like [`try_salt`], for a caller that cannot return an error.
///
/// # Panics
/// Panics if the random source is unavailable, because a predictable salt must not be stored.
pub fn salt() -> [u8; 4] {
    try_salt().unwrap_or_else(|failure| panic!("{}", failure.text))
}

/// RabbitMQ's plugins that are built in.
pub const BUILT_IN_PLUGINS: &[&str] = &[
    "rabbitmq_amqp1_0",
    "rabbitmq_auth_backend_cache",
    "rabbitmq_auth_backend_http",
    "rabbitmq_auth_backend_ldap",
    "rabbitmq_auth_backend_oauth2",
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_event_exchange",
    "rabbitmq_exchange_federation",
    "rabbitmq_federation",
    "rabbitmq_federation_common",
    "rabbitmq_federation_management",
    "rabbitmq_federation_prometheus",
    "rabbitmq_jms_topic_exchange",
    "rabbitmq_management",
    "rabbitmq_management_agent",
    "rabbitmq_message_deduplication",
    "rabbitmq_mqtt",
    "rabbitmq_peer_discovery_common",
    "rabbitmq_peer_discovery_consul",
    "rabbitmq_peer_discovery_etcd",
    "rabbitmq_peer_discovery_k8s",
    "rabbitmq_prometheus",
    "rabbitmq_queue_federation",
    "rabbitmq_random_exchange",
    "rabbitmq_recent_history_exchange",
    "rabbitmq_shovel",
    "rabbitmq_shovel_management",
    "rabbitmq_stomp",
    "rabbitmq_stream",
    "rabbitmq_stream_management",
    "rabbitmq_tracing",
    "rabbitmq_web_amqp",
    "rabbitmq_web_dispatch",
    "rabbitmq_web_mqtt",
    "rabbitmq_web_stomp",
];

fn plugins_not_found(verb: &str, names: &[String]) -> Failure {
    if verb == "set" {
        let text = format!("The following plugins were not found: {}", names.join(", "));
        return Failure::new(exit::DATA_ERROR, text);
    }
    let names: Vec<String> = names.iter().map(|name| format!(":{name}")).collect();
    let text = format!("{{:plugins_not_found, [{}]}}", names.join(", "));
    Failure::new(exit::SOFTWARE, text)
}

/// Checks that every plugin named in a request is built in.
///
/// # Errors
/// Lists the other names, in RabbitMQ's wording.
pub fn check_plugins_exist(request: &Request) -> Result<()> {
    let missing = request
        .args
        .iter()
        .filter(|name| !BUILT_IN_PLUGINS.contains(&name.as_str()));
    let missing: Vec<String> = missing.cloned().collect();
    if missing.is_empty() {
        Ok(())
    } else {
        Err(plugins_not_found(&request.verb, &missing))
    }
}

/// `resolve_hostname NAME [--address-family ipv4|ipv6]`. Runs on the node, or in the CLI with
/// `--offline`.
pub fn resolve(node: &str, request: &Request) -> Result<Output> {
    let name = arg(request, 0)?;
    let family = request.option("address-family").unwrap_or("IPv4");
    let wanted = |ip: &IpAddr| ip.is_ipv6() == family.eq_ignore_ascii_case("ipv6");
    let found = (name, 0).to_socket_addrs().map(|all| {
        let mut all: Vec<String> = all
            .map(|address| address.ip())
            .filter(wanted)
            .map(|ip| ip.to_string())
            .collect();
        all.dedup();
        all
    });
    let addresses = found.unwrap_or_default();
    if addresses.is_empty() {
        let text = "Hostname does not resolve (resolution failed with an nxdomain)";
        let value = json!({"result": "error", "node": node, "message": text});
        return Err(Failure::new(exit::DATA_ERROR, text).with_value(value));
    }
    let text = addresses.iter().map(|ip| format!("{ip}\n")).collect();
    let value = json!({"result": "ok", "node": node, "hostname": name, "address_family": family, "addresses": addresses});
    Ok(Output::Report { text, value })
}
