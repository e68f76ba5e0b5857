//! The route table: paths, methods, required access and handlers. It drives the router, 405
//! responses and the OpenAPI description.

use crate::call::Call;
use crate::handlers::{
    absent, access, bindings, cluster, connections, ctl, definitions, doctor, exchanges, health,
    limits, messages, parameters, policies, queues, replicas, shovels, traces, users, vhosts,
};
use crate::handlers::{calls, federation, memory, message_tools, queue_removal, streams};
use crate::login::Access::{
    self, Admin, Any, Form, GlobalParameters, Monitor, Policies, Vhost, VhostVisible,
};
use crate::reply::Result;

/// One HTTP method of a route.
#[derive(Debug, Clone, Copy)]
pub struct Op {
    /// The method; GET also covers HEAD.
    pub method: &'static str,
    /// The required access.
    pub access: Access,
    /// The handler.
    pub handler: fn(&Call) -> Result,
    /// A one-line summary.
    pub about: &'static str,
}

/// A route.
#[derive(Debug, Clone, Copy)]
pub struct Route {
    /// The path below `/api`, names in braces.
    pub path: &'static str,
    /// The supported methods.
    pub ops: &'static [Op],
}

const fn get(access: Access, handler: fn(&Call) -> Result, about: &'static str) -> Op {
    op("GET", access, handler, about)
}

const fn put(access: Access, handler: fn(&Call) -> Result, about: &'static str) -> Op {
    op("PUT", access, handler, about)
}

const fn post(access: Access, handler: fn(&Call) -> Result, about: &'static str) -> Op {
    op("POST", access, handler, about)
}

const fn delete(access: Access, handler: fn(&Call) -> Result, about: &'static str) -> Op {
    op("DELETE", access, handler, about)
}

const fn op(
    method: &'static str,
    access: Access,
    handler: fn(&Call) -> Result,
    about: &'static str,
) -> Op {
    Op {
        method,
        access,
        handler,
        about,
    }
}

macro_rules! routes {
    ($($path:literal => [$($op:expr),* $(,)?],)*) => {
        /// All routes.
        pub const ROUTES: &[Route] = &[$(Route { path: $path, ops: &[$($op),*] },)*];
    };
}

routes! {
    "/overview" => [get(Any, cluster::overview, "Totals of the cluster, rates, listeners")],
    "/doctor" => [get(Any, doctor::get, "What is wrong right now, worst first, as far as the user may see it")],
    "/doctor/{vhost}" => [get(Vhost, doctor::get, "The same with the queues and clients of one virtual host only")],
    "/calls/{vhost}" => [
        get(Monitor, calls::list, "RPC calls by queue and method; needs access to the virtual host"),
        put(Admin, calls::switch, "Switches the view of calls on"),
        delete(Admin, calls::switch, "Switches the view of calls off, and discards its data"),
    ],
    "/calls/{vhost}/summary" => [get(Monitor, calls::summary, "The same rows, with the state of the view and what became of recent calls")],
    "/events" => [get(Admin, crate::audit::list, "The cluster's audit trail of administrative requests, oldest first")],
    "/cluster-name" => [
        get(Any, cluster::cluster_name, "The cluster's name"),
        put(Admin, cluster::set_cluster_name, "Sets the cluster's name"),
    ],
    "/nodes" => [get(Monitor, cluster::nodes, "The nodes")],
    "/nodes/{node}" => [get(Monitor, cluster::node, "A node")],
    "/nodes/{node}/log" => [get(Admin, crate::recent_log::list, "The recent lines of a node's log, oldest first")],
    "/nodes/{node}/memory" => [get(Monitor, memory::memory, "What a node uses memory for")],
    "/nodes/{node}/memory/relative" => [get(Monitor, memory::relative_memory, "The same in percent")],
    "/nodes/{node}/memory/ets" => [get(Monitor, absent::memory_of_tables, "What Erlang's tables need: there are none")],
    "/nodes/{node}/memory/ets/relative" => [get(Monitor, absent::memory_of_tables, "The same in percent: there are none")],
    "/nodes/{node}/memory/ets/{filter}" => [get(Monitor, absent::memory_of_tables, "What some of Erlang's tables need: there are none")],
    "/nodes/{node}/memory/ets/{filter}/relative" => [get(Monitor, absent::memory_of_tables, "The same in percent: there are none")],
    "/top/{node}" => [get(Admin, absent::processes, "Erlang's processes on a node: there are none")],
    "/top/ets/{node}" => [get(Admin, absent::tables, "Erlang's tables on a node: there are none")],
    "/process/{pid}" => [get(Admin, absent::missing, "A process of Erlang: there is none")],
    "/config/effective" => [get(Admin, cluster::configuration, "The configuration of the node that answers, without secrets, as a text")],
    "/reset" => [delete(Admin, cluster::reset_statistics, "Has all nodes forget what rates are made of")],
    "/reset/{node}" => [delete(Admin, cluster::reset_statistics, "Has a node forget what rates are made of")],
    "/login" => [post(Form, cluster::login, "Whether a name and a password, sent as a form, are right")],
    "/extensions" => [get(Any, cluster::extensions, "Extensions of the web page: none")],
    "/version" => [get(Any, cluster::version, "The version that is stood for")],
    "/whoami" => [get(Any, cluster::whoami, "The user who asks")],
    "/groups" => [get(Monitor, crate::handlers::groups::list, "The Raft groups, their members, and whether each has a majority")],
    "/cluster-version" => [get(Any, crate::handlers::upgrade::cluster_version, "The cluster version, each node's build, and whether a finalize is due")],
    "/feature-flags" => [get(Any, crate::handlers::upgrade::feature_flags, "Feature flags: RabbitMQ's, which are all enabled, and one for the cluster version")],
    "/feature-flags/{name}/enable" => [put(Admin, crate::handlers::upgrade::enable_feature_flag, "Enables a feature flag; `all` finalizes an upgrade if that is due")],
    "/deprecated-features" => [get(Any, absent::deprecated_features, "Deprecated features of RabbitMQ that are absent")],
    "/deprecated-features/used" => [get(Any, cluster::deprecated_features, "Deprecated features in use: none")],
    "/federation-links" => [get(Monitor, federation::list, "Federation links")],
    "/federation-links/{vhost}" => [get(Monitor, federation::list, "Federation links of a virtual host")],
    "/federation-links/state/down" => [get(Monitor, federation::list_down, "Federation links that have failed")],
    "/federation-links/{vhost}/state/down" => [get(Monitor, federation::list_down, "Federation links of a virtual host that have failed")],
    "/federation-links/vhost/{vhost}/{id}/{node}/restart" => [
        get(Monitor, federation::get, "A federation link"),
        delete(Policies, federation::restart, "Restarts a federation link"),
    ],
    "/ctl" => [post(Any, ctl::run, "A command of the CLI. Any user may run `top` and the message tools, a monitoring user reads, and all else needs an administrator")],
    "/rebalance/queues" => [post(Admin, cluster::rebalance, "Spreads leaders evenly over the nodes at once")],
    "/auth" => [get(Any, cluster::auth, "How to log in")],
    "/auth/backends" => [get(Monitor, crate::external::backends, "The external authentication backends of the node that answers, and their latest failure")],
    "/auth/attempts/{node}" => [
        get(Monitor, cluster::attempts, "Logins that were tried on a node, by protocol"),
        delete(Admin, cluster::reset_attempts, "Forgets them"),
    ],
    "/auth/attempts/{node}/source" => [
        get(Monitor, cluster::attempts_by_source, "Logins that were tried on a node, by protocol, address and user"),
        delete(Admin, cluster::reset_attempts, "Forgets them"),
    ],
    "/auth/hash_password/{password}" => [get(Admin, users::hash_password, "The salted hash of a password")],

    "/definitions" => [
        get(Admin, definitions::export, "All definitions"),
        post(Admin, definitions::import, "Imports definitions"),
    ],
    "/all-configuration" => [
        get(Admin, definitions::export, "The old name of definitions"),
        post(Admin, definitions::import, "The old name of definitions"),
    ],
    "/definitions/{vhost}" => [
        get(Admin, definitions::export, "The definitions of a virtual host"),
        post(Admin, definitions::import, "Imports definitions into a virtual host"),
    ],

    "/parameters" => [get(Policies, parameters::list, "Runtime parameters")],
    "/parameters/{component}" => [get(Policies, parameters::list, "Those of a component")],
    "/parameters/{component}/{vhost}" => [get(Policies, parameters::list, "Those of a component in a virtual host")],
    "/parameters/{component}/{vhost}/{name}" => [
        get(Policies, parameters::get, "A runtime parameter"),
        put(Policies, parameters::put, "Sets a runtime parameter"),
        delete(Policies, parameters::delete, "Deletes a runtime parameter"),
    ],
    "/shovels" => [get(Monitor, shovels::list, "Shovels")],
    "/shovels/{vhost}" => [get(Monitor, shovels::list, "Shovels of a virtual host")],
    "/shovels/vhost/{vhost}/{name}" => [
        get(Monitor, shovels::get, "A shovel: its parameter"),
        delete(Policies, shovels::delete, "Deletes a shovel"),
    ],
    "/shovels/vhost/{vhost}/{name}/restart" => [
        get(Monitor, shovels::get, "A shovel: its parameter"),
        delete(Policies, shovels::restart, "Restarts a shovel"),
    ],
    "/traces" => [get(Admin, traces::list, "What is traced to files")],
    "/traces/{vhost}" => [get(Admin, traces::list, "What is traced of a virtual host")],
    "/traces/{vhost}/{name}" => [
        get(Admin, traces::get, "A trace"),
        put(Admin, traces::put, "Begins to write what the firehose says of a virtual host to a file"),
        delete(Admin, traces::delete, "Ends a trace; its file stays"),
    ],
    "/traces/node/{node}" => [get(Admin, traces::list, "What a node traces")],
    "/traces/node/{node}/{vhost}" => [get(Admin, traces::list, "What a node traces of a virtual host")],
    "/traces/node/{node}/{vhost}/{name}" => [
        get(Admin, traces::get, "A trace of a node"),
        put(Admin, traces::put, "Begins a trace on a node"),
        delete(Admin, traces::delete, "Ends a trace of a node"),
    ],
    "/trace-files" => [get(Admin, traces::files, "Files that traces wrote")],
    "/trace-files/{name}" => [
        get(Admin, traces::file, "A file that a trace wrote"),
        delete(Admin, traces::delete_file, "Deletes it"),
    ],
    "/trace-files/node/{node}" => [get(Admin, traces::files, "Files that traces wrote on a node")],
    "/trace-files/node/{node}/{name}" => [
        get(Admin, traces::file, "A file that a trace wrote on a node"),
        delete(Admin, traces::delete_file, "Deletes it"),
    ],
    "/global-parameters" => [get(GlobalParameters, parameters::list_global, "Global parameters")],
    "/global-parameters/{name}" => [
        get(GlobalParameters, parameters::get_global, "A global parameter"),
        put(GlobalParameters, parameters::put_global, "Sets a global parameter"),
        delete(GlobalParameters, parameters::delete_global, "Deletes a global parameter"),
    ],
    "/policies" => [get(Vhost, policies::list, "Policies")],
    "/policies/{vhost}" => [get(Vhost, policies::list, "Policies of a virtual host")],
    "/policies/{vhost}/{name}" => [
        get(Policies, policies::get, "A policy"),
        put(Policies, policies::put, "Sets a policy"),
        delete(Policies, policies::delete, "Deletes a policy"),
    ],
    "/operator-policies" => [get(Vhost, policies::list_operator, "Operator policies")],
    "/operator-policies/{vhost}" => [get(Vhost, policies::list_operator, "Operator policies of a virtual host")],
    "/operator-policies/{vhost}/{name}" => [
        get(Admin, policies::get_operator, "An operator policy"),
        put(Admin, policies::put_operator, "Sets an operator policy"),
        delete(Admin, policies::delete_operator, "Deletes an operator policy"),
    ],
    "/vhost-limits" => [get(VhostVisible, limits::list_of_vhosts, "Limits of virtual hosts")],
    "/vhost-limits/{vhost}" => [get(VhostVisible, limits::list_of_vhosts, "Limits of a virtual host")],
    "/vhost-limits/{vhost}/{name}" => [
        put(Admin, limits::put_of_vhost, "Sets a limit of a virtual host"),
        delete(Admin, limits::delete_of_vhost, "Takes a limit of a virtual host away"),
    ],
    "/user-limits" => [get(Admin, limits::list_of_users, "Limits of users")],
    "/user-limits/{user}" => [get(Any, limits::list_of_users, "Limits of a user, for that user or one who monitors")],
    "/user-limits/{user}/{name}" => [
        put(Admin, limits::put_of_user, "Sets a limit of a user"),
        delete(Admin, limits::delete_of_user, "Takes a limit of a user away"),
    ],

    "/connections" => [get(Any, connections::list, "Open connections")],
    "/connections/{connection}" => [
        get(Any, connections::get, "An open connection"),
        delete(Any, connections::close, "Closes a connection"),
    ],
    "/connections/username/{username}" => [
        get(Any, connections::list_of_user, "Connections of a user"),
        delete(Any, connections::close_of_user, "Closes the connections of a user"),
    ],
    "/connections/{connection}/channels" => [get(Any, connections::channels_of, "Channels of a connection")],
    "/connections/{connection}/sessions" => [get(Any, connections::sessions, "Sessions of an AMQP 1.0 connection, in the form of channels")],
    "/channels" => [get(Any, connections::channels, "Open channels")],
    "/channels/{channel}" => [get(Any, connections::channel, "An open channel")],
    "/consumers" => [get(Any, connections::consumers, "Consumers")],
    "/consumers/{vhost}" => [get(Any, connections::consumers, "Consumers of a virtual host")],

    "/exchanges" => [get(Vhost, exchanges::list, "Exchanges")],
    "/exchanges/{vhost}" => [get(Vhost, exchanges::list, "Exchanges of a virtual host")],
    "/exchanges/{vhost}/{exchange}" => [
        get(Vhost, exchanges::get, "An exchange"),
        put(Vhost, exchanges::put, "Declares an exchange"),
        delete(Vhost, exchanges::delete, "Deletes an exchange"),
    ],
    "/exchanges/{vhost}/{exchange}/publish" => [post(Vhost, messages::publish, "Publishes a message")],
    "/exchanges/{vhost}/{exchange}/bindings/source" => [get(Vhost, bindings::of_source, "Bindings from an exchange")],
    "/exchanges/{vhost}/{exchange}/bindings/destination" => [get(Vhost, bindings::of_destination, "Bindings to an exchange")],

    "/queues" => [get(Vhost, queues::list, "Queues")],
    "/queues/detailed" => [get(Vhost, queues::list, "Queues")],
    "/queues/{vhost}" => [get(Vhost, queues::list, "Queues of a virtual host")],
    "/queues/{vhost}/{queue}" => [
        get(Vhost, queues::get, "A queue"),
        put(Vhost, queues::put, "Declares a queue"),
        delete(Vhost, queue_removal::delete, "Deletes a queue"),
    ],
    "/queues/{vhost}/{queue}/bindings" => [get(Vhost, bindings::of_queue, "Bindings of a queue")],
    "/queues/{vhost}/{queue}/contents" => [delete(Vhost, queue_removal::purge, "Purges a queue")],
    "/bulk/queues/delete" => [post(Any, queue_removal::bulk_delete, "Deletes up to 100 queues; needs the permissions for each")],
    "/bulk/queues/purge" => [post(Any, queue_removal::bulk_purge, "Purges up to 100 queues; needs the permissions for each")],
    "/queues/{vhost}/{queue}/get" => [post(Vhost, messages::get, "Fetches messages")],
    "/queues/{vhost}/{queue}/peek" => [get(Vhost, messages::peek, "Messages that wait, which stay as they are")],
    "/queues/{vhost}/{queue}/messages/search" => [post(Vhost, message_tools::search, "Finds waiting messages, and changes nothing")],
    "/queues/{vhost}/{queue}/messages/summary" => [post(Vhost, message_tools::summary, "Counts waiting messages by the queue in which they died, and by reason")],
    "/queues/{vhost}/{queue}/messages/export" => [post(Vhost, message_tools::export, "The next matching messages as JSON Lines")],
    "/queues/{vhost}/{queue}/messages/import" => [post(Vhost, message_tools::import, "Publishes JSON Lines to the queue")],
    "/queues/{vhost}/{queue}/messages/unacked" => [get(Vhost, message_tools::unacked, "Unacknowledged messages with their clients, oldest delivery first")],
    "/queues/{vhost}/{queue}/activity" => [get(Vhost, queues::activity, "How long the messages of a queue waited, and its busiest publishers")],
    "/queues/{vhost}/{queue}/keys" => [get(Vhost, message_tools::keys, "The largest and the blocked message keys, with the clients that hold them")],
    "/queues/{vhost}/{queue}/messages/jobs" => [
        get(Vhost, message_tools::jobs, "Recent jobs on the messages of the queue"),
        post(Vhost, message_tools::start, "Starts to replay, move, copy or delete messages"),
    ],
    "/queues/{vhost}/{queue}/messages/jobs/{id}" => [
        get(Vhost, message_tools::job, "The progress of a job"),
        delete(Vhost, message_tools::job, "Cancels a job after its current batch"),
    ],
    "/queues/{vhost}/{queue}/pause" => [
        put(Vhost, message_tools::pause, "Pauses deliveries from the queue"),
        delete(Vhost, message_tools::resume, "Resumes deliveries from the queue"),
    ],
    "/queues/{vhost}/{queue}/actions" => [post(Admin, queues::action, "`sync` and `cancel_sync`, for which there is never a need")],

    "/queues/quorum/{vhost}/{queue}/status" => [get(Vhost, replicas::status, "What the members of a queue's Raft group say of themselves")],
    "/queues/quorum/{vhost}/{queue}/replicas/add" => [post(Admin, replicas::add, "Gives a node a replica of a queue's group")],
    "/queues/quorum/{vhost}/{queue}/replicas/delete" => [delete(Admin, replicas::delete, "Takes a node out of a queue's group")],
    "/queues/quorum/replicas/on/{node}/grow" => [post(Admin, replicas::grow, "Gives a node a replica of the groups of matching queues")],
    "/queues/quorum/replicas/on/{node}/shrink" => [delete(Admin, replicas::shrink, "Moves the replicas of queues with a replica count off a node")],
    "/stream/connections" => [get(Any, streams::list_connections, "Connections of the stream protocol")],
    "/stream/connections/{vhost}" => [get(VhostVisible, streams::list_connections, "Stream connections to a virtual host")],
    "/stream/connections/{vhost}/{connection}" => [
        get(Any, streams::get_connection, "A stream connection"),
        delete(Any, streams::close_connection, "Closes a stream connection"),
    ],
    "/stream/connections/{vhost}/{connection}/consumers" => [get(Any, streams::consumers, "Stream consumers of a connection")],
    "/stream/connections/{vhost}/{connection}/publishers" => [get(Any, streams::publishers, "Stream publishers of a connection")],
    "/stream/consumers" => [get(Any, streams::consumers, "Consumers of the stream protocol, with their lag")],
    "/stream/consumers/{vhost}" => [get(Any, streams::consumers, "Stream consumers in a virtual host")],
    "/stream/publishers" => [get(Any, streams::publishers, "Publishers of the stream protocol")],
    "/stream/publishers/{vhost}" => [get(Any, streams::publishers, "Stream publishers in a virtual host")],
    "/stream/publishers/{vhost}/{queue}" => [get(Any, streams::publishers, "Publishers to one stream")],
    "/stream/super-streams/{vhost}/{name}" => [put(Vhost, streams::put_super_stream, "Creates a super stream")],
    "/stream/{vhost}/{queue}/tracking" => [get(Vhost, streams::tracking, "A stream's stored offsets and publisher sequences; needs the read permission")],

    "/bindings" => [get(Vhost, bindings::list, "Bindings")],
    "/bindings/{vhost}" => [get(Vhost, bindings::list, "Bindings of a virtual host")],
    "/bindings/{vhost}/e/{source}/{dtype}/{destination}" => [
        get(Vhost, bindings::between, "Bindings between an exchange and a queue (`q`) or exchange (`e`)"),
        post(Vhost, bindings::bind, "Binds"),
    ],
    "/bindings/{vhost}/e/{source}/{dtype}/{destination}/{props}" => [
        get(Vhost, bindings::get, "A binding"),
        delete(Vhost, bindings::unbind, "Unbinds"),
    ],

    "/vhosts" => [get(Any, vhosts::list, "Virtual hosts")],
    "/vhosts/{vhost}" => [
        get(VhostVisible, vhosts::get, "A virtual host"),
        put(Admin, vhosts::put, "Makes a virtual host"),
        delete(Admin, vhosts::delete, "Deletes a virtual host with all that is in it"),
    ],
    "/vhosts/{vhost}/deletion/protection" => [
        post(Admin, vhosts::protect, "Protects a virtual host from deletion"),
        delete(Admin, vhosts::unprotect, "Lets it be deleted again"),
    ],
    "/vhosts/{vhost}/start/{node}" => [post(Admin, vhosts::start, "Starts a virtual host, which runs already")],
    "/vhosts/{vhost}/permissions" => [get(Admin, access::list, "Permissions in a virtual host")],
    "/vhosts/{vhost}/topic-permissions" => [get(Admin, access::list_topic, "Topic permissions in a virtual host")],
    "/vhosts/{vhost}/messages/jobs" => [post(Vhost, message_tools::start, "Starts to replay, move, copy or delete the stuck messages of all queues")],
    "/vhosts/{vhost}/messages/jobs/{id}" => [
        get(Vhost, message_tools::job, "The progress of a job on all queues"),
        delete(Vhost, message_tools::job, "Cancels a job on all queues after its current batch"),
    ],
    "/vhosts/{vhost}/connections" => [get(Vhost, connections::list, "Connections to a virtual host")],
    "/vhosts/{vhost}/channels" => [get(Vhost, connections::channels, "Channels in a virtual host")],

    "/users" => [get(Admin, users::list, "Users")],
    "/users/without-permissions" => [get(Admin, users::list_without_permissions, "Users who may enter no virtual host")],
    "/users/bulk-delete" => [post(Admin, users::bulk_delete, "Deletes users")],
    "/users/{user}" => [
        get(Admin, users::get, "A user"),
        put(Admin, users::put, "Makes or changes a user"),
        delete(Admin, users::delete, "Deletes a user"),
    ],
    "/users/{user}/queues" => [get(Vhost, queues::list, "Queues that a user declared")],
    "/users/{user}/permissions" => [get(Admin, access::list, "Permissions of a user")],
    "/users/{user}/topic-permissions" => [get(Admin, access::list_topic, "Topic permissions of a user")],
    "/permissions" => [get(Admin, access::list, "Permissions")],
    "/permissions/{vhost}/{user}" => [
        get(Admin, access::get, "What a user may do in a virtual host"),
        put(Admin, access::put, "Sets what a user may do in a virtual host"),
        delete(Admin, access::delete, "Takes it away"),
    ],
    "/topic-permissions" => [get(Admin, access::list_topic, "Topic permissions")],
    "/topic-permissions/{vhost}/{user}" => [
        get(Admin, access::get_topic, "What a user may do with the keys of topic exchanges"),
        put(Admin, access::put_topic, "Sets it"),
        delete(Admin, access::delete_topic, "Takes it away"),
    ],
    "/topic-permissions/{vhost}/{user}/{exchange}" => [
        get(Admin, access::get_topic, "What a user may do with the keys of topic exchanges, all of them"),
        put(Admin, access::put_topic, "Sets it for the exchange in the body"),
        delete(Admin, access::delete_topic, "Takes it away for one exchange"),
    ],

    "/aliveness-test/{vhost}" => [get(Vhost, health::aliveness, "Publishes and fetches a message")],
    "/healthchecks/node" => [get(Any, health::node, "The old health check")],
    "/healthchecks/node/{node}" => [get(Any, health::node, "The old health check")],
    "/health/checks/alarms" => [get(Any, health::alarms, "503 while an alarm is on in the cluster")],
    "/health/checks/local-alarms" => [get(Any, health::local_alarms, "503 while an alarm is on at this node")],
    "/health/checks/damage" => [get(Any, health::damage, "503 while damaged data awaits repair, or is lost and not acknowledged, on any node")],
    "/health/checks/certificate-expiration/{within}/{unit}" => [get(Any, health::certificates, "503 if a certificate expires within so many days, weeks, months or years")],
    "/health/checks/port-listener/{port}" => [get(Any, health::port, "503 if nothing listens on a port")],
    "/health/checks/protocol-listener/{protocol}" => [get(Any, health::protocol, "503 if nothing listens for a protocol")],
    "/health/checks/virtual-hosts" => [get(Any, health::virtual_hosts, "Whether the virtual hosts run, as they also do in a minority")],
    "/health/checks/node-is-mirror-sync-critical" => [get(Any, health::quorum_critical, "503 if the loss of this node would stop queues")],
    "/health/checks/node-is-quorum-critical" => [get(Any, health::quorum_critical, "503 if the loss of this node would stop queues")],
    "/health/checks/is-in-service" => [get(Any, health::in_service, "503 while this node cannot reach a majority of its cluster")],
    "/health/checks/ready-to-serve-clients" => [get(Any, health::ready, "503 while this node takes no clients")],
    "/health/checks/below-node-connection-limit" => [get(Any, health::connection_limit, "503 while this node has as many connections as it may")],
    "/health/checks/reached-target-cluster-size" => [get(Any, health::cluster_size, "503 while nodes of the cluster are missing")],
    "/health/checks/metadata-store/initialized" => [get(Any, health::metadata, "200, because the API opens after the node has loaded its metadata")],
    "/health/checks/metadata-store/initialized/with-data" => [get(Any, health::metadata_with_data, "503 while the metadata has no virtual host")],
    "/health/checks/quorum-queues-without-elected-leaders/all-vhosts" => [get(Any, health::leaders, "503 while queues have no leader")],
    "/health/checks/quorum-queues-without-elected-leaders/vhost/{vhost}" => [get(VhostVisible, health::leaders, "503 while queues of a virtual host have no leader")],
    "/health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/{pattern}" => [get(Any, health::leaders, "503 while queues whose names fit have no leader")],
    "/health/checks/quorum-queues-without-elected-leaders/vhost/{vhost}/pattern/{pattern}" => [get(VhostVisible, health::leaders, "503 while queues of a virtual host whose names fit have no leader")],
}

#[cfg(test)]
mod tests;
