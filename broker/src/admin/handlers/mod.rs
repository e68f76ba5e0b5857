//! Command handlers. Each runs on a blocking thread and returns its output and the journal position
//! that must be durable before the reply.
//!
//! Error texts and exit codes are those of rabbitmqctl 3.10.8, oddities included, because tools
//! match on them.

mod accounts;
mod backends;
mod check_mirrors;
mod checks;
mod cluster;
pub(crate) mod cluster_wide;
mod connections;
mod damage;
mod definitions;
mod diagnostics;
mod dist_port;
mod doctor;
pub(crate) mod environment;
mod events;
mod federation;
pub(crate) mod listing;
pub(crate) mod node;
mod parameters;
mod peek;
mod permissions;
pub(super) mod plugins;
mod policies;
mod queues;
mod replicas;
mod reset;
mod serving;
mod shovels;
mod tls;
mod tracing;
mod upgrade;
mod users;
mod vhosts;

use std::io::{self, Write};
use std::time::Duration;

use leveret_ctl::offline::arg;
use leveret_ctl::protocol::FOUNDERS_MISSING;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_node::panic_scope::read_only;
use leveret_protocol::ReplyCode;
use leveret_storage::Location;
use leveret_topology::{Command, Refusal, Topology};
use serde_json::{Map, Value};

/// The result of a successful command.
pub struct Handled {
    /// The output for the client.
    pub output: Output,
    /// The journal record that must be durable before the reply is sent.
    pub durable: Option<Location>,
    /// Whether the node stops after the reply.
    pub stop: bool,
    /// Writes the JSON of a long output, which then replaces `output`.
    pub stream: Option<Stream>,
}

/// A function that writes the JSON of an [`Output`]. It blocks.
pub type Stream = Box<dyn FnOnce(&Node, &mut dyn Write) -> io::Result<()> + Send>;

impl Handled {
    pub(super) fn streamed(
        write: impl FnOnce(&Node, &mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> Handled {
        Handled {
            stream: Some(Box::new(write)),
            ..Output::Done.into()
        }
    }

    /// Writes the JSON of the output, without building a streamed one in memory.
    pub(super) fn write(self, node: &Node, out: &mut dyn Write) -> io::Result<()> {
        match self.stream {
            Some(write) => read_only(|| write(node, out)),
            None => Ok(serde_json::to_writer(out, &self.output)?),
        }
    }

    /// Builds a streamed output in memory, for a transport that sends replies whole.
    pub fn collected(mut self, node: &Node) -> Result {
        if let Some(write) = self.stream.take() {
            let mut json = Vec::new();
            let output = write(node, &mut json).and_then(|()| Ok(serde_json::from_slice(&json)?));
            self.output = output.map_err(|e| Failure::new(exit::SOFTWARE, e.to_string()))?;
        }
        Ok(self)
    }
}

impl From<Output> for Handled {
    fn from(output: Output) -> Self {
        Handled {
            output,
            durable: None,
            stop: false,
            stream: None,
        }
    }
}

type Result<T = Handled> = std::result::Result<T, Failure>;

/// The time within which the node must answer to beat the client's `--timeout`, or `None` if that
/// switch is absent.
fn reply_timeout(request: &Request) -> Option<Duration> {
    /// Seconds reserved for the reply to reach the client.
    const REPLY_MARGIN_S: u64 = 2;
    let seconds = request.option("timeout")?.parse().ok();
    // The client treats 0 as absent.
    let seconds = seconds.filter(|seconds: &u64| *seconds > 0)?;
    Some(Duration::from_secs(
        seconds.saturating_sub(REPLY_MARGIN_S).max(1),
    ))
}

/// Commands that work before the node has started to serve.
const ALLOWED_WHILE_STARTING: &[&str] = &[
    "doctor",
    "ping",
    "stop",
    "shutdown",
    "is_running",
    "is_booting",
    "check_running",
    "check_message_accounts",
    "server_version",
    "environment",
    "command_line_arguments",
    "discover_peers",
    "erlang_cookie_hash",
    "resolve_hostname",
    "cipher_suites",
    "os_env",
    "list_events",
    "log_location",
    "log_tail",
    "log_tail_stream",
    "force_standalone_boot",
    "join_cluster",
    "reset",
    "force_reset",
    "stop_app",
    "start_app",
    "enable_feature_flag",
    "list_feature_flags",
];

/// Runs a command. A cluster-wide command also runs on the other nodes.
///
/// # Errors
/// Returns the client's error message and exit code.
pub fn handle(node: &Node, request: &Request) -> Result {
    if request.verb == "stream_status" {
        let mut of_group = request.clone();
        "quorum_status".clone_into(&mut of_group.verb);
        return Ok(replicas::as_stream(handle(node, &of_group)?.output).into());
    }
    // `cluster_status` shows the local view even while the node waits for its peers.
    let is_status = request.verb == "cluster_status" && node.cluster().is_some();
    if let Some(why) = node.not_ready_reason()
        && !is_status
        && !ALLOWED_WHILE_STARTING.contains(&request.verb.as_str())
    {
        let text = format!("node {} does not serve yet: {why}", node.name());
        // The client repeats `await_online_nodes` only after a temporary failure.
        let code = match request.verb.as_str() {
            "await_online_nodes" => exit::TEMPORARY,
            _ => exit::UNAVAILABLE,
        };
        let failure = Failure::new(code, text);
        return Err(
            match request.verb == "wait" && node.awaits_initial_members() {
                true => failure.with_value(serde_json::json!({ FOUNDERS_MISSING: why })),
                false => failure,
            },
        );
    }
    let guard = node.admin_lock().try_acquire(&request.verb);
    let guard = guard.map_err(|why| Failure::new(exit::UNAVAILABLE, why))?;
    let own = handle_local(node, request)?;
    if own.stop
        && let Some(guard) = guard
    {
        guard.hold_until_exit();
    }
    match node.cluster() {
        Some(mirror) if cluster_wide::is_cluster_wide(&request.verb) => {
            let all = cluster_wide::gather(node, mirror, request, own)?;
            Ok(match request.verb.as_str() {
                "quorum_status" => replicas::complete(node, request, all.output).into(),
                _ => all,
            })
        }
        _ => Ok(own),
    }
}

/// Runs a command on this node only.
///
/// # Errors
/// Returns the client's error message and exit code.
pub fn handle_local(node: &Node, request: &Request) -> Result {
    match request.verb.as_str() {
        "add_user" => users::add(node, request),
        "delete_user" => users::delete(node, request),
        "change_password" => users::change_password(node, request),
        "clear_password" => users::clear_password(node, request),
        "clear_auth_backend_cache" => backends::clear_cache(node),
        "list_auth_backends" => backends::list(node),
        "authenticate_user" => users::authenticate(node, request),
        "set_user_tags" => users::set_tags(node, request),
        "list_users" => users::list(node),
        "set_user_limits" => users::set_limits(node, request),
        "clear_user_limits" => users::clear_limits(node, request),
        "list_user_limits" => users::list_limits(node, request),
        "add_vhost" => vhosts::add(node, request),
        "update_vhost_metadata" => vhosts::update(node, request),
        "delete_vhost" => vhosts::delete(node, request),
        "list_vhosts" => vhosts::list(node, request),
        "set_vhost_tags" => vhosts::set_tags(node, request),
        "enable_vhost_deletion_protection" => vhosts::protect(node, request, true),
        "disable_vhost_deletion_protection" => vhosts::protect(node, request, false),
        "set_vhost_limits" => vhosts::set_limits(node, request),
        "clear_vhost_limits" => vhosts::clear_limits(node, request),
        "list_vhost_limits" => vhosts::list_limits(node, request),
        "set_permissions" => permissions::set(node, request),
        "clear_permissions" => permissions::clear(node, request),
        "list_permissions" => permissions::list(node, request),
        "list_user_permissions" => permissions::list_of_user(node, request),
        "set_topic_permissions" => permissions::set_topic(node, request),
        "clear_topic_permissions" => permissions::clear_topic(node, request),
        "list_topic_permissions" => permissions::list_topic(node, request),
        "list_user_topic_permissions" => permissions::list_topic_of_user(node, request),
        "set_policy" => policies::set(node, request, false),
        "set_operator_policy" => policies::set(node, request, true),
        "clear_policy" => policies::clear(node, request, false),
        "clear_operator_policy" => policies::clear(node, request, true),
        "list_policies" => policies::list(node, request, false),
        "list_operator_policies" => policies::list(node, request, true),
        "set_parameter" => parameters::set(node, request),
        "clear_parameter" => parameters::clear(node, request),
        "list_parameters" => parameters::list(node, request),
        "shovel_status" => shovels::status(node),
        "delete_shovel" => shovels::delete(node, request),
        "restart_shovel" => shovels::restart(node, request),
        "federation_status" => federation::status(node, request),
        "restart_federation_link" => federation::restart(node, request),
        "set_global_parameter" => parameters::set_global(node, request),
        "clear_global_parameter" => parameters::clear_global(node, request),
        "list_global_parameters" => parameters::list_global(node, request),
        "set_cluster_name" => parameters::set_cluster_name(node, request),
        "list_queues" => listing::queues(node, request),
        "list_deduplication" => queues::deduplication(node, request),
        "list_events" => events::list(node, request),
        "list_exchanges" => listing::exchanges(node, request),
        "list_bindings" => listing::bindings(node, request),
        "list_connections" => connections::list(node, request),
        "list_channels" => connections::list_channels(node, request),
        "list_consumers" => connections::list_consumers(node, request),
        "close_connection" => connections::close(node, request),
        "close_all_connections" => connections::close_all(node, request),
        "close_all_user_connections" => connections::close_all_of_user(node, request),
        "delete_queue" => queues::delete(node, request),
        "purge_queue" => queues::purge(node, request),
        "export_definitions" => definitions::export(node, request),
        "import_definitions" => definitions::import(node, request),
        "set_vm_memory_high_watermark" | "set_disk_free_limit" => node::set_limit(node, request),
        "status" => node::status(node),
        "cluster_status" => cluster::status(node),
        "join_cluster" => cluster::join(node, request),
        "reset" => reset::reset(node, true),
        "force_reset" => reset::reset(node, false),
        "force_standalone_boot" => cluster::force_standalone(node),
        "drain" => serving::drain(node, request),
        "revive" => serving::revive(node),
        "stop_app" => serving::stop(node),
        "start_app" => serving::start(node),
        "suspend_listeners" => serving::suspend(node),
        "resume_listeners" => serving::resume(node),
        "is_running" => serving::is_running(node),
        "is_booting" => serving::is_booting(node),
        "check_running" => serving::check_running(node),
        "node_health_check" => serving::health_check(node),
        "wait" => serving::wait(node),
        "forget_cluster_node" => cluster::forget(node, request),
        "await_online_nodes" => cluster::await_online_nodes(node, request),
        "await_online_quorum_plus_one" | "await_online_synchronized_mirror" => {
            checks::await_quorum_plus_one(node)
        }
        "check_if_node_is_quorum_critical" | "check_if_node_is_mirror_sync_critical" => {
            checks::critical(node)
        }
        "check_local_alarms" => checks::local_alarms(node),
        "check_alarms" => checks::all_alarms(node),
        "alarms" => checks::alarms(node),
        "listeners" => checks::listeners(node),
        "check_port_connectivity" => checks::connectivity(node),
        "check_port_listener" => checks::port(node, request),
        "check_protocol_listener" => checks::protocol(node, request),
        "doctor" => doctor::run(node, request),
        "scrub" => damage::scrub(node, request),
        "check_damage" => damage::check(node),
        "acknowledge_damage" => damage::acknowledge(node),
        "check_message_accounts" => accounts::check(node),
        "check_mirrors" => check_mirrors::check(node, request),
        "check_virtual_hosts" => checks::virtual_hosts(node),
        "check_certificate_expiration" => checks::certificates(node, request),
        "check_if_any_deprecated_features_are_used" => checks::deprecated(),
        "list_deprecated_features" => checks::list_deprecated(request),
        "list_unresponsive_queues" => listing::unresponsive(node, request),
        "remove_classic_queue_mirroring_from_policies" => policies::remove_mirroring(node),
        "list_policies_with_classic_queue_mirroring" => policies::list_mirroring(node, false),
        "list_operator_policies_with_classic_queue_mirroring" => {
            policies::list_mirroring(node, true)
        }
        "check_if_cluster_has_classic_queue_mirroring_policy" => policies::check_mirroring(node),
        "server_version" => diagnostics::version(),
        "memory_breakdown" => diagnostics::memory(node, request),
        "environment" => diagnostics::environment(node),
        "os_env" => diagnostics::variables(node),
        "log_location" => diagnostics::log(node),
        "log_tail" => diagnostics::log_tail(node, request),
        "log_tail_stream" => diagnostics::log_after(node, request),
        "certificates" => tls::certificates(node),
        "tls_versions" => tls::versions(),
        "list_node_auth_attempt_stats" => users::attempts(node, request),
        "reset_node_auth_attempt_metrics" => {
            node.logins().reset();
            Ok(Output::Done.into())
        }
        "enable_auth_attempt_source_tracking" => Ok(Output::Done.into()),
        "disable_auth_attempt_source_tracking" => Err(Failure::new(
            exit::UNAVAILABLE,
            "nothing was done: the sources of login attempts are always tracked",
        )),
        "command_line_arguments" => environment::arguments(),
        "discover_peers" => environment::peers(node),
        "erlang_cookie_hash" => environment::cookie_hash(node),
        "resolve_hostname" => {
            leveret_ctl::offline::resolve(node.name(), request).map(Handled::from)
        }
        "cipher_suites" => environment::cipher_suites(),
        "trace_on" => tracing::switch(node, request, true),
        "trace_off" => tracing::switch(node, request, false),
        "trace" => tracing::poll(node, request),
        "set_log_level" => node::set_log_level(request),
        "restart_vhost" => node::restart_vhost(node, request),
        "rotate_logs" | "force_gc" => Ok(Output::Done.into()),
        "sync_queue" | "cancel_sync_queue" | "reclaim_quorum_memory" => {
            replicas::sync(node, request)
        }
        "quorum_status" => replicas::status(node, request),
        verb if leveret_backup::VERBS.contains(&verb) => {
            leveret_backup::handle(node, request).map(Handled::from)
        }
        "peek" => peek::peek(node, request),
        "rebalance" => replicas::rebalance(node, request),
        "post_upgrade" => Ok(Output::Done.into()),
        "grow" => replicas::grow(node, request),
        "shrink" => replicas::shrink(node, request),
        "add_member" | "add_replica" => replicas::add_member(node, request),
        "delete_member" | "delete_replica" => replicas::delete_member(node, request),
        "list" => plugins::list(node, request),
        "is_enabled" => plugins::is_enabled(node, request),
        "enable" => plugins::enable(node, request),
        "disable" => plugins::disable(node, request),
        "set" => plugins::set(node, request),
        "directories" => plugins::directories(),
        "list_feature_flags" => upgrade::list_feature_flags(node, request),
        "enable_feature_flag" => upgrade::enable_feature_flag(node, request),
        "finalize_upgrade" => upgrade::finalize(node),
        "ping" => Ok(Output::Message("Ping succeeded".to_owned()).into()),
        "await_startup" => Ok(Output::Done.into()),
        "stop" | "shutdown" => {
            node.stop().request_exit();
            Ok(Handled {
                stop: true,
                ..Output::Done.into()
            })
        }
        other => Err(Failure::plain(
            exit::USAGE,
            format!("\nCommand '{other}' not found. \n"),
        )),
    }
}

/// Applies a metadata command. The result has no output, only the position to make durable.
fn propose(node: &Node, command: Command) -> Result {
    propose_or(node, command, refused)
}

/// Like [`propose`], with a custom conversion of refusals.
fn propose_or(node: &Node, command: Command, refused: impl FnOnce(Refusal) -> Failure) -> Result {
    let (_, durable) = node.propose_and_wait(&command).map_err(refused)?;
    Ok(Handled {
        durable,
        ..Output::Done.into()
    })
}

/// Converts a metadata refusal to rabbitmqctl's usual error form.
fn refused(refusal: Refusal) -> Failure {
    let code = match refusal.reply_code {
        ReplyCode::InternalError => exit::SOFTWARE,
        _ => exit::UNAVAILABLE,
    };
    Failure::new(code, refusal.text)
}

/// Looks up a virtual host. The error has the wording of most list and policy commands.
fn expect_vhost<'a>(topology: &'a Topology, name: &str) -> Result<&'a leveret_topology::VHost> {
    let missing = || {
        let text = format!("Virtual host '{name}' does not exist");
        Failure::plain(exit::DATA_ERROR, text)
    };
    topology.vhost(name).ok_or_else(missing)
}

/// Parses a JSON argument.
fn json(text: &str) -> Result<Value> {
    serde_json::from_str(text).map_err(|_| {
        let text = "JSON decoding error. Reason: badarg";
        Failure::new(exit::UNAVAILABLE, text)
    })
}

/// Parses a JSON object argument. `otherwise` is the error text for any other JSON value.
fn json_object(text: &str, otherwise: &str) -> Result<Map<String, Value>> {
    match json(text)? {
        Value::Object(fields) => Ok(fields),
        _ => Err(Failure::new(
            exit::UNAVAILABLE,
            format!("Validation failed\n\n{otherwise}\n"),
        )),
    }
}

/// A table with fixed columns.
fn rows(columns: &[&str], rows: Vec<Vec<Value>>) -> Result {
    let columns = columns.iter().map(|c| (*c).to_owned()).collect();
    Ok(Output::Rows { columns, rows }.into())
}
