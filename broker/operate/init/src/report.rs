//! What a run prints: the next commands, and the clients' settings.

use std::path::Path;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::installation::Installation;
use crate::name::Host;
use crate::templates::{NODE_PORT, PROXY_PORT};

/// Where the printed settings expect `ca.pem` on a client's host.
const CLIENT_CA_FILE: &str = "/etc/ssl/leveret-ca.pem";

/// The commands that bring the `changed` files of `dir` into effect.
pub(crate) fn steps(
    dir: &Path,
    before: &Installation,
    after: &Installation,
    changed: &[String],
) -> String {
    let dir = shell_word(&dir.to_string_lossy());
    let has_changed = |prefix: &str| changed.iter().any(|name| name.starts_with(prefix));
    let mut text = if changed.is_empty() {
        format!("{dir} is up to date.\n")
    } else {
        format!("Wrote {dir}. It has the cluster's secrets: keep it private, and back it up.\n")
    };
    let mut step = |title: &str, is_meant: &dyn Fn(&Host) -> bool, command: &str| {
        let hosts = after.hosts.iter().filter(|host| is_meant(host));
        let hosts = Vec::from_iter(hosts.map(Host::as_str)).join(" ");
        if !hosts.is_empty() {
            text += &format!("\n{title}:\n\nfor host in {hosts}; do {command}; done\n");
        }
    };
    step(
        "Copy the folders to the hosts, which need Leveret's package",
        &|host| has_changed(&host.file("")),
        &format!(
            "tar -C {dir}/hosts/$host --owner=leveret --group=leveret -cf - . \
             | ssh root@$host tar -C /etc/leveret -xf -"
        ),
    );
    step(
        "Start the new nodes",
        &|host| !before.hosts.contains(host),
        "ssh root@$host systemctl restart --no-block leveret",
    );
    step(
        "If the cluster already runs, restart its nodes one by one, so that they trust the proxies",
        &|host| before.hosts.contains(host) && before.proxies != after.proxies,
        "ssh root@$host systemctl restart leveret",
    );
    for host in before
        .hosts
        .iter()
        .filter(|host| !after.hosts.contains(host))
    {
        let node = shell_word(&format!("leveret@{}", host.bracketed()));
        text += &format!(
            "\nIf {host} is a member, run this on another node:\n\n\
             leveret ctl forget_cluster_node {node}\n"
        );
    }
    text.push('\n');
    if has_changed("haproxy.cfg") && !after.proxies.is_empty() {
        text += &format!("Copy {dir}/haproxy.cfg to /etc/haproxy, and reload HAProxy.\n");
    }
    if has_changed("prometheus/") {
        text += &format!("Copy {dir}/prometheus/* to /etc/prometheus, and reload Prometheus.\n");
    }
    if let Some(host) = after.hosts.first() {
        text += &format!(
            "The web page is https://{}:15671, for `admin` with the password in \
             {dir}/admin-password.\n",
            host.bracketed()
        );
    }
    text + &format!("Copy {dir}/ca.pem to {CLIENT_CA_FILE} on the clients' hosts.\n")
}

/// Quotes `text` for a POSIX shell if it needs that.
fn shell_word(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./@".contains(&byte);
    if text.bytes().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// The settings of oslo.messaging and Celery, for the user `app`.
pub(crate) fn client_settings(installation: &Installation, password: &str) -> String {
    let password = utf8_percent_encode(password, NON_ALPHANUMERIC);
    let login = |host: &Host, port: u16| format!("app:{password}@{}:{port}", host.bracketed());
    let logins: Vec<String> = if installation.proxies.is_empty() {
        let hosts = installation.hosts.iter();
        hosts.map(|host| login(host, NODE_PORT)).collect()
    } else {
        let proxies = installation.proxies.iter();
        proxies
            .map(|proxy| login(&proxy.name, PROXY_PORT))
            .collect()
    };
    let oslo_hosts = logins.join(",");
    let celery_urls =
        Vec::from_iter(logins.iter().map(|login| format!("amqps://{login}//"))).join(";");
    format!(
        r#"
# oslo.messaging: in each service's configuration file
[DEFAULT]
transport_url = rabbit://{oslo_hosts}/

[oslo_messaging_rabbit]
ssl = true
ssl_ca_file = {CLIENT_CA_FILE}
kombu_failover_strategy = shuffle
kombu_reconnect_delay = 0.1
heartbeat_timeout_threshold = 10

# Celery: in celeryconfig.py
import ssl

broker_url = "{celery_urls}"
broker_use_ssl = {{"ca_certs": "{CLIENT_CA_FILE}", "cert_reqs": ssl.CERT_REQUIRED, "server_hostname": None}}
broker_transport_options = {{"confirm_publish": True}}
broker_heartbeat = 10
task_publish_retry_policy = {{"max_retries": 30}}
task_acks_late = True
"#
    )
}

/// A note if the cluster is too small to survive a failure.
pub(crate) fn size_note(installation: &Installation) -> Option<String> {
    let count = installation.hosts.len();
    (count < 3).then(|| {
        format!("a cluster of {count} stops when one node fails. Three hosts survive a failure.")
    })
}
