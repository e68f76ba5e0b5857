//! The table of the Erlang parameters whose name or value differs from that of their key.
//!
//! A parameter's path is the prefix of its application and the names of the property lists around
//! it. A path without a row is its own key. The tests fail for a key that the terms cannot set.

use super::term::Term;
use super::translate::Translation as T;
use crate::reader::Key;

/// Adds the settings for the term of a key. Returns `None` if the term has no equivalent.
pub(super) type Form = fn(&mut T, &Key, &Term) -> Option<()>;

/// The key of a row that does not rename its path.
const SAME: &str = "";

/// Rows of (path, key, form); the first match counts. In a path, `*` is any word and `a|b` is one
/// of these. Each `*` of the key takes the next word that was matched in either way. The properties
/// of a renamed list are looked up under its new name.
#[rustfmt::skip]
const PARAMETERS: &[(&str, &str, Form)] = &[
    // Listeners.
    ("tcp_listeners", "listeners.tcp", T::listeners),
    ("ssl_listeners", "listeners.ssl", T::listeners),
    ("mqtt|stomp|stream.tcp_listeners", "*.listeners.tcp", T::listeners),
    ("mqtt|stomp|stream.ssl_listeners", "*.listeners.ssl", T::listeners),
    ("num_tcp_acceptors", "num_acceptors.tcp", T::plain),
    ("num_ssl_acceptors", "num_acceptors.ssl", T::plain),
    ("mqtt|stomp|stream|web_mqtt|web_stomp.num_ssl_acceptors", "*.num_acceptors.ssl", T::plain),
    ("prometheus|web_amqp|web_mqtt|web_stomp.tcp_config", "*.tcp", T::endpoint),
    ("web_amqp|web_mqtt|web_stomp.ssl_config", "*.ssl", T::endpoint),
    ("web_amqp|web_mqtt|web_stomp.cowboy_ws_opts", "*.ws_opts", T::plain),
    ("web_amqp|web_mqtt|web_stomp.allow_origins", SAME, T::origins),
    ("stream.ssl_listen_options", "stream.tcp_listen_options", T::plain),
    ("web_amqp|web_mqtt|web_stomp.strict_transport_security", "*.hsts.policy", T::plain),
    ("management.tcp_config", "management.tcp", T::plain),
    ("management.listener.max_connections", "management.tcp.max_connections", T::plain),
    // TLS.
    ("management|prometheus.ssl_config", "*.ssl", T::plain),
    ("management|prometheus.ssl.ssl_opts", "*.ssl", T::plain),
    ("management.listener.ssl_opts", "management.ssl", T::plain),
    ("ssl_options.ciphers", SAME, T::ciphers),
    ("management|prometheus|web_amqp|web_mqtt|web_stomp.ssl.ciphers", SAME, T::ciphers),
    ("auth_http|auth_ldap.ssl_options.ciphers", SAME, T::ciphers),
    ("cluster_formation.etcd|consul.ssl_options.ciphers", SAME, T::ciphers),
    ("log.syslog.ssl_options.ciphers", SAME, T::ciphers),
    ("ssl_options.versions", SAME, T::one_or_list),
    ("ssl_options.crl_cache", SAME, T::crl_directories),
    // Users and restrictions.
    ("auth_mechanisms", SAME, T::list),
    ("loopback_users", SAME, |t, key, term| t.names(key, term, "guest")),
    ("default_user_tags", SAME, |t, key, term| t.names(key, term, "administrator")),
    ("default_permissions", SAME, T::permissions),
    ("default_users.*.tags", SAME, T::joined),
    ("default_policies.operator.*.ha_mode|ha_params|ha_sync_mode|queue_version",
        "default_policies.operator.*.classic_queues.*", T::joined),
    ("load_definitions", SAME, T::unless_none),
    ("management.load_definitions", SAME, T::unless_none),
    ("definitions.local_path", "definitions.local.path", T::plain),
    ("permit_deprecated_features", "deprecated_features.permit", T::plain),
    ("classic_queues_enabled", "queue_types.classic.enabled", T::plain),
    ("quorum_queues_enabled", "queue_types.quorum.enabled", T::plain),
    ("stream_queues_enabled", "queue_types.stream.enabled", T::plain),
    ("local_random_exchange_enabled", "exchange_types.local_random.enabled", T::plain),
    // Limits, queues and messages.
    ("vm_memory_high_watermark", SAME, |t, key, term| t.limit(key, term, "relative")),
    ("disk_free_limit", SAME, |t, key, term| t.limit(key, term, "absolute")),
    ("consumer_timeout", SAME, T::timeout),
    ("default_consumer_prefetch", SAME, T::prefetch),
    ("quorum_relaxed_checks_on_redeclaration",
        "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration", T::plain),
    ("quorum_cluster_size", "quorum_queue.initial_cluster_size", T::plain),
    ("incoming_message_interceptors.set_header_timestamp|set_header_routing_node",
        "message_interceptors.incoming.*.overwrite", T::plain),
    ("message_interceptors.rabbit_msg_interceptor_timestamp.overwrite",
        "message_interceptors.incoming.set_header_timestamp.overwrite", T::plain),
    ("message_interceptors.rabbit_msg_interceptor_routing_node.overwrite",
        "message_interceptors.incoming.set_header_routing_node.overwrite", T::plain),
    ("message_interceptors.rabbit_msg_interceptor_timestamp.incoming", SAME, T::nothing),
    ("message_interceptors.rabbit_msg_interceptor_timestamp.outgoing",
        "message_interceptors.outgoing.timestamp.enabled", T::plain),
    // The cluster.
    ("cluster_nodes", "cluster_formation.classic_config.nodes", T::nodes),
    ("cluster_partition_handling", SAME, T::tag),
    ("cluster_formation.peer_discovery_dns", "cluster_formation.dns", T::plain),
    ("cluster_formation.peer_discovery_k8s", "cluster_formation.k8s", T::plain),
    ("cluster_formation.peer_discovery_etcd", "cluster_formation.etcd", T::plain),
    ("cluster_formation.peer_discovery_consul", "cluster_formation.consul", T::plain),
    ("cluster_formation.perform_registration", "cluster_formation.registration.enabled", T::plain),
    ("cluster_formation.etcd.etcd_host", "cluster_formation.etcd.host", T::plain),
    ("cluster_formation.etcd.etcd_port", "cluster_formation.etcd.port", T::plain),
    ("cluster_formation.etcd.etcd_scheme", "cluster_formation.etcd.scheme", T::plain),
    ("cluster_formation.etcd.etcd_prefix", "cluster_formation.etcd.key_prefix", T::plain),
    ("cluster_formation.etcd.etcd_node_ttl", "cluster_formation.etcd.node_ttl", T::plain),
    ("cluster_formation.etcd.etcd_username", "cluster_formation.etcd.username", T::plain),
    ("cluster_formation.etcd.etcd_password", "cluster_formation.etcd.password", T::plain),
    ("cluster_formation.consul.consul_host", "cluster_formation.consul.host", T::plain),
    ("cluster_formation.consul.consul_port", "cluster_formation.consul.port", T::plain),
    ("cluster_formation.consul.consul_scheme", "cluster_formation.consul.scheme", T::plain),
    ("cluster_formation.consul.consul_acl_token", "cluster_formation.consul.acl_token", T::plain),
    ("cluster_formation.consul.consul_lock_prefix",
        "cluster_formation.consul.lock_prefix", T::plain),
    ("cluster_formation.consul.consul_svc", "cluster_formation.consul.svc", T::plain),
    ("cluster_formation.consul.consul_svc_id", "cluster_formation.consul.svc_id", T::plain),
    ("cluster_formation.consul.consul_svc_addr", "cluster_formation.consul.svc_addr", T::plain),
    ("cluster_formation.consul.consul_svc_addr_auto",
        "cluster_formation.consul.svc_addr_auto", T::plain),
    ("cluster_formation.consul.consul_svc_addr_nodename",
        "cluster_formation.consul.svc_addr_use_nodename", T::plain),
    ("cluster_formation.consul.consul_svc_addr_nic",
        "cluster_formation.consul.svc_addr_nic", T::plain),
    ("cluster_formation.consul.consul_include_nodes_with_warnings",
        "cluster_formation.consul.include_nodes_with_warnings", T::plain),
    ("cluster_formation.etcd|consul.ssl_options.server_name_indication",
        "cluster_formation.*.ssl_options.sni", T::plain),
    ("cluster_formation.etcd.endpoints", SAME, T::none_if_empty),
    ("cluster_formation.consul.consul_svc_port", "cluster_formation.consul.svc_port", T::plain),
    ("cluster_formation.consul.consul_svc_ttl", "cluster_formation.consul.svc_ttl", T::plain),
    ("cluster_formation.consul.consul_deregister_after",
        "cluster_formation.consul.deregister_after", T::plain),
    ("cluster_formation.consul.consul_use_longname",
        "cluster_formation.consul.use_longname", T::plain),
    ("cluster_formation.consul.consul_domain", "cluster_formation.consul.domain_suffix", T::plain),
    ("cluster_formation.consul.consul_svc_tags",
        "cluster_formation.consul.svc_tags", T::none_if_empty),
    ("cluster_formation.consul.consul_svc_meta",
        "cluster_formation.consul.svc_meta", T::none_if_empty),
    // The log.
    ("log_root", "log.dir", T::plain),
    ("log.console|exchange|journald|syslog.enabled", "log.*", T::plain),
    ("log.console|exchange|file|syslog.formatter", SAME, T::formatter),
    ("log.journald.fields", SAME, T::journald_fields),
    ("log.file.file", "log.file", T::plain),
    ("log.file.compress|count|date|size", "log.file.rotation.*", T::plain),
    ("log.categories.*", "log.*", T::plain),
    ("log.*.compress_on_rotate", "log.*.rotation.compress", T::plain),
    ("log.*.max_no_bytes", "log.*.rotation.size", T::plain),
    ("log.*.max_no_files", "log.*.rotation.count", T::plain),
    ("log.*.rotate_on_date", "log.*.rotation.date", T::plain),
    ("log.syslog.app_name", "log.syslog.identity", T::plain),
    ("log.syslog.dest_host", "log.syslog.host", T::plain),
    ("log.syslog.dest_port", "log.syslog.port", T::plain),
    ("log.syslog.protocol", "log.syslog", T::syslog_protocol),
    // The HTTP API.
    ("management.content_security_policy", "management.csp.policy", T::plain),
    ("management.strict_transport_security", "management.hsts.policy", T::plain),
    ("management.cors_allow_origins", "management.cors.allow_origins", T::origins),
    ("management.cors_max_age", "management.cors.max_age", T::plain),
    ("management.disable_management_stats", "management.disable_stats", T::plain),
    ("management.max_http_body_size", "management.http.max_body_size", T::plain),
    ("management.hide_http_allow_header", "management.http.hide_allow_header", T::plain),
    ("management.oauth_resource_servers.*.index", SAME, T::nothing),
    // MQTT and STOMP.
    ("mqtt.message_interceptors.rabbit_mqtt_msg_interceptor_client_id",
        "mqtt.message_interceptors.incoming.set_client_id_annotation.enabled",
        |t, key, _| t.set(key.clone(), "true")),
    ("mqtt.subscription_ttl", SAME, T::subscription_ttl),
    ("mqtt.retained_message_store_max_messages",
        "mqtt.retained_message_store.max_messages", T::plain),
    ("mqtt.retained_message_store_max_size_bytes",
        "mqtt.retained_message_store.max_size_bytes", T::plain),
    ("stomp.default_user", SAME, T::none_if_empty),
    ("stomp.default_user.login", "stomp.default_user", T::plain),
    ("stomp.default_user.passcode", "stomp.default_pass", T::plain),
    // Authentication backends.
    ("auth_backends", SAME, T::chain),
    ("http_dispatch.auth_backends", SAME, T::chain),
    ("auth_cache.cached_backend", SAME, T::step),
    ("auth_cache.cache_module_args", SAME, T::nothing),
    ("auth_http|auth_ldap.ssl_hostname_verification",
        "*.ssl_options.hostname_verification", T::plain),
    ("auth_http|auth_ldap.ssl_options.server_name_indication", "*.ssl_options.sni", T::plain),
    ("auth_ldap.anon_auth", SAME, T::nothing),
    ("auth_ldap.pool_size", "auth_ldap.connection_pool_size", T::plain),
    ("auth_ldap.dn_lookup_bind|other_bind", SAME, T::account),
    ("auth_ldap.vhost_access_query", "auth_ldap.queries.vhost_access", T::query),
    ("auth_ldap.resource_access_query", "auth_ldap.queries.resource_access", T::query),
    ("auth_ldap.topic_access_query", "auth_ldap.queries.topic_access", T::query),
    ("auth_ldap.tag_queries", "auth_ldap.queries.tags", T::query),
    ("auth_ldap.queries.*", SAME, T::query),
    ("auth_oauth2.key_config", "auth_oauth2", T::plain),
    ("auth_oauth2.jwks_url", "auth_oauth2.jwks_uri", T::plain),
    ("auth_oauth2.peer_verification", "auth_oauth2.https.verify", T::plain),
    ("auth_oauth2.cacertfile|crl_check|depth|fail_if_no_peer_cert|hostname_verification|verify",
        "auth_oauth2.https.*", T::plain),
    ("auth_oauth2.signing_keys.*", SAME, T::signing_key),
    ("auth_oauth2.oauth_providers.*.signing_keys.*", SAME, T::signing_key),
    ("auth_oauth2.scope_aliases.*", SAME, T::scopes),
    ("auth_oauth2.resource_servers.*.scope_aliases.*", SAME, T::scopes),
    ("auth_oauth2.preferred_username_claims", SAME, T::one_or_list),
    ("auth_oauth2.resource_servers.*.preferred_username_claims", SAME, T::one_or_list),
    ("auth_oauth2.extra_scopes_source", "auth_oauth2.additional_scopes_key", T::plain),
    ("auth_oauth2.resource_servers.*.extra_scopes_source",
        "auth_oauth2.resource_servers.*.additional_scopes_key", T::plain),
];

/// Keys that stand for the same parameter, as (the key that the parameter sets, the key that would
/// take precedence over it).
#[rustfmt::skip]
const SYNONYMS: &[(&str, &str)] = &[
    ("channel_max", "max_channels_per_connection"),
    ("connection_max", "max_connections"),
];

/// The key and the form of the parameter at `path`.
pub(super) fn find(path: &Key) -> (Key, Form) {
    let mut rows = PARAMETERS.iter();
    let row = rows.find_map(|(from, to, form)| Some((renamed(path, from, to)?, *form)));
    row.unwrap_or_else(|| (path.clone(), T::plain))
}

/// Whether the parameter at `path` has a row.
pub(super) fn has_row(path: &Key) -> bool {
    PARAMETERS
        .iter()
        .any(|(from, ..)| renamed(path, from, SAME).is_some())
}

/// The earlier key that a parameter replaces when it sets `key`.
pub(super) fn synonym(key: &Key) -> Option<Key> {
    SYNONYMS
        .iter()
        .find_map(|(from, to)| renamed(key, from, to))
}

/// The key `to`, if `path` matches the pattern `from`.
fn renamed(path: &Key, from: &str, to: &str) -> Option<Key> {
    let mut words = path.words().iter();
    let mut free = Vec::new();
    for pattern in from.split('.') {
        let word = words.next()?;
        if pattern != "*" && !pattern.split('|').any(|choice| choice == word) {
            return None;
        }
        if pattern.contains(['*', '|']) {
            free.push(word.as_str());
        }
    }
    if words.next().is_some() {
        return None;
    }
    if to == SAME {
        return Some(path.clone());
    }
    let mut free = free.into_iter();
    let mut filled = to.split('.').map(|word| match word {
        "*" => free.next().unwrap_or(word),
        _ => word,
    });
    let first = Key::single(filled.next()?);
    Some(filled.fold(first, |key, word| key.child(word)))
}
