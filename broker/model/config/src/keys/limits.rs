//! Negotiated limits, other bounds, alarms, and queue defaults.

use super::KeySpec;
use super::net::TIME_MS_MAX;
use crate::draft::Draft;
use crate::kind::Kind;
use crate::{LeaderLocator, Limit};

/// A century. Longer timeouts count as this one, so that adding one to a time cannot overflow.
const CONSUMER_TIMEOUT_MS_MAX: u64 = 100 * 365 * 86_400_000;

fn locate(draft: &mut Draft, locator: LeaderLocator) {
    draft.explicit.leader_locator = true;
    draft.queues.leader_locator = locator;
}

const LEADER_LOCATOR: Kind = Kind::Choice(&[
    ("client-local", |c| locate(c, LeaderLocator::ClientLocal)),
    ("balanced", |c| locate(c, LeaderLocator::Balanced)),
    ("min-masters", |c| locate(c, LeaderLocator::Balanced)),
    ("least-leaders", |c| locate(c, LeaderLocator::Balanced)),
    ("random", |c| locate(c, LeaderLocator::Random)),
]);

const LEADER_LOCATOR_MEANING: &str = "With `client-local`, a client's new queue goes to a group that its node leads, so that messages need not pass through another node. Other values spread queues over all groups. Without this key, the queues for calls [share a group](../operate/sizing.md#cpu) in a small cluster, and are otherwise client-local.";

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::used(
        "heartbeat",
        "60",
        Kind::Int(0, u64::MAX, "seconds", |c, n| {
            c.limits.heartbeat_s = u16::try_from(n).unwrap_or(u16::MAX);
        }),
        "Proposed heartbeat interval; 0 proposes none. A higher value than 65535 counts as 65535.",
    ),
    KeySpec::used(
        "frame_max",
        "131072",
        Kind::FrameBytes(0, u32::MAX as u64, |c, n| {
            c.limits.frame_max = u32::try_from(n).unwrap_or(u32::MAX);
        }),
        "Largest frame, 0 or at least 4096; 0 is unlimited.",
    ),
    KeySpec::used(
        "initial_frame_max",
        "",
        Kind::FrameBytes(4096, 1 << 24, |c, n| {
            c.explicit.initial_frame_max = true;
            c.limits.initial_frame_max = u32::try_from(n).unwrap_or(u32::MAX);
        }),
        "Largest frame until the client has tuned the connection. When not given: 4096, or 131072 if a backend accepts tokens.",
    ),
    KeySpec::used(
        "channel_max",
        "2047",
        Kind::Int(0, u16::MAX as u64, "channels", |c, n| {
            c.limits.channel_max = u16::try_from(n).unwrap_or(u16::MAX);
        }),
        "Channels of a connection; 0 is 65535.",
    ),
    KeySpec::used(
        "max_channels_per_connection",
        "",
        Kind::Int(0, u64::MAX, "channels", |c, n| {
            c.limits.channel_max = u16::try_from(n).unwrap_or(u16::MAX);
        }),
        "The newer name of `channel_max`, which it replaces.",
    ),
    KeySpec::used(
        "max_message_size",
        "134217728",
        Kind::Bytes(1, 536_870_912, |c, n| c.limits.max_message_size = n),
        "Largest body of a message. A standalone node caps it at 240 MiB, and a cluster at 60 MiB.",
    ),
    KeySpec::used(
        "vm_memory_high_watermark.absolute",
        "",
        Kind::Bytes(0, u64::MAX, |c, n| {
            c.resources.memory_high_watermark = Limit::Absolute(n)
        }),
        "Memory of the process, mapped files not counted, at which publishers are blocked.",
    ),
    KeySpec::used(
        "vm_memory_high_watermark.relative",
        "0.4",
        Kind::Ratio(0.0, 100.0, |c, n| {
            c.resources.memory_high_watermark = Limit::Relative(n)
        }),
        "The same as a share of the machine's (or control group's) memory. `absolute` [takes precedence](#where-settings-come-from).",
    ),
    KeySpec::used(
        "vm_memory_high_watermark_paging_ratio",
        "0.5",
        Kind::Ratio(0.0, 1.0, |c, n| c.resources.memory_paging_ratio = n),
        "The share of the watermark that message bodies may take before they are only kept on disk.",
    ),
    KeySpec::used(
        "leveret.memory_budget",
        "",
        Kind::Bytes(0, u64::MAX, |c, n| {
            c.resources.memory_budget_bytes = Some(n)
        }),
        "Memory of the process above which messages are moved to disk; `vm_memory_high_watermark` times its paging ratio when not given.",
    ),
    KeySpec::used(
        "total_memory_available_override_value",
        "",
        Kind::Bytes(1, u64::MAX, |c, n| c.resources.total_memory_bytes = Some(n)),
        "Replaces the detected size of the machine's memory.",
    ),
    KeySpec::used(
        "memory_monitor_interval",
        "2500",
        Kind::Int(1, TIME_MS_MAX, "milliseconds", |c, ms| {
            c.resources.monitor_interval_ms = ms
        }),
        "How often the node checks its memory and free disk space.",
    )
    .with_restart(),
    KeySpec::used(
        "disk_free_limit.absolute",
        "",
        Kind::Bytes(0, u64::MAX, |c, n| {
            c.explicit.disk_free_limit = true;
            c.resources.disk_free_limit = Limit::Absolute(n)
        }),
        "Free space of the data directory's disk under which publishers are blocked; in a cluster, see `cluster.alarm_scope`. When not given, eight journal segments or 50 MB, whichever is more, but at most an eighth of the disk.",
    ),
    KeySpec::used(
        "disk_free_limit.relative",
        "",
        Kind::Ratio(0.0, 1000.0, |c, n| {
            c.resources.disk_free_limit = Limit::Relative(n)
        }),
        "The same as a multiple of the machine's memory. `absolute` [takes precedence](#where-settings-come-from).",
    ),
    KeySpec::used(
        "channel_tx_message_max",
        "infinity",
        Kind::IntOrInfinity(1, u64::MAX, "messages", |c, count| {
            c.limits.transaction_messages_max = count;
        }),
        "The most publishes in one open transaction. A further one closes the channel with 406.",
    ),
    KeySpec::used(
        "consumer_timeout",
        "1800000",
        Kind::IntOrInfinity(1, u64::MAX, "milliseconds", |c, ms| {
            c.queues.consumer_timeout_ms = ms.map(|ms| ms.min(CONSUMER_TIMEOUT_MS_MAX));
        }),
        "How long a delivery may stay unacknowledged. Its channel is then closed, unless `consumer-timeout-action` chooses another action. A queue's own time, `x-consumer-timeout` or a policy's `consumer-timeout`, overrides it.",
    ),
    KeySpec::used(
        "default_consumer_prefetch.count",
        "0",
        Kind::Int(0, u32::MAX as u64, "messages", |c, n| {
            c.queues.default_prefetch.count = n as u32
        }),
        "The prefetch of an AMQP 0-9-1 or STOMP consumer that sets none; 0 is unlimited. RabbitMQ has it only in `advanced.config`.",
    ),
    KeySpec::used(
        "default_consumer_prefetch.global",
        "false",
        Kind::Flag(|c, on| c.queues.default_prefetch.is_global = on),
        "The consumers of an AMQP 0-9-1 channel share that prefetch.",
    ),
    KeySpec::used(
        "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration",
        "false",
        Kind::Flag(|c, on| c.queues.relaxes_quorum_redeclares = on),
        "A classic declare of an existing quorum queue compares only the TTLs, the length limits, the dead-letter target and `x-single-active-consumer`.",
    )
    .with_restart(),
    KeySpec::used(
        "default_queue_type",
        "classic",
        Kind::Choice(&[
            ("classic", |c| c.queues.defaults_to_quorum = false),
            ("rabbit_classic_queue", |c| {
                c.queues.defaults_to_quorum = false
            }),
            ("quorum", |c| c.queues.defaults_to_quorum = true),
            ("rabbit_quorum_queue", |c| {
                c.queues.defaults_to_quorum = true
            }),
            ("stream", |_| ()),
            ("rabbit_stream_queue", |_| ()),
        ]),
        "The type of a new durable queue without `x-queue-type`, unless its virtual host has a default. Exclusive and auto-delete queues stay classic. `stream` counts as `classic`.",
    )
    .with_restart(),
    KeySpec::used(
        "message_interceptors.incoming.set_header_timestamp.overwrite",
        "",
        Kind::Flag(|c, overwrite| c.interceptors.timestamp = Some(overwrite)),
        "With either value, published messages get the `timestamp` property and the header `timestamp_in_ms`. `true` replaces those of the publisher.",
    )
    .with_restart(),
    KeySpec::used(
        "message_interceptors.incoming.set_header_routing_node.overwrite",
        "",
        Kind::Flag(|c, overwrite| c.interceptors.routing_node = Some(overwrite)),
        "With either value, published messages get the node's name in the header `x-routed-by`. `true` replaces that of the publisher.",
    )
    .with_restart(),
    KeySpec::used(
        "message_interceptors.outgoing.timestamp.enabled",
        "false",
        Kind::Flag(|c, on| c.interceptors.stamps_deliveries = on),
        "Deliveries get their time in milliseconds in the header `x-opt-rabbitmq-sent-time`.",
    )
    .with_restart(),
    KeySpec::used(
        "mqtt.message_interceptors.incoming.set_client_id_annotation.enabled",
        "false",
        Kind::Flag(|c, on| c.interceptors.annotates_mqtt_client_ids = on),
        "Messages from MQTT get the header `x-opt-mqtt-client-id`, which MQTT subscribers do not see.",
    )
    .with_restart(),
    KeySpec::used(
        "shovel.topology.predeclared",
        "false",
        Kind::Flag(|c, on| c.shovels.is_predeclared = on),
        "The default of a shovel's `src-predeclared` and `dest-predeclared`.",
    )
    .with_restart(),
    KeySpec::used(
        "queue_master_locator",
        "",
        LEADER_LOCATOR,
        LEADER_LOCATOR_MEANING,
    )
    .with_restart(),
    KeySpec::used(
        "queue_leader_locator",
        "",
        LEADER_LOCATOR,
        LEADER_LOCATOR_MEANING,
    )
    .with_restart(),
];
