//! The clients' settings, which a run prints. The pages in `docs/clients` explain each line.

use std::path::Path;

use crate::installation::Installation;
use crate::name::Host;
use crate::report::shell_word;
use crate::templates::{NODE_PORT, PROXY_PORT};

/// Where the settings expect `ca.pem` on a client's host.
pub(crate) const CLIENT_CA_FILE: &str = "/etc/ssl/leveret-ca.pem";

/// A user, and the virtual host that it works in.
#[derive(Debug)]
pub(crate) struct Login {
    pub user: String,
    pub vhost: String,
    /// Set if this run has generated the password, which then needs no escaping. An older one may
    /// have been revoked.
    pub new_password: Option<String>,
}

impl Login {
    /// The password's file within the installation's folder.
    pub fn file(&self) -> String {
        format!("{}-password", self.user)
    }
}

/// The addresses that clients dial: those of the proxies, or else those of the nodes.
fn addresses(installation: &Installation) -> Vec<String> {
    let address = |host: &Host, port: u16| format!("{}:{port}", host.bracketed());
    if installation.proxies.is_empty() {
        let hosts = installation.hosts.iter();
        return hosts.map(|host| address(host, NODE_PORT)).collect();
    }
    let proxies = installation.proxies.iter();
    proxies
        .map(|proxy| address(&proxy.name, PROXY_PORT))
        .collect()
}

/// The settings of amqplib, Spring Boot, oslo.messaging and Celery.
pub(crate) fn settings(dir: &Path, installation: &Installation, login: &Login) -> String {
    let Login { user, vhost, .. } = login;
    let file = shell_word(&dir.join(login.file()).to_string_lossy());
    let password = login.new_password.as_deref().unwrap_or("PASSWORD");
    let remark = if login.new_password.is_some() {
        format!("Its password is shown only now, and is kept in {file}.")
    } else {
        format!(
            "Replace PASSWORD by its current password. {file} has the first one, unless you \
             have updated it."
        )
    };
    let addresses = addresses(installation);
    let joined = |separator: &str, form: &dyn Fn(&String) -> String| {
        Vec::from_iter(addresses.iter().map(form)).join(separator)
    };
    let spring_addresses = addresses.join(",");
    let amqplib_hosts = joined(", ", &|address| format!("{address:?}"));
    let amqplib_vhost = vhost.replace('/', "%2F");
    let oslo_hosts = joined(",", &|address| format!("{user}:{password}@{address}"));
    let oslo_vhost = vhost.trim_start_matches('/');
    let celery_urls = joined(";", &|address| {
        format!("amqps://{user}:{password}@{address}/{vhost}")
    });
    format!(
        r#"
The settings for the user `{user}` follow. {remark}

// amqplib: in an ES module
import {{ readFileSync }} from "node:fs";
import amqp from "amqplib";

// Call this again when the connection closes. Publish on a confirm channel, and set a prefetch count.
export async function connect() {{
  const ca = readFileSync("{CLIENT_CA_FILE}");
  for (const address of [{amqplib_hosts}]) {{
    try {{
      const connection = await amqp.connect(`amqps://{user}:{password}@${{address}}/{amqplib_vhost}?heartbeat=10`, {{ ca, timeout: 5000 }});
      return connection.on("error", console.error);
    }} catch (error) {{
      console.error(error);
    }}
  }}
  throw new Error("No node of the broker answers");
}}

# Spring Boot: in application.properties
spring.rabbitmq.addresses={spring_addresses}
spring.rabbitmq.username={user}
spring.rabbitmq.password={password}
spring.rabbitmq.virtual-host={vhost}
spring.rabbitmq.ssl.enabled=true
spring.rabbitmq.ssl.bundle=leveret
spring.ssl.bundle.pem.leveret.truststore.certificate=file:{CLIENT_CA_FILE}
spring.rabbitmq.requested-heartbeat=10s
spring.rabbitmq.connection-timeout=5s
spring.rabbitmq.publisher-confirm-type=correlated
spring.rabbitmq.publisher-returns=true

# oslo.messaging: in each service's configuration file
[DEFAULT]
transport_url = rabbit://{oslo_hosts}/{oslo_vhost}

[oslo_messaging_rabbit]
ssl = true
ssl_ca_file = {CLIENT_CA_FILE}
kombu_failover_strategy = shuffle
kombu_reconnect_delay = 0.1
heartbeat_timeout_threshold = 10
amqp_durable_queues = true
rabbit_qos_prefetch_count = 100

# Celery: in celeryconfig.py
import ssl

from celery import signals

broker_url = "{celery_urls}"
broker_use_ssl = {{"ca_certs": "{CLIENT_CA_FILE}", "cert_reqs": ssl.CERT_REQUIRED, "server_hostname": None}}
broker_transport_options = {{"confirm_publish": True}}
broker_heartbeat = 10
task_publish_retry_policy = {{"max_retries": 30}}
task_acks_late = True


@signals.worker_init.connect
def allow_long_tasks(sender, **_):
    for queue in sender.app.amqp.queues.values():
        queue.consumer_arguments = {{"x-consumer-timeout": 7 * 86_400_000, **(queue.consumer_arguments or {{}})}}
    if "prefork" not in str(sender.pool_cls):
        sender.app.conf.update(broker_heartbeat=0)
"#
    )
}
