//! Metrics of deduplication.

use super::text::Text;
use crate::api::Api;

pub(super) fn write(text: &mut Text, api: &Api) {
    let totals = api.messages.dedup_totals();
    let help = "Deduplication keys of the queues that this node leads";
    text.gauge("leveret_deduplication_keys", help, totals.keys);
    let (name, help) = (
        "leveret_deduplication_duplicates_total",
        "Messages that a queue dropped or refused as duplicates",
    );
    text.counter(name, help, totals.duplicates);
    let (name, help) = (
        "leveret_deduplication_evicted_total",
        "Deduplication keys that were evicted before they expired",
    );
    text.counter(name, help, totals.evicted);
}
