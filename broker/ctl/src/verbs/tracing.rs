//! Command table for RabbitMQ's firehose, message tracing and logging.

use super::{Verb, verb, with};
use crate::args::{Switch, Takes, switch};

const TRACE: &[Switch] = &[
    switch("message-id", None, Takes::Text),
    switch("correlation-id", None, Takes::Text),
    switch("queue", None, Takes::Text),
    switch("for", None, Takes::Text),
    switch("record", None, Takes::Nothing),
];

const EVENTS: &[Switch] = &[
    switch("user", None, Takes::Text),
    switch("search", None, Takes::Text),
    switch("limit", None, Takes::Integer),
];

/// The commands, in help order.
pub const VERBS: &[Verb] = &[
    with(
        verb(
            "list_events",
            "[--vhost <vhost>] [--user <user>] [--search <text>] [--limit <count>] [<column> ...]",
            (0, 11),
            "Lists the cluster's recent administrative changes, with their users and results",
        ),
        EVENTS,
    ),
    verb(
        "trace_on",
        "[--vhost <vhost>]",
        (0, 0),
        "Starts the firehose, which copies a virtual host's messages to amq.rabbitmq.trace",
    ),
    verb(
        "trace_off",
        "[--vhost <vhost>]",
        (0, 0),
        "Stops the firehose",
    ),
    with(
        verb(
            "trace",
            "[--vhost <vhost>] [--message-id <id>] [--correlation-id <id>] [--queue <queue>] [--for <time>] [--record]",
            (0, 0),
            "Follows messages through the cluster, from recorded and live events",
        ),
        TRACE,
    ),
    verb(
        "set_log_level",
        "<log_level>",
        (1, 1),
        "Sets the log level until a restart: debug, info, warning, error, critical or none",
    ),
    verb(
        "rotate_logs",
        "",
        (0, 0),
        "Does nothing: the node reopens its log file after an external rotation",
    ),
];
