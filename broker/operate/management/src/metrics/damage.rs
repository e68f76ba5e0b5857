//! Metrics of the scrubber and of damaged data.

use super::text::Text;
use crate::api::Api;
use crate::subjects::Reach;

pub(super) fn write(text: &mut Text, api: &Api) {
    let report = api.cluster.damage(Reach::Here).pop().unwrap_or_default();
    for (name, help, value) in [
        (
            "leveret_scrub_bytes_total",
            "Bytes that scrubs have read",
            report.scrubbed_bytes,
        ),
        (
            "leveret_damage_found_total",
            "Damaged places found in stored data",
            report.found,
        ),
        (
            "leveret_damage_repaired_messages_total",
            "Damaged messages that were written again from a good copy",
            report.repaired_messages,
        ),
        (
            "leveret_damage_set_aside_messages_total",
            "Damaged messages that were lost for lack of a good copy",
            report.set_aside_messages,
        ),
    ] {
        text.counter(name, help, value);
    }
    for (name, help, value) in [
        (
            "leveret_scrub_last_timestamp_seconds",
            "When the last scrub ended; 0 if none has",
            report.last_scrub_ms / 1000,
        ),
        (
            "leveret_damage_waiting_messages",
            "Messages that cannot be read and await repair",
            report.waiting_messages,
        ),
        (
            "leveret_damage_unacknowledged_losses",
            "Losses that no operator has acknowledged",
            report.losses.len() as u64,
        ),
    ] {
        text.gauge(name, help, value);
    }
}
