//! The reasons that an ignored key shares with its Erlang parameter.

pub(crate) const AMQP10_LINK_TLS: &str =
    "An AMQP 1.0 shovel takes its TLS options only from its URI. Give them there.";
pub(crate) const CATCH_UP: &str =
    "`cluster.catch_up_bytes_per_second` limits the rate at which replicas catch up.";
pub(crate) const FAILURE_DETECTION: &str =
    "A node counts as unreachable after `cluster.silence_ms`.";
pub(crate) const INTERCEPTORS: &str = "Only RabbitMQ's built-in interceptors add headers, because Leveret cannot load Erlang modules.";
pub(crate) const INTER_NODE_PORT: &str = "A firewall must admit the inter-node port, which is 25672 unless `cluster.listen`, `RABBITMQ_DIST_PORT` or the node list names another.";
pub(crate) const LINGER: &str = "A closed socket sends its remaining data, and no reset.";
pub(crate) const METRIC_FILTER: &str =
    "Metrics include the queues that the pattern names. Drop their series in Prometheus.";
pub(crate) const PLACEMENT: &str = "Replicas are spread by `cluster.zone`, not by tags.";
pub(crate) const RECONCILIATION: &str =
    "`cluster.default_replicas` and `cluster.replace_after` keep the replica count.";
pub(crate) const STREAM_PORTS: &str =
    "Streams replicate through the inter-node port, so these ports stay closed.";
pub(crate) const WEB_SERVER: &str =
    "The web server has fixed timeouts and limits, and compresses nothing.";
