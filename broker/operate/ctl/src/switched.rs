//! The built-in plugins that are off until they are enabled.

/// RabbitMQ's open-source releases lack this plugin, so `ALL` does not include it.
pub(crate) const WEB_AMQP: &str = "rabbitmq_web_amqp";

/// The plugins that the released list lacks, each with the key that enables it.
pub(crate) const FURTHER: [(&str, &str); 2] = [
    (WEB_AMQP, "leveret.plugins.web_amqp"),
    ("rabbitmq_stream", "leveret.plugins.stream"),
];
