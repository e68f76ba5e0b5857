//! The columns of the `list_*` commands, under RabbitMQ's names.

use std::collections::BTreeSet;

use crate::protocol::Request;

/// A list's available columns, then its default columns.
pub(crate) type Columns = (&'static [&'static str], &'static [&'static str]);

const QUEUE_COLUMNS: &[&str] = &[
    "arguments",
    "auto_delete",
    "consumer_capacity",
    "consumer_utilisation",
    "consumers",
    "disk_reads",
    "disk_writes",
    "durable",
    "effective_policy_definition",
    "exclusive",
    "exclusive_consumer_pid",
    "exclusive_consumer_tag",
    "head_message_timestamp",
    "leader",
    "members",
    "memory",
    "message_bytes",
    "message_bytes_persistent",
    "message_bytes_ram",
    "message_bytes_ready",
    "message_bytes_unacknowledged",
    "messages",
    "messages_delayed",
    "messages_dlx",
    "oldest_message_age_ms",
    "paused",
    "messages_persistent",
    "messages_ram",
    "messages_ready",
    "messages_ready_ram",
    "messages_unacknowledged",
    "messages_unacknowledged_ram",
    "name",
    "online",
    "operator_policy",
    "owner_pid",
    "pid",
    "policy",
    "replica_move",
    "requested_replicas",
    "slave_pids",
    "state",
    "stored_bytes",
    "synchronised_slave_pids",
    "type",
    "vhost",
];

const CONNECTION_COLUMNS: &[&str] = &[
    "auth_mechanism",
    "channel_max",
    "channels",
    "client_id",
    "client_properties",
    "connected_at",
    "container_id",
    "frame_max",
    "host",
    "name",
    "peer_cert_issuer",
    "peer_cert_subject",
    "peer_cert_validity",
    "peer_host",
    "peer_port",
    "pid",
    "port",
    "protocol",
    "recv_cnt",
    "recv_oct",
    "send_cnt",
    "send_oct",
    "send_pend",
    "ssl",
    "ssl_cipher",
    "ssl_hash",
    "ssl_key_exchange",
    "ssl_protocol",
    "state",
    "timeout",
    "user",
    "user_provided_name",
    "vhost",
];

const CHANNEL_COLUMNS: &[&str] = &[
    "acks_uncommitted",
    "confirm",
    "connection",
    "consumer_count",
    "global_prefetch_count",
    "messages_unacknowledged",
    "messages_uncommitted",
    "messages_unconfirmed",
    "name",
    "number",
    "pid",
    "prefetch_count",
    "transactional",
    "user",
    "vhost",
];

const CONSUMER_COLUMNS: &[&str] = &[
    "ack_required",
    "active",
    "activity_status",
    "arguments",
    "channel_pid",
    "consumer_tag",
    "prefetch_count",
    "queue_name",
];

pub(crate) const VHOSTS: Columns = (
    &[
        "name",
        "description",
        "tags",
        "default_queue_type",
        "protected_from_deletion",
        "tracing",
        "cluster_state",
    ],
    &["name"],
);

pub(crate) const QUEUES: Columns = (QUEUE_COLUMNS, &["name", "messages"]);

pub(crate) const UNRESPONSIVE_QUEUES: Columns = (
    &[
        "name",
        "durable",
        "auto_delete",
        "arguments",
        "pid",
        "recoverable_slaves",
        "type",
        "state",
    ],
    &["name"],
);

pub(crate) const DEPRECATED_FEATURES: Columns = (
    &[
        "name",
        "deprecation_phase",
        "provided_by",
        "desc",
        "doc_url",
    ],
    &["name", "deprecation_phase"],
);

pub(crate) const EXCHANGES: Columns = (
    &[
        "name",
        "type",
        "durable",
        "auto_delete",
        "internal",
        "arguments",
        "policy",
        "messages_delayed",
    ],
    &["name", "type"],
);

pub(crate) const BINDINGS: Columns = {
    const ALL: &[&str] = &[
        "source_name",
        "source_kind",
        "destination_name",
        "destination_kind",
        "routing_key",
        "arguments",
    ];
    (ALL, ALL)
};

pub(crate) const CONNECTIONS: Columns = (
    CONNECTION_COLUMNS,
    &["user", "peer_host", "peer_port", "state"],
);

pub(crate) const CHANNELS: Columns = (
    CHANNEL_COLUMNS,
    &["pid", "user", "consumer_count", "messages_unacknowledged"],
);

pub(crate) const CONSUMERS: Columns = (
    CONSUMER_COLUMNS,
    &[
        "queue_name",
        "channel_pid",
        "consumer_tag",
        "ack_required",
        "prefetch_count",
        "active",
        "arguments",
    ],
);

pub(crate) const FEATURE_FLAGS: Columns = (
    &[
        "name",
        "state",
        "stability",
        "provided_by",
        "desc",
        "doc_url",
    ],
    &["name", "state"],
);

/// The columns that a list command accepts as arguments, or `None` for other commands.
pub fn columns(verb: &str) -> Option<Columns> {
    crate::commands::describe(verb).columns
}

/// The columns that a request selects: its arguments, or else the command's defaults.
///
/// # Errors
/// Returns the unknown column names, sorted.
pub fn selected_columns(request: &Request) -> Result<Vec<String>, Vec<String>> {
    let Some((all, default)) = columns(&request.verb) else {
        return Ok(Vec::new());
    };
    let given = request.args.iter().flat_map(|arg| arg.split(','));
    // Drop duplicates, as RabbitMQ does. A request can hold millions of names, and every row would
    // repeat them all.
    let mut named = BTreeSet::new();
    let given: Vec<String> = given
        .map(str::trim)
        .filter(|name| !name.is_empty() && named.insert(*name))
        .map(str::to_owned)
        .collect();
    if given.is_empty() {
        let default = if request.flag("verbose") {
            all
        } else {
            default
        };
        return Ok(default.iter().map(|name| (*name).to_owned()).collect());
    }
    let is_column = |name: &String| all.contains(&name.as_str());
    let mut unknown: Vec<String> = given.iter().filter(|n| !is_column(n)).cloned().collect();
    unknown.sort();
    unknown.dedup();
    match unknown.is_empty() {
        true => Ok(given),
        false => Err(unknown),
    }
}

#[cfg(test)]
mod tests {
    use super::super::verbs;
    use super::*;

    #[test]
    fn columns_are_separated_by_spaces_or_commas() {
        let asked = |args: &[&str]| {
            selected_columns(&Request {
                verb: "list_queues".to_owned(),
                args: args.iter().map(|arg| (*arg).to_owned()).collect(),
                ..Request::default()
            })
        };
        let names = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        assert_eq!(asked(&[]), Ok(names(&["name", "messages"])));
        assert_eq!(asked(&["type", "name"]), Ok(names(&["type", "name"])));
        assert_eq!(asked(&["type,", "name"]), Ok(names(&["type", "name"])));
        assert_eq!(
            asked(&["type,name,type", "name"]),
            Ok(names(&["type", "name"]))
        );
        let unknown = asked(&["name", "x", "bogus"]);
        assert_eq!(unknown, Err(names(&["bogus", "x"])));
        for verb in verbs::all() {
            if let Some((all, default)) = columns(verb.name) {
                assert!(default.iter().all(|name| all.contains(name)), "{verb:?}");
                assert_eq!(verb.args_max, usize::MAX, "{verb:?}");
            }
        }
    }
}
