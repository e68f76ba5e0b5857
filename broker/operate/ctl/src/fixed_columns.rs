//! The columns of the listings that always have the same ones. The help and the handlers share them.

/// The columns of `list_users`.
pub const USERS: [&str; 2] = ["user", "tags"];

/// The columns of `list_user_limits --global`.
pub const USER_LIMITS: [&str; 2] = ["user", "limits"];

/// The columns of `list_vhost_limits --global`.
pub const VHOST_LIMITS: [&str; 2] = ["vhost", "limits"];

/// The columns of `list_old_password_clients`.
pub const OLD_PASSWORD_CLIENTS: [&str; 8] = [
    "user",
    "password",
    "node",
    "protocol",
    "peer_host",
    "seconds_since_login",
    "connection",
    "client_name",
];

/// The columns of `list_node_auth_attempt_stats`.
pub const AUTH_ATTEMPTS: [&str; 4] = [
    "protocol",
    "auth_attempts",
    "auth_attempts_failed",
    "auth_attempts_succeeded",
];

/// The columns of `list_auth_backends`.
pub const AUTH_BACKENDS: [&str; 5] = ["name", "allowed", "refused", "failed", "failure"];

/// The columns of `list_permissions`.
pub const PERMISSIONS: [&str; 4] = ["user", "configure", "write", "read"];

/// The columns of `list_user_permissions`.
pub const USER_PERMISSIONS: [&str; 4] = ["vhost", "configure", "write", "read"];

/// The columns of `list_topic_permissions`.
pub const TOPIC_PERMISSIONS: [&str; 4] = ["user", "exchange", "write", "read"];

/// The columns of `list_user_topic_permissions`.
pub const USER_TOPIC_PERMISSIONS: [&str; 4] = ["vhost", "exchange", "write", "read"];

/// The columns of the lists of policies.
pub const POLICIES: [&str; 6] = [
    "vhost",
    "name",
    "pattern",
    "apply-to",
    "definition",
    "priority",
];

/// The columns of `list_parameters`.
pub const PARAMETERS: [&str; 3] = ["component", "name", "value"];

/// The columns of `list_global_parameters`.
pub const GLOBAL_PARAMETERS: [&str; 2] = ["name", "value"];

/// The columns of `shovel_status`.
pub const SHOVELS: [&str; 9] = [
    "name",
    "vhost",
    "type",
    "state",
    "source",
    "destination",
    "termination_reason",
    "last_changed",
    "node",
];

/// The columns of `federation_status`.
pub const FEDERATION_LINKS: [&str; 13] = [
    "id",
    "vhost",
    "type",
    "exchange",
    "queue",
    "upstream",
    "upstream_exchange",
    "upstream_queue",
    "uri",
    "status",
    "error",
    "last_changed",
    "node",
];

/// The columns of `list_deduplication`.
pub const DEDUPLICATION: [&str; 6] = ["queue", "by", "exchange", "keys", "duplicates", "evicted"];

/// The columns of `list_keys`.
pub const MESSAGE_KEYS: [&str; 7] = [
    "key",
    "state",
    "ready",
    "unsettled",
    "requeues",
    "held_seconds",
    "holders",
];

/// The columns of `list_stream_tracking`.
pub const STREAM_TRACKING: [&str; 3] = ["type", "name", "tracking_value"];

/// The columns of `list_events`.
pub const EVENTS: [&str; 11] = [
    "time", "node", "user", "via", "source", "action", "vhost", "object", "details", "result",
    "reason",
];

/// The columns of `quorum_status`.
pub const QUORUM_MEMBERS: [&str; 6] = [
    "Node Name",
    "Raft State",
    "Log Index",
    "Commit Index",
    "Snapshot Index",
    "Term",
];

/// The columns of `stream_status`. Only some modes of compatibility have the last.
pub const STREAM_MEMBERS: [&str; 5] = [
    "role",
    "node",
    "offset",
    "committed_offset",
    "committed_chunk_id",
];

/// The columns of `metadata_store_status`.
pub const METADATA_MEMBERS: [&str; 4] = ["Node Name", "Raft State", "Membership", "Term"];
