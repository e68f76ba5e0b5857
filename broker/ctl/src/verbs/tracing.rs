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

/// The commands, in help order.
pub const VERBS: &[Verb] = &[
    verb(
        "trace_on",
        "[--vhost <vhost>]",
        (0, 0),
        "Publishes all messages of a virtual host to its exchange amq.rabbitmq.trace as well",
    ),
    verb("trace_off", "[--vhost <vhost>]", (0, 0), "Ends that"),
    with(
        verb(
            "trace",
            "[--vhost <vhost>] [--message-id <id>] [--correlation-id <id>] [--queue <queue>] [--for <time>] [--record]",
            (0, 0),
            "Shows the way of messages through the cluster, as it was recorded and while it happens",
        ),
        TRACE,
    ),
    verb(
        "set_log_level",
        "<log_level>",
        (1, 1),
        "Sets how much a node logs until it starts again: debug, info, warning, error, critical, none",
    ),
    verb(
        "rotate_logs",
        "",
        (0, 0),
        "Does nothing: the log goes to standard output, which is not rotated by its writer",
    ),
];
