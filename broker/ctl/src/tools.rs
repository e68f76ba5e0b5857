//! The RabbitMQ tools that the binary can act as, and the commands of each.

use std::path::Path;

use crate::verbs::{self, Verb};

/// The name under which the CLI was invoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    /// `leveret ctl`, which has every command.
    Leveret,
    /// `rabbitmqctl`.
    Ctl,
    /// `rabbitmq-diagnostics`.
    Diagnostics,
    /// `rabbitmq-queues`.
    Queues,
    /// `rabbitmq-upgrade`.
    Upgrade,
    /// `rabbitmq-plugins`.
    Plugins,
    /// `rabbitmq-streams`.
    Streams,
}

impl Tool {
    /// The tool named by a program path's file name, if any.
    pub fn of_program(path: &Path) -> Option<Tool> {
        Some(match path.file_name()?.to_str()? {
            "rabbitmqctl" => Tool::Ctl,
            "rabbitmq-diagnostics" => Tool::Diagnostics,
            "rabbitmq-queues" => Tool::Queues,
            "rabbitmq-upgrade" => Tool::Upgrade,
            "rabbitmq-plugins" => Tool::Plugins,
            "rabbitmq-streams" => Tool::Streams,
            _ => return None,
        })
    }

    /// The tool's name, as shown in usage texts.
    pub fn name(self) -> &'static str {
        match self {
            Tool::Leveret => "leveret ctl",
            Tool::Ctl => "rabbitmqctl",
            Tool::Diagnostics => "rabbitmq-diagnostics",
            Tool::Queues => "rabbitmq-queues",
            Tool::Upgrade => "rabbitmq-upgrade",
            Tool::Plugins => "rabbitmq-plugins",
            Tool::Streams => "rabbitmq-streams",
        }
    }

    /// Whether the tool has this command.
    pub fn has(self, verb: &str) -> bool {
        match self {
            Tool::Leveret => true,
            // `rabbitmqctl` has the shared commands and those that no other tool has.
            Tool::Ctl => {
                let others = [DIAGNOSTICS, QUEUES, UPGRADE, PLUGINS, STREAMS, LEVERET_ONLY];
                SHARED.contains(&verb) || !others.iter().any(|names| names.contains(&verb))
            }
            Tool::Diagnostics => SHARED.contains(&verb) || DIAGNOSTICS.contains(&verb),
            Tool::Queues => QUEUES.contains(&verb),
            Tool::Upgrade => UPGRADE.contains(&verb),
            Tool::Plugins => PLUGINS.contains(&verb),
            Tool::Streams => STREAMS.contains(&verb),
        }
    }

    /// The tool's commands, in help order.
    pub fn verbs(self) -> impl Iterator<Item = &'static Verb> {
        verbs::all().filter(move |verb| self.has(verb.name))
    }

    /// Looks up one of the tool's commands by name.
    pub fn find(self, name: &str) -> Option<&'static Verb> {
        verbs::find(name).filter(|verb| self.has(verb.name))
    }
}

/// Commands of both `rabbitmqctl` and `rabbitmq-diagnostics`.
const SHARED: &[&str] = &[
    "help",
    "version",
    "wait",
    "ping",
    "status",
    "cluster_status",
    "check_if_any_deprecated_features_are_used",
    "node_health_check",
    "environment",
    "report",
    "shovel_status",
    "federation_status",
    "list_deprecated_features",
    "list_unresponsive_queues",
    "list_auth_backends",
    "list_bindings",
    "list_channels",
    "list_connections",
    "list_consumers",
    "list_deduplication",
    "list_events",
    "list_exchanges",
    "list_feature_flags",
    "list_global_parameters",
    "list_node_auth_attempt_stats",
    "list_operator_policies",
    "list_parameters",
    "list_permissions",
    "list_policies",
    "list_queues",
    "list_topic_permissions",
    "list_user_limits",
    "list_user_permissions",
    "list_user_topic_permissions",
    "list_users",
    "list_vhost_limits",
    "list_vhosts",
];

/// The other commands of `rabbitmq-diagnostics`.
const DIAGNOSTICS: &[&str] = &[
    "server_version",
    "is_running",
    "is_booting",
    "check_running",
    "check_local_alarms",
    "check_alarms",
    "alarms",
    "listeners",
    "check_port_connectivity",
    "check_port_listener",
    "check_protocol_listener",
    "check_virtual_hosts",
    "check_mirrors",
    "check_damage",
    "check_message_accounts",
    "doctor",
    "check_if_node_is_quorum_critical",
    "check_if_node_is_mirror_sync_critical",
    "check_certificate_expiration",
    "certificates",
    "tls_versions",
    "memory_breakdown",
    "os_env",
    "reset_node_auth_attempt_metrics",
    "enable_auth_attempt_source_tracking",
    "disable_auth_attempt_source_tracking",
    "cipher_suites",
    "command_line_arguments",
    "discover_peers",
    "erlang_cookie_hash",
    "resolve_hostname",
    "log_location",
    "log_tail",
    "log_tail_stream",
    "quorum_status",
    "list_policies_with_classic_queue_mirroring",
    "list_operator_policies_with_classic_queue_mirroring",
    "check_if_cluster_has_classic_queue_mirroring_policy",
];

const QUEUES: &[&str] = &[
    "help",
    "peek",
    "grow",
    "shrink",
    "add_member",
    "delete_member",
    "reclaim_quorum_memory",
    "rebalance",
    "quorum_status",
    "check_if_node_is_quorum_critical",
    "check_if_node_is_mirror_sync_critical",
    "list_policies_with_classic_queue_mirroring",
    "list_operator_policies_with_classic_queue_mirroring",
    "check_if_cluster_has_classic_queue_mirroring_policy",
];

const UPGRADE: &[&str] = &[
    "help",
    "drain",
    "revive",
    "post_upgrade",
    "await_online_quorum_plus_one",
    "await_online_synchronized_mirror",
];

const PLUGINS: &[&str] = &[
    "help",
    "version",
    "list",
    "is_enabled",
    "enable",
    "disable",
    "set",
    "directories",
];

const STREAMS: &[&str] = &["help", "stream_status", "add_replica", "delete_replica"];

/// Commands that only `leveret ctl` has.
const LEVERET_ONLY: &[&str] = &["trace"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tool_is_selected_by_file_name() {
        let of = |path: &str| Tool::of_program(Path::new(path));
        assert_eq!(of("/usr/sbin/rabbitmqctl"), Some(Tool::Ctl));
        assert_eq!(of("rabbitmq-plugins"), Some(Tool::Plugins));
        assert_eq!(of("/opt/rabbitmqctl/leveret"), None);
        assert_eq!(of(""), None);
    }

    #[test]
    fn every_listed_command_exists() {
        for names in [
            SHARED,
            DIAGNOSTICS,
            QUEUES,
            UPGRADE,
            PLUGINS,
            STREAMS,
            LEVERET_ONLY,
        ] {
            for name in names {
                assert!(verbs::find(name).is_some(), "{name}");
            }
        }
    }

    #[test]
    fn each_tool_has_only_its_own_commands() {
        for (tool, has, lacks) in [
            (Tool::Ctl, "add_user", "drain"),
            (Tool::Ctl, "list_queues", "check_running"),
            (Tool::Ctl, "stop_app", "enable"),
            (Tool::Diagnostics, "check_running", "add_user"),
            (Tool::Queues, "quorum_status", "list_queues"),
            (Tool::Upgrade, "drain", "version"),
            (Tool::Plugins, "list", "list_queues"),
            (Tool::Streams, "stream_status", "quorum_status"),
        ] {
            assert!(tool.find(has).is_some(), "{tool:?} {has}");
            assert!(tool.find(lacks).is_none(), "{tool:?} {lacks}");
            assert!(Tool::Leveret.find(lacks).is_some(), "{lacks}");
        }
    }
}
