//! Derives the settings of a queue's state machine from its metadata.

use leveret_bytes::DataFeature;
use leveret_cluster::version::Version;
use leveret_queue::{Overflow, Settings};
use leveret_topology::{DeadLetterStrategy, QueueInfo, QueueType, QuorumRules, RestoreHold};

/// Converts a queue's metadata into the settings of its state machine, on a node with this data
/// version. Only a queue's leader acts on them, so the replicas need not change together.
pub(crate) fn settings(queue: &QueueInfo, version: Version) -> Settings {
    let s = &queue.settings;
    let is_stream = queue.kind == QueueType::Stream;
    let settings = Settings {
        durable: queue.durable && !queue.is_exclusive(),
        auto_delete: queue.auto_delete,
        message_ttl_ms: if is_stream {
            s.max_age_ms
        } else {
            s.message_ttl_ms
        },
        // `u64::MAX` is reserved for held settings.
        expires_ms: s.expires_ms.map(|ms| ms.min(u64::MAX - 1)),
        max_length: s.max_length,
        // `u64::MAX` is reserved for delay queues.
        max_length_bytes: s.max_length_bytes.map(|bytes| bytes.min(u64::MAX - 1)),
        overflow: match s.overflow {
            leveret_topology::Overflow::DropHead => Overflow::DropHead,
            leveret_topology::Overflow::RejectPublish => Overflow::RejectPublish,
            leveret_topology::Overflow::RejectPublishDlx => Overflow::RejectPublishDlx,
        },
        dead_letter: s.dead_letter_exchange.is_some(),
        sure_dead_letters: queue.keeps_dead_letters(),
        keeps_exhausted: queue.keeps_exhausted(),
        says_at_least_once: s.dead_letter_strategy == Some(DeadLetterStrategy::AtLeastOnce),
        logs_only_marks: !DataFeature::LetterLines.is_in(version),
        max_priority: s.max_priority.unwrap_or(0),
        // Limits from 2^31 on are reserved for `Settings::rabbitmq_4`.
        delivery_limit: s
            .delivery_limit
            .map(|n| i32::try_from(n).map_or(u32::MAX, i32::unsigned_abs)),
        count_deliveries: queue.kind == QueueType::Quorum,
        single_active_consumer: s.single_active_consumer,
        stream: is_stream,
    };
    let settings = match QuorumRules::of(queue) {
        QuorumRules::RabbitMq3 => settings,
        QuorumRules::RabbitMq42 => settings.rabbitmq_4(),
        QuorumRules::RabbitMq43 => settings.into_rabbitmq_43(),
    };
    let mut settings = queue.delayed_exchange().map_or(settings, |_| Settings {
        logs_only_marks: settings.logs_only_marks,
        ..Settings::delay_queue()
    });
    if queue.is_ending() {
        settings.expires_ms = Some(0);
    }
    match RestoreHold::of_queue(queue) {
        Some(RestoreHold::Held) => settings.held(),
        Some(RestoreHold::Paused) => settings.paused(),
        None => settings.with_pause(queue.is_paused()),
    }
}
