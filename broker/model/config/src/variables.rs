//! RabbitMQ's further environment variables: `RABBITMQ_LOG`, those of discovery by Consul, and those
//! that Leveret ignores although an operator or a client can notice that.

use crate::LogLevel;
use crate::files::{OVERRIDE, Setting, Settings};
use crate::ignored::Consequence;
use crate::keys::formation::BACKEND;
use crate::logging::{FORMATTED_OUTPUTS, LOG_CATEGORIES};
use crate::reader::Key;
use crate::sources::Variables;

const LOG: &str = "RABBITMQ_LOG";

/// The resolver's settings in Erlang's `inetrc` file.
pub(crate) const INETRC: &str = "Names are resolved by the system, for IPv4 and IPv6 alike. Move \
    the file's hosts and name servers to /etc/hosts and /etc/resolv.conf.";
/// The port of Erlang's port mapper.
pub(crate) const EPMD: &str = "Leveret has no epmd, so that port stays closed. All nodes use the \
    port of `RABBITMQ_DIST_PORT`, unless the node list names another.";
/// The product's name and version.
pub(crate) const PRODUCT: &str =
    "Clients see the product RabbitMQ, and the version of `leveret.compatibility`.";
/// A directory for a part of the data.
pub(crate) const ONE_DIRECTORY: &str = "All messages are in the node's data directory, so that \
    disk needs the space. `leveret.data_dir` or `RABBITMQ_MNESIA_BASE` moves it.";

/// Rows of (variables, consequence and remedy).
const IGNORED: &[(&[&str], &str)] = &[
    (&["ERL_INETRC"], INETRC),
    (&["ERL_EPMD_PORT"], EPMD),
    (
        &["RABBITMQ_PRODUCT_NAME", "RABBITMQ_PRODUCT_VERSION"],
        PRODUCT,
    ),
    (
        &["RABBITMQ_QUORUM_DIR", "RABBITMQ_STREAM_DIR"],
        ONE_DIRECTORY,
    ),
    (
        &["RABBITMQ_MAX_OPEN_FILES"],
        "The node raises its limit on open files to the hard limit. `connection_max` limits the \
         connections.",
    ),
    (
        &["RABBITMQ_KEEP_PID_FILE_ON_EXIT"],
        "A node removes its PID file when it stops.",
    ),
    (
        &["RABBITMQ_FEATURE_FLAGS"],
        "Clients can use the features of all of RabbitMQ's flags.",
    ),
    (
        &["RABBITMQ_VM_MEMORY_HIGH_WATERMARK"],
        "Publishers are blocked at the limit of `vm_memory_high_watermark`. Set that key.",
    ),
];

/// The variables by which old images of RabbitMQ restrict access, each with the key in its place.
#[rustfmt::skip]
const RETIRED: &[(&str, &str)] = &[
    ("RABBITMQ_DEFAULT_USER_FILE", "default_user"),
    ("RABBITMQ_DEFAULT_PASS_FILE", "default_pass"),
    ("RABBITMQ_SSL_CACERTFILE", "ssl_options.cacertfile"),
    ("RABBITMQ_SSL_CERTFILE", "ssl_options.certfile"),
    ("RABBITMQ_SSL_DEPTH", "ssl_options.depth"),
    ("RABBITMQ_SSL_FAIL_IF_NO_PEER_CERT", "ssl_options.fail_if_no_peer_cert"),
    ("RABBITMQ_SSL_VERIFY", "ssl_options.verify"),
    ("RABBITMQ_MANAGEMENT_SSL_CACERTFILE", "management.ssl.cacertfile"),
    ("RABBITMQ_MANAGEMENT_SSL_CERTFILE", "management.ssl.certfile"),
    ("RABBITMQ_MANAGEMENT_SSL_DEPTH", "management.ssl.depth"),
    ("RABBITMQ_MANAGEMENT_SSL_FAIL_IF_NO_PEER_CERT", "management.ssl.fail_if_no_peer_cert"),
    ("RABBITMQ_MANAGEMENT_SSL_VERIFY", "management.ssl.verify"),
];

/// The variables of RabbitMQ's Consul plugin, with their keys below `cluster_formation.consul`.
const CONSUL: &[(&str, &str)] = &[
    ("CLUSTER_NAME", "cluster_name"),
    ("CONSUL_ACL_TOKEN", "acl_token"),
    ("CONSUL_DEREGISTER_AFTER", "deregister_after"),
    ("CONSUL_DOMAIN", "domain_suffix"),
    ("CONSUL_HOST", "host"),
    (
        "CONSUL_INCLUDE_NODES_WITH_WARNINGS",
        "include_nodes_with_warnings",
    ),
    ("CONSUL_LOCK_PREFIX", "lock_prefix"),
    ("CONSUL_PORT", "port"),
    ("CONSUL_SCHEME", "scheme"),
    ("CONSUL_SVC", "svc"),
    ("CONSUL_SVC_ADDR", "svc_addr"),
    ("CONSUL_SVC_ADDR_AUTO", "svc_addr_auto"),
    ("CONSUL_SVC_ADDR_NIC", "svc_addr_nic"),
    ("CONSUL_SVC_ADDR_NODENAME", "svc_addr_use_nodename"),
    ("CONSUL_SVC_ID", "svc_id"),
    ("CONSUL_SVC_PORT", "svc_port"),
    ("CONSUL_SVC_TAGS", "svc_tags"),
    ("CONSUL_SVC_TTL", "svc_ttl"),
    ("CONSUL_USE_LONGNAME", "use_longname"),
];

impl Settings {
    /// Adds the variables of Consul, if that is the backend. As in RabbitMQ, they replace the files'
    /// values. They do not replace those of `--set`.
    pub(crate) fn add_consul_variables(&mut self, variables: Variables) {
        let backend = Key::dotted(BACKEND);
        let backend = self.all.iter().rfind(|setting| setting.key == backend);
        if !backend.is_some_and(|setting| setting.value.ends_with("consul")) {
            return;
        }
        for (name, rest) in CONSUL {
            let Some(value) = variables(name).filter(|value| !value.is_empty()) else {
                continue;
            };
            let key = Key::dotted("cluster_formation.consul").child(rest);
            let mut given = self
                .all
                .iter()
                .filter(|setting| setting.key.starts_with(&key));
            if given.any(|setting| setting.origin == OVERRIDE) {
                continue;
            }
            self.all.retain(|setting| !setting.key.starts_with(&key));
            let mut add =
                |key, value: &str| self.all.push(Setting::literal(key, value.to_owned(), name));
            match *rest {
                // Kubernetes sets it to `tcp://ADDRESS:PORT` if a Service is named `consul`.
                "port" => add(key, value.rsplit(':').next().unwrap_or_default()),
                "svc_tags" => {
                    for (number, tag) in value.split(',').filter(|tag| !tag.is_empty()).enumerate()
                    {
                        add(key.child(&number.to_string()), tag.trim());
                    }
                }
                _ => add(key, &value),
            }
        }
    }

    /// Records the variables that are set and ignored, and refuses those that restrict access.
    pub(crate) fn add_ignored_variables(&mut self, variables: Variables) {
        let value_of = |name: &str| variables(name).filter(|value| !value.is_empty());
        for (names, why) in IGNORED {
            for name in names.iter().filter(|name| value_of(name).is_some()) {
                self.ignore(
                    (*name).to_owned(),
                    "environment",
                    (why, Consequence::Visible),
                );
            }
        }
        for (name, key) in RETIRED {
            let parsed = Key::dotted(key);
            if value_of(name).is_some() && self.all.iter().all(|setting| setting.key != parsed) {
                let message = format!(
                    "`{name}` is not supported, and may restrict access. Set `{key}` instead"
                );
                self.problem("environment", message);
            }
        }
    }

    /// Adds `RABBITMQ_LOG`, a list such as `warning,connection=debug,+json`. As in RabbitMQ, its
    /// levels replace those of the files, and its format is only a default.
    pub(crate) fn add_log_variable(&mut self, variables: Variables) {
        let line = variables(LOG).unwrap_or_default();
        let setting =
            |key: String, value: &str| Setting::literal(Key::dotted(&key), value.into(), LOG);
        for item in line.split(',').filter(|item| !item.is_empty()) {
            let (category, level) = match item.split_once('=') {
                Some(both) => both,
                None if LOG_CATEGORIES.contains(&item) => (item, "info"),
                None => ("default", item),
            };
            let is_category = category == "default" || LOG_CATEGORIES.contains(&category);
            match item {
                "+json" => {
                    let outputs = FORMATTED_OUTPUTS.iter().take(2);
                    let json = outputs.map(|name| setting(format!("log.{name}.formatter"), "json"));
                    self.all.splice(..0, json);
                }
                "-color" => self
                    .all
                    .insert(0, setting("log.console.use_colors".into(), "false")),
                "-json" | "+color" | "+single_line" | "-single_line" => {}
                _ if is_category && LogLevel::from_name(level).is_some() => {
                    self.all
                        .push(setting(format!("log.{category}.level"), level));
                }
                _ => self.warnings.push(format!(
                    "{LOG}: `{item}` has no effect: the log has no such category or level"
                )),
            }
        }
    }
}
