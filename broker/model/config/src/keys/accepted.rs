//! RabbitMQ's keys that are harmless to ignore. They are accepted so that an existing configuration
//! starts a node unchanged, and each is logged. Their values are not checked.
//!
//! A key that restricts who may connect or what they may do never belongs here. It is enforced, or
//! listed with [`KeySpec::absent`].

use super::KeySpec;
use super::cluster::NOT_FOR_DISCOVERY;
use super::reasons::*;
use crate::ignored::Consequence;
use crate::kind::Kind;
use crate::variables::{ONE_DIRECTORY, PRODUCT};

/// Builds the table from `reason => { "prefix" ["rest" ...] ... }`. A key whose value reports
/// show is written `"rest" => KIND`. `config check` does not warn about a group with `#[tuning]`,
/// and a starting node warns about one with `#[visible]`.
macro_rules! ignored {
    (@kind) => { UNREAD };
    (@kind $kind:ident) => { $kind };
    (@groups $(($consequence:expr, $why:expr) { $($prefix:literal [$($rest:literal $(=> $kind:ident)?)*])* })*) => {
        &[$($($(KeySpec::accepted(concat!($prefix, $rest), ignored!(@kind $($kind)?), $why).with_consequence($consequence),)*)*)*]
    };
    (@mark) => { Consequence::NoEffect };
    (@mark tuning) => { Consequence::Harmless };
    (@mark visible) => { Consequence::Visible };
    ($($(#[$mark:ident])? $($why:literal)? $($named:ident)? => $keys:tt)*) => {
        ignored!(@groups $((ignored!(@mark $($mark)?), $($why)? $($named)?) $keys)*)
    };
}

const UNREAD: Kind = Kind::Text(|_, _| ());
const CLUSTER_TAG: Kind = Kind::Text(|c, text| *c.config.cluster.tags.entry(&c.name) = text);
const NODE_TAG: Kind = Kind::Text(|c, text| *c.config.node.tags.entry(&c.name) = text);

pub(super) const KEYS: &[KeySpec] = ignored! {
    #[tuning] "Connections are accepted by one task per listener." => {
        "" ["num_acceptors.ssl" "num_acceptors.tcp"]
    }
    "A node serves clients only once it has started completely." => {
        "" ["listeners.startup_delay"]
    }
    #[tuning] "Leveret writes no Erlang crash reports, from which this hides passwords." => {
        "credentials_obfuscation." ["cipher" "enabled" "hash" "iterations"]
    }
    #[visible] "Rules that expect a client's host name will not work, because connections are listed and authorized by address." => {
        "" ["reverse_dns_lookups"]
    }
    "The socket keeps the system's setting." => {
        "" ["tcp_listen_options"]
        "tcp_listen_options." [
            "buffer" "delay_send" "dontroute" "exit_on_close" "fd" "high_msgq_watermark"
            "high_watermark" "low_msgq_watermark" "low_watermark" "port"
        ]
    }
    LINGER => {
        "tcp_listen_options." ["linger.on" "linger.timeout"]
        "mqtt.tcp_listen_options." ["linger.on" "linger.timeout"]
        "stomp.tcp_listen_options." ["linger.on" "linger.timeout"]
        "stream.tcp_listen_options." ["linger.on" "linger.timeout"]
    }
    "A client that stops reading stays connected until its heartbeats stop. Set `heartbeat`." => {
        "tcp_listen_options." ["send_timeout" "send_timeout_close"]
        "mqtt.tcp_listen_options." ["send_timeout" "send_timeout_close"]
        "stomp.tcp_listen_options." ["send_timeout" "send_timeout_close"]
        "stream.tcp_listen_options." ["send_timeout" "send_timeout_close"]
    }
    #[visible] "Packets have no type of service or priority. Mark them by their port in the firewall." => {
        "tcp_listen_options." ["priority" "tos"]
        "mqtt.tcp_listen_options." ["priority" "tos"]
        "stomp.tcp_listen_options." ["priority" "tos"]
        "stream.tcp_listen_options." ["priority" "tos"]
    }
    "A listener's certificate and key come only from `certfile` and `keyfile`." => {
        "management.listener." ["ssl_opts" "ssl_opts.cert" "ssl_opts.key.$type"]
        "" ["ssl_options" "ssl_options.cert" "ssl_options.key.$type"]
    }
    "A certificate is given as a file, and rustls has no DH parameters, PSK identity or log of alerts." => {
        "web_mqtt.ssl." ["cert" "dh" "dhfile" "log_alert" "psk_identity"]
        "web_stomp.ssl." ["cert" "dh" "dhfile" "log_alert" "psk_identity"]
    }
    "Changed files are always read again." => {
        "" ["ssl_options.bypass_pem_cache"]
    }
    "rustls offers only suites with forward secrecy, takes the first that the client lists, and has no renegotiation. `ciphers` limits the suites." => {
        "management.listener.ssl_opts." [
            "client_renegotiation" "dh" "dhfile" "honor_cipher_order" "honor_ecc_order"
            "psk_identity" "secure_renegotiate"
        ]
        "management.ssl." [
            "client_renegotiation" "honor_cipher_order" "honor_ecc_order" "secure_renegotiate"
        ]
        "prometheus.ssl." [
            "client_renegotiation" "honor_cipher_order" "honor_ecc_order" "secure_renegotiate"
        ]
        "" ["ssl_allow_poodle_attack"]
        "ssl_options." [
            "client_renegotiation" "dh" "dhfile" "honor_cipher_order" "honor_ecc_order"
            "psk_identity" "secure_renegotiate"
        ]
    }
    #[tuning] "A log entry is always one line." => {
        "log." ["$output.formatter.single_line" "syslog.multiline_mode"]
    }
    "The colours of the log, and its lines about TLS, are fixed." => {
        "log.console.color_esc_seqs." [
            "alert" "critical" "debug" "emergency" "error" "info" "notice" "warning"
        ]
        "" [
            "management.listener.ssl_opts.log_alert" "ssl_options.log_alert" "ssl_options.log_level"
        ]
    }
    "Definitions come from local files." => {
        "definitions." ["hashing.algorithm" "https.url"]
        "definitions.tls." [
            "cacertfile" "cacerts.$name" "cert" "certfile" "ciphers.$cipher" "crl_check" "depth"
            "dh" "fail_if_no_peer_cert" "keyfile" "log_alert" "log_level" "password" "reuse_session"
            "reuse_sessions" "secure_renegotiate" "verify" "versions.$version"
        ]
    }
    FAILURE_DETECTION => {
        "" ["cluster_keepalive_interval" "net_ticktime"]
        "raft.adaptive_failure_detector." [
            "detection_threshold" "heartbeat_interval" "poll_interval" "scaling_factor"
        ]
    }
    #[visible] "Clients can use the feature, because Leveret deprecates none." => {
        "" ["deprecated_features.permit.$name"]
    }
    #[visible] INTERCEPTORS => {
        "" [
            "channel_interceptor.priorities.$name" "message_interceptors.$stage.$name.$key"
            "message_interceptors.incoming.$interceptor.overwrite"
            "mqtt.message_interceptors.$stage.$name.$key"
        ]
    }
    "Memory is the process's resident set without mapped files." => {
        "" ["vm_memory_calculation_strategy"]
    }
    #[tuning] "Tuning of the Erlang runtime." => {
        "" [
            "background_gc_enabled" "background_gc_target_interval" "default_worker_pool_size"
            "delegate_count" "erlang.K" "hipe_compile" "log.error_logger_format_depth"
            "log.summarize_process_state" "socket_writer.gc_threshold"
        ]
        "sysmon_handler." ["thresholds.busy_ports" "thresholds.busy_processes"]
        "sysmon_handler.triggers." [
            "distribution_port" "port" "process.garbage_collection" "process.heap_size"
            "process.long_scheduled_execution"
        ]
    }
    #[visible] INTER_NODE_PORT => {
        "" ["distribution.listener.port_range.max" "distribution.listener.port_range.min"]
    }
    #[tuning] "Tuning of Mnesia or Khepri; metadata is in the journal." => {
        "" [
            "metadata_store.khepri.default_timeout" "metadata_store.khepri.snapshot_interval"
            "mnesia_table_loading_retry_limit" "mnesia_table_loading_retry_timeout"
        ]
    }
    #[tuning] "Tuning of RabbitMQ's message store; messages are in the journal." => {
        "" [
            "classic_queue.default_version" "message_store_shutdown_timeout"
            "queue_index_embed_msgs_below" "vhost_restart_strategy"
        ]
    }
    "Tuning of RabbitMQ's replication." => {
        "" ["mirroring_sync_batch_size"]
        "quorum_queue." [
            "commands_soft_limit" "compress_mem_tables" "compute_checksums"
            "max_append_entries_rpc_batch_size" "segment_compute_checksums" "segment_max_entries"
            "segment_max_size_bytes" "snapshot_chunk_size" "wal_compute_checksums"
            "wal_max_batch_size" "wal_max_entries" "wal_max_size_bytes"
        ]
        "raft." [
            "segment_max_entries" "snapshot_chunk_size" "wal_hibernate_after" "wal_max_batch_size"
            "wal_max_entries" "wal_max_size_bytes"
        ]
    }
    #[visible] "The unacknowledged messages of an unreachable node's consumers are redelivered after `cluster.silence_ms`." => {
        "" ["consumer_disconnected_timeout"]
    }
    CATCH_UP => {
        "" ["mirroring_sync_max_throughput"]
    }
    #[visible] PLACEMENT => {
        "" ["quorum_queue.member_placement_tag"]
    }
    RECONCILIATION => {
        "quorum_queue.continuous_membership_reconciliation." [
            "auto_remove" "enabled" "interval" "target_group_size" "trigger_interval"
        ]
    }
    #[visible] ONE_DIRECTORY => {
        "" ["raft.data_dir" "stream.data_dir"]
    }
    #[visible] METRIC_FILTER => {
        "" [
            "management_agent.filter_aggregated_queue_metrics_pattern"
            "prometheus.filter_aggregated_queue_metrics_pattern"
        ]
    }
    "Statistics are always collected." => {
        "" [
            "collect_statistics" "collect_statistics_interval"
            "management_agent.disable_metrics_collector" "statistics_level"
        ]
        "management." [
            "db_cache_multiplier" "delegate_count" "rates_mode"
            "sample_retention_policies.$section.$interval"
        ]
    }
    "The log has no message of the day." => {
        "" ["motd_file"]
    }
    #[visible] PRODUCT => {
        "" ["product.name" "product.version"]
    }
    "Only shown, in the overview and the status." => {
        "" ["cluster_tags.$tag" => CLUSTER_TAG "node_tags.$tag" => NODE_TAG]
    }
    "The HTTP API has no access log; the audit trail records its changes." => {
        "" ["http_dispatch.access_log_dir" "management.http_log_dir"]
    }
    "The syslog client takes its certificates from files, and neither renegotiates nor resumes a session." => {
        "log.syslog.ssl_options." [
            "cert" "client_renegotiation" "dh" "dhfile" "fail_if_no_peer_cert" "honor_cipher_order"
            "honor_ecc_order" "key.$type" "log_alert" "psk_identity" "reuse_sessions"
            "secure_renegotiate"
        ]
    }
    NOT_FOR_DISCOVERY => {
        "cluster_formation.aws." [
            "access_key_id" "ec2_instance_states.$state" "hostname_path" "hostname_path.$number"
            "instance_tags" "instance_tags.$name" "region" "secret_key" "use_autoscaling_group"
            "use_private_ip"
        ]
        "cluster_formation.consul." [
            "lock_timeout" "lock_wait_time" "ssl_options"
        ]
        "cluster_formation.consul.ssl_options." [
            "cert" "dh" "dhfile" "fail_if_no_peer_cert" "key.$type" "log_alert" "psk_identity"
            "reuse_sessions" "secure_renegotiate"
        ]
        "cluster_formation." [
            "discovery_retry_interval" "discovery_retry_limit" "internal_lock_retries"
            "lock_retry_limit" "lock_retry_timeout" "node_cleanup.interval"
            "node_cleanup.only_log_warning" "node_type" "proxy.http_proxy" "proxy.https_proxy"
            "proxy.proxy_exclusions.$name" "randomized_startup_delay_range.max"
            "randomized_startup_delay_range.min"
        ]
        "cluster_formation.etcd." [
            "lock_timeout" "lock_wait_time" "ssl_options"
        ]
        "cluster_formation.etcd.ssl_options." [
            "cert" "dh" "dhfile" "fail_if_no_peer_cert" "key.$type" "log_alert" "psk_identity"
            "reuse_sessions" "secure_renegotiate"
        ]
        "cluster_formation.k8s." [
            "address_type" "cert_path" "host" "hostname_suffix" "namespace_path" "port" "scheme"
            "service_name" "token_path"
        ]
        "cluster_formation.k8s.tls." [
            "cacertfile" "certfile" "fail_if_no_peer_cert" "keyfile" "verify"
        ]
    }
    "A node without a majority always pauses, unless the mode is `ignore`." => {
        "" [
            "cluster_partition_handling.pause_if_all_down.nodes.$name"
            "cluster_partition_handling.pause_if_all_down.recover"
        ]
    }
    "Replaced by the `management.oauth_*` keys." => {
        "management." ["uaa_client_id" "uaa_client_secret" "uaa_location"]
    }
    "Replaced by `auth_oauth2.preferred_username_claims.$index`." => {
        "" ["auth_oauth2.preferred_username_claims"]
    }
    "The web page sets no cookie and keeps no credentials on the server." => {
        "" ["management.credential_encryption_secret"]
    }
    "An uploaded file is checked by its content." => {
        "" ["management.definitions.require_json_extension"]
    }
    WEB_SERVER => {
        "management.listener.server." [
            "compress" "idle_timeout" "inactivity_timeout" "max_keepalive" "request_timeout"
            "shutdown_timeout"
        ]
        "management.ssl." [
            "backlog" "compress" "idle_timeout" "inactivity_timeout" "max_keepalive"
            "request_timeout" "shutdown_timeout"
        ]
        "management.tcp." [
            "compress" "idle_timeout" "inactivity_timeout" "max_keepalive" "request_timeout"
            "shutdown_timeout"
        ]
        "prometheus.ssl." [
            "backlog" "compress" "idle_timeout" "inactivity_timeout" "max_keepalive"
            "request_timeout" "shutdown_timeout"
        ]
        "prometheus.tcp." [
            "compress" "idle_timeout" "inactivity_timeout" "max_keepalive" "request_timeout"
            "shutdown_timeout"
        ]
    }
    "The backends have one cache implementation, and do not log their traffic." => {
        "" ["auth_cache.cache_module" "auth_ldap.log" "auth_ldap.servers"]
    }
    "A backend's client takes its certificates from files, accepts wildcard names, and neither renegotiates nor resumes a session." => {
        "" ["auth_http.ssl_options" "auth_ldap.ssl_options"]
        "auth_http.ssl_options." [
            "cert" "client_renegotiation" "dh" "dhfile" "fail_if_no_peer_cert" "honor_cipher_order"
            "honor_ecc_order" "hostname_verification" "key.$type" "log_alert" "psk_identity"
            "reuse_sessions" "secure_renegotiate"
        ]
        "auth_ldap.ssl_options." [
            "cert" "client_renegotiation" "dh" "dhfile" "fail_if_no_peer_cert" "honor_cipher_order"
            "honor_ecc_order" "hostname_verification" "key.$type" "log_alert" "psk_identity"
            "reuse_sessions" "secure_renegotiate"
        ]
        "auth_oauth2.https." ["fail_if_no_peer_cert" "hostname_verification"]
        "auth_oauth2.oauth_providers.$name.https." ["hostname_verification"]
    }
    "Applies only to the trust store, which Leveret refuses to enable." => {
        "trust_store." ["https_request_timeout" "refresh_interval" "ssl_options"]
        "trust_store.ssl_options." [
            "cacertfile" "cacerts.$name" "cert" "certfile" "ciphers.$cipher" "client_renegotiation"
            "crl_check" "depth" "dh" "dhfile" "fail_if_no_peer_cert" "honor_cipher_order"
            "key.$type" "keyfile" "log_alert" "password" "psk_identity" "reuse_sessions"
            "secure_renegotiate" "verify" "versions.$version"
        ]
    }
    "A shovel takes its options only from its parameter." => {
        "amqp_client." ["ssl_options"]
        "amqp_client.ssl_options." [
            "log_alert" "password" "psk_identity" "reuse_sessions" "secure_renegotiate" "sni"
        ]
        "shovel." [
            "delete_after_duration_floor" "local.max_credit" "operating_mode"
        ]
    }
    "A federation link stops at once with its node, and keeps its queue on the upstream." => {
        "federation.exchanges." [
            "connection_close_timeout" "shutdown.link_batch_size" "shutdown.throttle_delay"
            "shutdown.timeout"
        ]
        "federation.queues." [
            "connection_close_timeout" "shutdown.link_batch_size" "shutdown.throttle_delay"
            "shutdown.timeout"
        ]
        "federation." ["shutdown.link_batch_size" "shutdown.throttle_delay" "shutdown.timeout"]
    }
    "Traces run inside the node, and write to its data directory." => {
        "" ["tracing.dir" "tracing.password" "tracing.username"]
    }
    #[visible] AMQP10_LINK_TLS => {
        "amqp10_client." ["ssl_options"]
        "amqp10_client.ssl_options." [
            "cert" "certfile" "key.$type" "keyfile" "log_alert" "password" "psk_identity"
            "reuse_sessions" "secure_renegotiate" "sni" "verify"
        ]
    }
    #[visible] "Headers and application properties are always converted, as in RabbitMQ 4." => {
        "amqp1_0." ["convert_amqp091_headers_to_app_props" "convert_app_props_to_amqp091_headers"]
    }
    "Belongs to a part of RabbitMQ that Leveret does not have." => {
        "" ["amqp1_0.protocol_strict_mode" "aws.prefer_imdsv2"]
    }
    "Streams share the journal, the replication and the backpressure of all queues." => {
        "stream." [
            "credits_required_for_unblocking" "initial_credits" "read_ahead" "read_ahead_limit"
        ]
    }
    #[visible] STREAM_PORTS => {
        "stream.replication." ["address_family" "port_range.max" "port_range.min"]
    }
    #[visible] "Retained messages are stored and replicated. `mqtt.retained_message_store.max_messages` limits them." => {
        "" ["mqtt.retained_message_store"]
    }
    "A WebSocket is not compressed, and is idle for as long as its protocol's heartbeats allow." => {
        "web_mqtt." ["ws_opts.compress" "ws_opts.idle_timeout"]
        "web_stomp." ["ws_opts.compress" "ws_opts.idle_timeout"]
    }
    "Tunes the sockets or the web server of RabbitMQ's plugin." => {
        "mqtt." [
            "num_acceptors.ssl" "num_acceptors.tcp" "retained_message_store_dets_sync_interval"
            "tcp_listen_options"
        ]
        "mqtt.tcp_listen_options." [
            "buffer" "delay_send" "dontroute" "exit_on_close" "fd" "high_msgq_watermark"
            "high_watermark" "low_msgq_watermark" "low_watermark" "port"
        ]
        "web_mqtt." ["num_acceptors.ssl" "num_acceptors.tcp" "use_file_handle_cache"]
        "web_mqtt.cowboy_opts." [
            "idle_timeout" "max_empty_lines" "max_header_name_length" "max_header_value_length"
            "max_headers" "max_keepalive" "max_request_line_length" "timeout"
        ]
        "web_mqtt.ssl." [
            "client_renegotiation" "honor_cipher_order" "honor_ecc_order" "secure_renegotiate"
        ]
        "stomp." ["num_acceptors.ssl" "num_acceptors.tcp" "tcp_listen_options"]
        "stomp.tcp_listen_options." [
            "buffer" "delay_send" "dontroute" "exit_on_close" "fd" "high_msgq_watermark"
            "high_watermark" "low_msgq_watermark" "low_watermark" "port"
        ]
        "stream." ["num_acceptors.ssl" "num_acceptors.tcp" "tcp_listen_options"]
        "stream.tcp_listen_options." [
            "buffer" "delay_send" "dontroute" "exit_on_close" "fd" "high_msgq_watermark"
            "high_watermark" "low_msgq_watermark" "low_watermark" "port"
        ]
        "web_stomp." ["num_acceptors.ssl" "num_acceptors.tcp" "use_file_handle_cache"]
        "web_stomp.cowboy_opts." [
            "idle_timeout" "max_empty_lines" "max_header_name_length" "max_header_value_length"
            "max_headers" "max_keepalive" "max_request_line_length" "timeout"
        ]
        "web_stomp.ssl." [
            "client_renegotiation" "honor_cipher_order" "honor_ecc_order" "secure_renegotiate"
        ]
    }
};
