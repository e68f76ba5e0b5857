//! Keys that RabbitMQ does not have.

use leveret_topology::Compatibility;

use super::KeySpec;
use super::net::TIME_MS_MAX;
use crate::kind::Kind;

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::used(
        "leveret.data_dir",
        "./leveret-data",
        Kind::Path(|c, path| c.node.data_dir = path),
        "The data directory. `--data-dir` overrides it.",
    ),
    KeySpec::used(
        "leveret.node_name",
        "",
        Kind::Text(|c, text| c.node.name = Some(text)),
        "This node's name, as `name@host`; `leveret@` and the host's name when not given.",
    ),
    KeySpec::used(
        "leveret.pid_file",
        "",
        Kind::Path(|c, path| c.node.pid_file = Some(path)),
        "The node's PID file, for `rabbitmqctl wait`; none when not given. The variable `RABBITMQ_PID_FILE` overrides it.",
    ),
    KeySpec::used(
        "cluster_name",
        "",
        Kind::Text(|c, text| c.node.cluster_name = Some(text)),
        "The cluster's name, shown to clients; the first node's name when not given. (RabbitMQ's key.)",
    ),
    KeySpec::used(
        "leveret.clock_settle_ms",
        "60000",
        Kind::Int(0, 86_400_000, "milliseconds", |c, ms| {
            c.node.clock_settle_ms = ms
        }),
        "After a reboot of all hosts, how long their clocks may take to be corrected. The downtime counts towards the age of messages only after this. 0 trusts the clocks at once.",
    ),
    KeySpec::used(
        "leveret.event_exchange",
        "false",
        Kind::Flag(|c, on| {
            c.explicit.event_exchange = true;
            c.event_exchange.enabled = on;
        }),
        "Enables the exchange `amq.rabbitmq.event` at the start, like `rabbitmq-plugins enable rabbitmq_event_exchange`. Only `rabbitmq-plugins disable` removes it.",
    ),
    KeySpec::used(
        "event_exchange.vhost",
        "",
        Kind::Text(|c, text| c.event_exchange.vhost = text),
        "The virtual host of `amq.rabbitmq.event`; `default_vhost` when not given. It must be the same on all nodes. (RabbitMQ's key.)",
    ),
    KeySpec::used(
        "event_exchange.protocol",
        "amqp_0_9_1",
        Kind::Choice(&[
            ("amqp_0_9_1", |c| c.event_exchange.is_amqp10 = false),
            ("amqp_1_0", |c| c.event_exchange.is_amqp10 = true),
        ]),
        "The format of this node's events. (RabbitMQ's key.)",
    ),
    KeySpec::used(
        "leveret.worker_threads",
        "",
        Kind::Int(1, 1024, "threads", |c, n| {
            c.node.worker_threads = usize::try_from(n).ok()
        }),
        "The most threads that serve connections. A node [uses as many as its load needs](../operate/sizing.md#cpu). When not given: the cores, or the CPU quota, less an eighth and at least one.",
    ),
    KeySpec::used(
        "leveret.min_active_workers",
        "1",
        Kind::Int(1, 1024, "threads", |c, n| {
            c.node.active_workers_min = usize::try_from(n).unwrap_or(1);
        }),
        "The worker threads that stay active without a load. More of them take a sudden burst at once, and make each message cost more processor time.",
    ),
    KeySpec::used(
        "leveret.measure_serial_parts",
        "false",
        Kind::Flag(|c, on| c.node.measures_serial_parts = on),
        "Adds the metric `leveret_serial_part_seconds_total`, which shows the lock or peer connection that [limits a large host](../operate/sizing.md#ceilings-on-large-hosts). It costs two system calls for each use of a lock.",
    ),
    KeySpec::used(
        "leveret.compatibility",
        "rabbitmq-3",
        Kind::OneOf(Compatibility::NAMES, |c, name| {
            c.explicit.compatibility = true;
            c.compatibility = Compatibility::named(name);
        }),
        "With `rabbitmq-4`, new quorum queues behave [as in RabbitMQ 4.2](compatibility.md#rabbitmq-4), and tools see that version. `rabbitmq-4.3` follows [RabbitMQ 4.3](rabbitmq-4.3.md).",
    ),
    KeySpec::used(
        "leveret.redeclare_ignores_durability",
        "false",
        Kind::Flag(|c, on| c.queues.redeclare_ignores_durability = on),
        "A redeclare of a queue or exchange with another durability succeeds. The existing object [keeps its durability](../clients/queues.md#redeclaring-with-another-durability).",
    ),
    KeySpec::used(
        "leveret.static_shovels.$name",
        "",
        Kind::Text(|c, term| {
            let shovels = &mut c.config.shovels.static_terms;
            shovels.insert(c.name.clone(), term);
        }),
        "The Erlang term of a [static shovel](../operate/shovels.md#static-shovels). The shovels of `advanced.config` appear under this key.",
    ),
    KeySpec::used(
        "leveret.busy_poll",
        "true",
        Kind::Flag(|c, on| c.node.busy_polls = on),
        "A worker of a standalone node polls its sockets for up to 100 µs before it sleeps, while small requests follow each other that closely. `false` saves that CPU time and adds the latency of a wakeup.",
    ),
    KeySpec::used(
        "leveret.shutdown_timeout",
        "5000",
        Kind::Int(0, TIME_MS_MAX, "milliseconds", |c, ms| {
            c.node.shutdown_timeout_ms = ms
        }),
        "How long a stop waits for HTTP requests in flight, and then for clients to take their close.",
    ),
    KeySpec::used(
        "leveret.dead_letters.queue_messages",
        "8192",
        Kind::Int(1, 1 << 20, "messages", |c, n| {
            c.queues.dead_letters.queue_messages = n
        }),
        "The dead letters or due messages that one queue has in flight to their targets. Further ones wait in the queue.",
    ),
    KeySpec::used(
        "leveret.dead_letters.queue_bytes",
        "8MiB",
        Kind::Bytes(1, 1 << 30, |c, n| c.queues.dead_letters.queue_bytes = n),
        "The same bound in bytes. A message counts with 256 bytes more than its body.",
    ),
    KeySpec::used(
        "leveret.dead_letters.node_bytes",
        "32MiB",
        Kind::Bytes(1, 1 << 30, |c, n| c.queues.dead_letters.node_bytes = n),
        "The bytes of dead letters and due messages that all queues of the node have in flight.",
    ),
    KeySpec::used(
        "leveret.dead_letters.targets",
        "4096",
        Kind::Int(1, 1 << 20, "queues", |c, n| {
            c.queues.dead_letters.targets = n
        }),
        "The targets of the node's dead letters and due messages in flight, not counting the first target of each.",
    ),
    KeySpec::used(
        "leveret.tls_reload_interval",
        "5000",
        Kind::Int(10, TIME_MS_MAX, "milliseconds", |c, ms| {
            c.tls.reload_interval_ms = ms
        }),
        "How often certificates, keys, revocation lists and the cookie are checked for changes, and reloaded.",
    ),
    KeySpec::used(
        "journal.segment_size_bytes",
        "64MiB",
        Kind::Bytes(1 << 20, 1 << 30, |c, n| c.journal.segment_size_bytes = n),
        "Size of a segment of the journal, a multiple of 4096.",
    ),
    KeySpec::used(
        "journal.sync_interval_ms",
        "200",
        Kind::Int(1, 60_000, "milliseconds", |c, ms| {
            c.journal.sync_interval_ms = ms
        }),
        "The longest delay of an fsync that no client waits for. Confirms always wait for their sync.",
    ),
    KeySpec::used(
        "journal.checkpoint_interval_ms",
        "30000",
        Kind::Int(100, TIME_MS_MAX, "milliseconds", |c, ms| {
            c.journal.checkpoint_interval_ms = ms
        }),
        "The interval between checkpoints; newer records are replayed at the next start.",
    ),
    KeySpec::used(
        "journal.scrub_interval_ms",
        "86400000",
        Kind::Int(0, 366 * 86_400_000, "milliseconds", |c, ms| {
            c.journal.scrub.interval_ms = ms
        }),
        "Time from the end of one scrub, which verifies all stored data, to the start of the next. 0 turns periodic scrubs off.",
    ),
    KeySpec::used(
        "journal.scrub_bytes_per_second",
        "32MiB",
        Kind::Bytes(1 << 10, 1 << 40, |c, n| {
            c.journal.scrub.bytes_per_second = n
        }),
        "Limit on the rate at which a scrub reads.",
    ),
    KeySpec::used(
        "leveret.backup.interval",
        "",
        Kind::Duration(|c, ms| c.backup.interval_ms = ms),
        "How often this node takes a [scheduled backup](../operate/backup.md#scheduled-backups); never when not given or 0.",
    ),
    KeySpec::used(
        "leveret.backup.keep",
        "3",
        Kind::Int(1, 1000, "backups", |c, n| c.backup.keep = n),
        "How many of them it keeps.",
    ),
    KeySpec::used(
        "leveret.backup.dir",
        "backups",
        Kind::Path(|c, path| c.backup.dir = path),
        "Their folder, which no other node may use. A relative path starts at the data directory.",
    ),
    KeySpec::used(
        "leveret.await_restore",
        "false",
        Kind::Flag(|c, on| c.backup.awaits_restore = on),
        "A new node or cluster has no users and serves no client until a [restore](../operate/disaster.md) has ended. One that has data ignores this.",
    ),
];
