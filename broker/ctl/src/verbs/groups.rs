//! The headings under which the help lists the commands.

use super::Verb;
use crate::tools::Tool;

/// Each heading with the names of its commands, in help order.
const GROUPS: &[(&str, &str)] = &[
    (
        "Status",
        "doctor status cluster_status alarms listeners memory_breakdown environment report \
         server_version version help",
    ),
    (
        "Queues, exchanges and bindings",
        "list_queues list_exchanges list_bindings list_consumers list_unresponsive_queues peek \
         purge_queue delete_queue list_deduplication quorum_status stream_status",
    ),
    (
        "Connections",
        "list_connections list_channels close_connection close_all_connections \
         close_all_user_connections suspend_listeners resume_listeners",
    ),
    (
        "Users",
        "list_users add_user delete_user change_password clear_password authenticate_user \
         hash_password set_user_tags list_user_limits set_user_limits clear_user_limits \
         list_node_auth_attempt_stats reset_node_auth_attempt_metrics list_auth_backends \
         clear_auth_backend_cache",
    ),
    (
        "Permissions",
        "list_permissions list_user_permissions set_permissions clear_permissions \
         list_topic_permissions list_user_topic_permissions set_topic_permissions \
         clear_topic_permissions",
    ),
    (
        "Virtual hosts",
        "list_vhosts add_vhost delete_vhost update_vhost_metadata set_vhost_tags \
         list_vhost_limits set_vhost_limits clear_vhost_limits enable_vhost_deletion_protection \
         disable_vhost_deletion_protection",
    ),
    (
        "Policies",
        "list_policies set_policy clear_policy list_operator_policies set_operator_policy \
         clear_operator_policy list_policies_with_classic_queue_mirroring \
         list_operator_policies_with_classic_queue_mirroring \
         remove_classic_queue_mirroring_from_policies",
    ),
    (
        "Definitions, parameters, shovels and federation",
        "export_definitions import_definitions list_parameters set_parameter clear_parameter \
         list_global_parameters set_global_parameter clear_global_parameter shovel_status \
         restart_shovel delete_shovel federation_status restart_federation_link",
    ),
    (
        "Node",
        "await_startup wait stop shutdown stop_app start_app reset force_reset \
         set_disk_free_limit set_vm_memory_high_watermark",
    ),
    (
        "Cluster",
        "join_cluster forget_cluster_node await_online_nodes rebalance set_cluster_name \
         discover_peers force_standalone_boot",
    ),
    (
        "Maintenance and upgrade",
        "drain revive await_online_quorum_plus_one await_online_synchronized_mirror \
         finalize_upgrade post_upgrade list_feature_flags enable_feature_flag scrub \
         acknowledge_damage",
    ),
    (
        "Health checks",
        "ping is_running is_booting check_running node_health_check check_alarms \
         check_local_alarms check_port_connectivity check_port_listener check_protocol_listener \
         check_virtual_hosts check_mirrors check_damage check_certificate_expiration \
         check_message_accounts \
         check_if_node_is_quorum_critical check_if_node_is_mirror_sync_critical \
         check_if_cluster_has_classic_queue_mirroring_policy",
    ),
    (
        "Logs and tracing",
        "list_events log_location log_tail log_tail_stream set_log_level trace trace_on trace_off",
    ),
    (
        "TLS and environment",
        "certificates tls_versions cipher_suites os_env command_line_arguments \
         erlang_cookie_hash resolve_hostname",
    ),
    ("Plugins", "list is_enabled enable disable set directories"),
];

/// The heading of the commands that [`GROUPS`] does not name. Most of them exist only so that
/// scripts for RabbitMQ work.
const OTHER: &str = "Other";

/// The tool's commands by heading. Empty groups are left out.
pub(crate) fn of(tool: Tool) -> Vec<(&'static str, Vec<&'static Verb>)> {
    let mut groups = Vec::new();
    let mut other: Vec<&Verb> = tool.verbs().collect();
    for (title, names) in GROUPS {
        let names = names.split_whitespace();
        let verbs: Vec<&Verb> = names.filter_map(|name| tool.find(name)).collect();
        other.retain(|verb| verbs.iter().all(|listed| listed.name != verb.name));
        groups.push((*title, verbs));
    }
    groups.push((OTHER, other));
    groups.retain(|(_, verbs)| !verbs.is_empty());
    groups
}
