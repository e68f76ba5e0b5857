//! Binds each command of the [table](leveret_ctl::commands) to its handler.

use leveret_management::PermissionKind::{Resource, Topic};

use super::*;

/// Runs a command on this node only.
type Handler = fn(&Node, &Request) -> Result;

pub(super) fn handler(name: &str) -> Option<Handler> {
    Some(match name {
        "add_user" => users::add,
        "delete_user" => plans::run,
        "change_password" => passwords::change,
        "clear_password" => passwords::clear,
        "clear_old_password" => passwords::clear_old,
        "list_old_password_clients" => passwords::list_old_clients,
        "clear_auth_backend_cache" => |node, _| backends::clear_cache(node),
        "list_auth_backends" => |node, _| backends::list(node),
        "authenticate_user" => users::authenticate,
        "set_user_tags" => users::set_tags,
        "list_users" => |node, _| users::list(node),
        "set_user_limits" => users::set_limits,
        "clear_user_limits" => plans::run,
        "list_user_limits" => users::list_limits,
        "add_vhost" => vhosts::add,
        "update_vhost_metadata" => vhosts::update,
        "delete_vhost" => plans::run,
        "list_vhosts" => vhosts::list,
        "set_vhost_tags" => vhosts::set_tags,
        "enable_vhost_deletion_protection" => |node, request| vhosts::protect(node, request, true),
        "disable_vhost_deletion_protection" => {
            |node, request| vhosts::protect(node, request, false)
        }
        "set_vhost_limits" => vhosts::set_limits,
        "clear_vhost_limits" => plans::run,
        "list_vhost_limits" => vhosts::list_limits,
        "set_permissions" => permissions::set,
        "set_permissions_globally" => permissions::set_globally,
        "clear_permissions" => plans::run,
        "list_permissions" => |node, request| permissions::list(node, request, Resource),
        "list_user_permissions" => {
            |node, request| permissions::list_of_user(node, request, Resource)
        }
        "set_topic_permissions" => permissions::set_topic,
        "clear_topic_permissions" => plans::run,
        "list_topic_permissions" => |node, request| permissions::list(node, request, Topic),
        "list_user_topic_permissions" => {
            |node, request| permissions::list_of_user(node, request, Topic)
        }
        "set_policy" => plans::run,
        "set_operator_policy" => plans::run,
        "clear_policy" => plans::run,
        "clear_operator_policy" => plans::run,
        "list_policies" => |node, request| policies::list(node, request, false),
        "list_policies_that_match" => policies::list_matching,
        "list_operator_policies" => |node, request| policies::list(node, request, true),
        "set_parameter" => plans::run,
        "clear_parameter" => plans::run,
        "list_parameters" => parameters::list,
        "shovel_status" => |node, _| shovels::status(node),
        "delete_shovel" => plans::run,
        "restart_shovel" => shovels::restart,
        "resume_links" => shovels::resume_links,
        "federation_status" => federation::status,
        "restart_federation_link" => federation::restart,
        "set_global_parameter" => parameters::set_global,
        "clear_global_parameter" => parameters::clear_global,
        "list_global_parameters" => parameters::list_global,
        "set_cluster_name" => parameters::set_cluster_name,
        "list_queues" => listing::queues,
        "top" => top::show,
        "ports" => |node, _| Ok(Output::Value(node.base().ports()).into()),
        "list_deduplication" => queues::deduplication,
        "queue_activity" => super::activity::show,
        "list_keys" => message_keys::list,
        "list_events" => events::list,
        "list_exchanges" => listing::exchanges,
        "list_bindings" => listing::bindings,
        "list_connections" => connections::list,
        "list_amqp10_connections" => connections::list,
        "list_mqtt_connections" => connections::list,
        "list_stomp_connections" => connections::list,
        "list_channels" => connections::list_channels,
        "list_consumers" => connections::list_consumers,
        "close_connection" => connections::close,
        "close_all_connections" => connections::close_all,
        "close_all_user_connections" => connections::close_all_of_user,
        "delete_queue" => plans::run,
        "purge_queue" => plans::run,
        "export_definitions" => definitions::export,
        "import_definitions" => plans::run,
        "set_vm_memory_high_watermark" | "set_disk_free_limit" => node::set_limit,
        "reload_config" => |node, _| super::reload::run(node),
        "status" => node::status,
        "cluster_status" => |node, _| cluster::status(node),
        "join_cluster" => cluster::join,
        "reset" => |node, _| cluster::reset(node, true),
        "force_reset" => |node, _| cluster::reset(node, false),
        "force_standalone_boot" => |node, _| cluster::force_standalone(node),
        "dry_run" => plans::dry_run,
        "check_plans" => |_, _| Ok(leveret_ctl::protocol::Output::Done.into()),
        "drain" => serving::drain,
        "prepare_stop" => |node, _| serving::prepare_stop(node),
        "revive" | "start_app" => |node, _| done(node.admin().revive()),
        "stop_app" => |node, _| done(node.admin().stop_serving()),
        "suspend_listeners" => |node, _| done(node.admin().suspend_listeners()),
        "resume_listeners" => |node, _| done(node.admin().resume_listeners()),
        "is_running" => |node, _| serving::is_running(node),
        "is_booting" => |node, _| serving::is_booting(node),
        "check_running" => |node, _| serving::check_running(node),
        "check_readiness" => |node, _| serving::check_readiness(node),
        "node_health_check" => |node, _| serving::health_check(node),
        "wait" => |node, _| serving::wait(node),
        "forget_cluster_node" => cluster::forget,
        "reached_target_cluster_size" => |node, _| cluster::reached_target_size(node),
        "await_online_nodes" => cluster::await_online_nodes,
        "await_online_quorum_plus_one" | "await_online_synchronized_mirror" => {
            checks::await_quorum_plus_one
        }
        "check_if_node_is_quorum_critical" | "check_if_node_is_mirror_sync_critical" => {
            checks::critical
        }
        "check_for_quorum_queues_without_an_elected_leader" => leaders::check_elected,
        "check_if_new_quorum_queue_replicas_have_finished_initial_sync" => {
            |node, _| leaders::check_initial_sync(node)
        }
        "check_if_metadata_store_is_initialized" => |node, _| leaders::check_metadata(node, false),
        "check_if_metadata_store_is_initialized_with_data" => {
            |node, _| leaders::check_metadata(node, true)
        }
        "has_reached_target_cluster_size" => |node, _| leaders::check_target_size(node),
        "check_local_alarms" => |node, _| checks::local_alarms(node),
        "check_alarms" => |node, _| checks::all_alarms(node),
        "alarms" => |node, _| checks::alarms(node),
        "listeners" => |node, _| checks::listeners(node),
        "check_port_connectivity" => checks::connectivity,
        "check_port_listener" => checks::port,
        "check_protocol_listener" => checks::protocol,
        "doctor" => doctor::run,
        "scrub" => damage::scrub,
        "check_damage" => damage::check,
        "acknowledge_damage" => |node, _| damage::acknowledge(node),
        "check_message_accounts" => accounts::check,
        "check_mirrors" => check_mirrors::check,
        "check_virtual_hosts" => |node, _| checks::virtual_hosts(node),
        "check_certificate_expiration" => checks::certificates,
        "check_if_any_deprecated_features_are_used" => |_, _| checks::deprecated(),
        "list_deprecated_features" => |_, request| checks::list_deprecated(request),
        "list_unresponsive_queues" => listing::unresponsive,
        "remove_classic_queue_mirroring_from_policies" => {
            |node, _| policies::remove_mirroring(node)
        }
        "list_policies_with_classic_queue_mirroring" => {
            |node, _| policies::list_mirroring(node, false)
        }
        "list_operator_policies_with_classic_queue_mirroring" => {
            |node, _| policies::list_mirroring(node, true)
        }
        "check_if_cluster_has_classic_queue_mirroring_policy" => {
            |node, _| policies::check_mirroring(node)
        }
        "server_version" => |node, _| diagnostics::version(node),
        "memory_breakdown" => diagnostics::memory,
        "environment" => |node, _| diagnostics::environment(node),
        "os_env" => |node, _| diagnostics::variables(node),
        "log_location" => diagnostics::log,
        "log_tail" => diagnostics::log_tail,
        "log_tail_stream" => diagnostics::log_after,
        "certificates" => |node, _| tls::certificates(node),
        "tls_versions" => |_, _| tls::versions(),
        "list_node_auth_attempt_stats" => users::attempts,
        "reset_node_auth_attempt_metrics" => |node, _| {
            node.logins().reset();
            Ok(Output::Done.into())
        },
        "enable_auth_attempt_source_tracking" => |_, _| Ok(Output::Done.into()),
        "disable_auth_attempt_source_tracking" => |_, _| {
            Err(Failure::new(
                exit::UNAVAILABLE,
                "nothing was done: the sources of login attempts are always tracked",
            ))
        },
        "command_line_arguments" => |_, _| environment::arguments(),
        "discover_peers" => |node, _| environment::peers(node),
        "erlang_cookie_hash" => |node, _| environment::cookie_hash(node),
        "resolve_hostname" => {
            |node, request| leveret_ctl::offline::resolve(node.name(), request).map(Handled::from)
        }
        "cipher_suites" => |_, _| environment::cipher_suites(),
        "calls" => calls::show,
        "calls_on" => |node, request| calls::switch(node, request, true),
        "calls_off" => |node, request| calls::switch(node, request, false),
        "trace_on" => |node, request| tracing::switch(node, request, true),
        "trace_off" => |node, request| tracing::switch(node, request, false),
        "trace" => tracing::poll,
        "set_log_level" => |_, request| node::set_log_level(request),
        "reconcile_vhosts" => |_, _| Ok(Output::Done.into()),
        "restart_vhost" => node::restart_vhost,
        "rotate_logs" | "force_gc" => |_, _| Ok(Output::Done.into()),
        "sync_queue" => replicas::sync,
        "set_replicas" => super::moves::set_replicas,
        "grow_to_count" => super::moves::grow_to_count,
        "apply_replica_policies" => super::moves::apply_policies,
        "cancel_sync_queue" | "reclaim_quorum_memory" => replicas::expect_queue,
        "quorum_status" => replicas::status,
        "transfer_leadership" => leaders::transfer,
        "metadata_store_status" => |node, _| leaders::metadata_status(node),
        "stream_status" => replicas::stream_status,
        "list_stream_connections" => connections::list,
        "list_stream_publishers" => stream_clients::publishers,
        "list_stream_consumers" => stream_clients::consumers,
        "list_stream_consumer_groups" => stream_clients::groups,
        "list_stream_group_consumers" => stream_clients::group_consumers,
        "list_stream_tracking" => streams::list_tracking,
        "activate_stream_consumer" => streams::activate_consumer,
        "reset_offset" => streams::reset_offset,
        "add_super_stream" => streams::add_super_stream,
        "delete_super_stream" => plans::run,
        "import_stream_position" => stream_import::position,
        "import_stream_write" => stream_import::write,
        "import_stream" | "import_stream_update" => stream_import::finish,
        verb if leveret_backup::VERBS.contains(&verb) => {
            |node, request| leveret_backup::handle(node, request).map(Handled::from)
        }
        "messages_read" | "messages_write" => super::messages::run,
        "peek" => peek::peek,
        "rebalance" => replicas::rebalance,
        "post_upgrade" => |_, _| Ok(Output::Done.into()),
        "grow" => replicas::grow,
        "shrink" => replicas::shrink,
        "add_member" | "add_replica" => replicas::add_member,
        "delete_member" | "delete_replica" => replicas::delete_member,
        "list" => plugins::list,
        "is_enabled" => plugins::is_enabled,
        "enable" => plugins::enable,
        "disable" => plugins::disable,
        "set" => plugins::set,
        "directories" => |node, _| plugins::directories(node),
        "list_feature_flags" => upgrade::list_feature_flags,
        "enable_feature_flag" => upgrade::enable_feature_flag,
        "finalize_upgrade" => |node, _| upgrade::finalize(node),
        "ping" => |_, _| Ok(Output::Message("Ping succeeded".to_owned()).into()),
        "await_startup" => |_, _| Ok(Output::Done.into()),
        "stop" | "shutdown" => |node, _| {
            node.stop().request_exit();
            Ok(Handled::stopping())
        },
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use leveret_ctl::commands::{self, Property};

    #[test]
    fn every_command_that_reaches_a_node_has_a_handler() {
        for command in commands::all() {
            let (name, is_local) = (command.name(), command.is(Property::ClientOnly));
            assert_eq!(super::handler(name).is_none(), is_local, "{name}");
        }
    }
}
