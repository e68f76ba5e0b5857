//! The texts of the generated configuration files.

use crate::backups::SETTINGS as BACKUPS;
use crate::installation::Installation;
use crate::name::{Host, Network};

/// The port of AMQP with TLS on a node.
pub(crate) const NODE_PORT: u16 = 5671;
/// HAProxy's port in the packaged file. It differs from a node's, so that they can share a host.
pub(crate) const PROXY_PORT: u16 = 5670;
const METRICS_PORT: u16 = 15691;
/// The first `max-bytes` of each virtual host.
pub(crate) const VHOST_BYTES: u64 = 10_000_000_000;
/// The connections of a node in docs/operate/sizing.md.
const NODE_CONNECTIONS: usize = 20_000;

/// Prometheus's alert rules.
pub(crate) const ALERTS: &str = include_str!("../../../packaging/leveret-alerts.yml");
const HAPROXY: &str = include_str!("../../../packaging/haproxy.cfg");

const RESOLVERS: &str = "\
# A name has two servers below. HAProxy looks the first up at its start, also in /etc/hosts and in the search domains.
# The second follows DNS while HAProxy runs, and stays unused if DNS does not know the name.
resolvers dns
    parse-resolv-conf
    timeout resolve 5s
    # An outage of DNS must not disconnect the clients, so the last address stays.
    hold nx 7d
    hold refused 7d
    hold timeout 7d
    hold other 7d
";

/// A node's `leveret.conf`.
pub(crate) fn node(installation: &Installation, host: &Host) -> String {
    let name = host.bracketed();
    let mut members = String::new();
    for (member, number) in installation.hosts.iter().zip(1..) {
        let member = member.bracketed();
        members += &format!("cluster_formation.classic_config.nodes.{number} = leveret@{member}\n");
    }
    let mut proxies = String::new();
    for (network, number) in proxy_networks(installation).zip(1..) {
        proxies += &format!("leveret.proxy_protocol.trusted.{number} = {network}\n");
    }
    if !proxies.is_empty() {
        proxies.insert_str(
            0,
            "\n# HAProxy connects from here, and passes on its clients' addresses.\n",
        );
    }
    format!(
        "\
# Written by `leveret init`. Put your own settings into conf.d/*.conf beside this file.
# All keys: /usr/share/doc/leveret/reference/configuration.md

# The cluster. Open port 25672 only between these hosts: the cookie grants full control.
leveret.node_name = leveret@{name}
{members}cluster.cookie_file = /etc/leveret/cookie

# Other hosts connect with TLS. The plain ports are open only on loopback.
ssl_options.cacertfile = /etc/leveret/ca.pem
ssl_options.certfile = /etc/leveret/server.pem
ssl_options.keyfile = /etc/leveret/server.key
listeners.ssl.default = {NODE_PORT}
# Finds the dead host of a client that sends no heartbeats.
tcp_listen_options.keepalive = true

# The web page and the HTTP API.
management.ssl.ip = ::
management.ssl.port = 15671
management.tcp.port = 15672

# Metrics need no login, so open this port only to Prometheus.
prometheus.ssl.ip = ::
prometheus.ssl.port = {METRICS_PORT}
prometheus.tcp.port = 15692

{BACKUPS}
# A new cluster gets an administrator and a user for applications, and no guest.
# Change a password later with `leveret ctl change_password`.
default_user = admin
default_pass = $(<admin-password)
default_users.app.password = $(<app-password)
default_users.app.vhost_pattern = ^/$

# Above this backlog, the publishers of a new cluster wait. No message is dropped.
# Change it later with `leveret ctl set_vhost_limits`.
default_limits.vhosts.init.pattern = ^/$
default_limits.vhosts.init.max_bytes = {VHOST_BYTES}
{proxies}"
    )
}

fn proxy_networks(installation: &Installation) -> impl Iterator<Item = &Network> {
    installation
        .proxies
        .iter()
        .flat_map(|proxy| &proxy.networks)
}

/// The packaged `haproxy.cfg` with the installation's nodes.
pub(crate) fn haproxy(installation: &Installation) -> String {
    let mut text = "\
# Written by `leveret init`. HAProxy passes TLS through, so it needs no certificate.
# Its name and address must be known to the nodes: `leveret init --proxy NAME`.
"
    .to_owned();
    let is_ipv6_name = |name: &Host| name.address().is_some_and(|address| address.is_ipv6());
    let has_ipv6 = proxy_networks(installation).any(Network::is_ipv6)
        || installation.names().iter().any(is_ipv6_name);
    let has_names = installation
        .hosts
        .iter()
        .any(|host| host.address().is_none());
    for line in HAPROXY.lines().skip_while(|line| line.starts_with('#')) {
        match line.split_whitespace().next() {
            Some("server") => {}
            Some("maxconn") => {
                let connections = installation.hosts.len().max(3) * NODE_CONNECTIONS;
                text += &format!("    maxconn {connections}\n");
            }
            Some("frontend") if has_names => text += &format!("{RESOLVERS}\n{line}\n"),
            Some("bind") if has_ipv6 => text += &format!("    bind :::{PROXY_PORT} v4v6\n"),
            _ => text += &format!("{line}\n"),
        }
    }
    for host in &installation.hosts {
        let address = host.bracketed();
        text += &format!("    server {host} {address}:{NODE_PORT} check\n");
        if host.address().is_none() {
            text += &format!(
                "    server {host}_dns {host}:{NODE_PORT} check init-addr none resolvers dns \
                 resolve-prefer ipv4\n"
            );
        }
    }
    text
}

/// A whole `prometheus.yml`. The alert rules expect the job's name.
pub(crate) fn prometheus(installation: &Installation) -> String {
    let mut targets = String::new();
    for host in &installation.hosts {
        targets += &format!("          - \"{}:{METRICS_PORT}\"\n", host.bracketed());
    }
    format!(
        "\
# Written by `leveret init`. For an existing Prometheus, add the rule file and the job to its file.
global:
  evaluation_interval: 15s

# Name your Alertmanager here, or the alerts reach nobody.
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: [\"localhost:9093\"]

rule_files:
  - leveret-alerts.yml

scrape_configs:
  - job_name: leveret
    scrape_interval: 15s
    scheme: https
    tls_config:
      ca_file: leveret-ca.pem
    static_configs:
      - targets:
{targets}"
    )
}
