//! What it means that a parameter without a key in `rabbitmq.conf` is ignored.

use super::parameters;
use crate::ignored::Consequence::{self, Harmless, NoEffect, Visible};
use crate::keys::{self, reasons};
use crate::reader::Key;
use crate::variables::{EPMD, INETRC, ONE_DIRECTORY, PRODUCT};

/// The reason for the operator, and its weight.
pub(crate) type Reason = (&'static str, Consequence);

const NO_EQUIVALENT: &str = "Tunes Erlang, or a part of RabbitMQ that Leveret does not have.";
/// A parameter of Erlang's own applications.
pub(super) const TUNES_ERLANG: Reason = (NO_EQUIVALENT, Harmless);
/// A parameter of RabbitMQ or a plugin.
pub(super) const ABSENT: Reason = (NO_EQUIVALENT, NoEffect);

/// Rows of (prefixes, consequence and remedy, weight). A prefix is the start of a translated key,
/// of `application.parameter`, or of a flag.
#[rustfmt::skip]
const REASONS: &[(&str, &str, Consequence)] = &[
    ("kernel.inet_dist_listen_m", reasons::INTER_NODE_PORT, Visible),
    ("kernel.inetrc", INETRC, Visible),
    ("kernel.net_ticktime kernel.net_tickintensity aten.", reasons::FAILURE_DETECTION, NoEffect),
    ("kernel.logger lager. log_levels",
        "The log follows only the `log` keys, such as `log.file` and `log.default.level`.", Visible),
    ("kernel.inet_default_ kernel.inet_dist_connect_options kernel.inet_dist_listen_options",
        "Sockets take their options from `tcp_listen_options`.", NoEffect),
    ("-epmd_port -erl_epmd_port", EPMD, Visible),
    ("-setcookie",
        "Nodes and tools authenticate with the cookie file. Set `RABBITMQ_ERLANG_COOKIE`.", Visible),
    ("-name -sname", "The node's name is that of `RABBITMQ_NODENAME`.", Visible),
    ("+S", "The node uses all cores. `leveret.worker_threads` limits its workers.", Harmless),
    ("mnesia.dir ra.data_dir ra.wal_data_dir osiris.data_dir data_dir", ONE_DIRECTORY, Visible),
    ("osiris.port_range osiris.replica_ip_address_family", reasons::STREAM_PORTS, Visible),
    ("product_name product_version", PRODUCT, Visible),
    ("server_properties", "Clients see only the built-in server properties and `cluster_name`.",
        Visible),
    ("trace_vhosts", "The firehose stays off. Run `trace_on` once; it lasts through restarts.",
        Visible),
    ("track_auth_attempt_source", "Logins are always counted by their source.", Harmless),
    ("enabled_plugins_file",
        "The plugins are those of `enabled_plugins`. Set `RABBITMQ_ENABLED_PLUGINS_FILE`.", Visible),
    ("channel_interceptor message_interceptors incoming_message_interceptors \
      mqtt.message_interceptors", reasons::INTERCEPTORS, Visible),
    ("quorum_queue_member_placement_tag member_placement_module", reasons::PLACEMENT, Visible),
    ("quorum_membership_reconciliation_", reasons::RECONCILIATION, NoEffect),
    ("mirroring_sync_max_throughput", reasons::CATCH_UP, NoEffect),
    ("dead_letter_worker_",
        "The `leveret.dead_letters` keys bound the dead letters in flight.", NoEffect),
    ("stomp.max_body_length stomp.max_header",
        "Only `stomp.max_frame_size` and `max_message_size` limit a frame.", Visible),
    ("rabbitmq_shovel.defaults",
        "Static shovels have the built-in defaults. Give the options in each shovel.", Visible),
    ("amqp_client.prefer_ipv6", "Links try a name's addresses in the system's order.", Visible),
    ("amqp10_client.", reasons::AMQP10_LINK_TLS, Visible),
    ("rabbitmq_management_agent.filter_", reasons::METRIC_FILTER, Visible),
    ("tcp_listen_options.linger", reasons::LINGER, NoEffect),
    ("management.listener.cowboy_opts management.tcp.cowboy_opts management.ssl.cowboy_opts \
      prometheus.tcp.cowboy_opts prometheus.ssl.cowboy_opts", reasons::WEB_SERVER, NoEffect),
];

/// The reason for ignoring the parameter or flag `name`. `otherwise` applies to one without a row.
pub(super) fn reason(name: &str, otherwise: Reason) -> Reason {
    let is_match = |prefixes: &str| prefixes.split(' ').any(|prefix| name.starts_with(prefix));
    let row = REASONS.iter().find(|(prefixes, ..)| is_match(prefixes));
    row.map_or(otherwise, |(_, why, weight)| (why, *weight))
}

/// The parameters that RabbitMQ 3.10 to 4.3 read, that look like restrictions, and that have
/// neither a key nor a row in [`parameters`].
const WITHOUT_KEY: &str = "auth_oauth2.uaa_jwt_decoder credentials_obfuscation_fallback_secret \
    exchange_types management.enable_uaa test_auth_backends trust_store";

/// Whether RabbitMQ itself never reads the parameter at `path`, as after a slip in its name or in
/// the name of its application.
pub(super) fn is_unknown_to_rabbitmq(path: &Key) -> bool {
    let (name, mut real) = (path.to_string(), WITHOUT_KEY.split(' ').map(Key::dotted));
    let starts_key = |key: &str| {
        let rest = key.strip_prefix(name.as_str());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    !real.any(|prefix| path.starts_with(&prefix))
        && !parameters::has_row(path)
        && !keys::all().any(|spec| starts_key(spec.name))
}
