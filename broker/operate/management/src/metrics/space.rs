//! Metrics of the journal's disk space.

use super::text::Text;
use crate::api::Api;

pub(super) fn write(text: &mut Text, api: &Api) {
    let space = api.node.journal_space();
    let help = "Bytes of the journal segments that hold records";
    text.gauge("leveret_journal_disk_bytes", help, space.disk_bytes);
    let help = "Bytes of live messages in the segments that the last checkpoint round covered";
    text.gauge("leveret_journal_live_bytes", help, space.live_bytes);
    let (name, help) = (
        "leveret_journal_relocated_bytes_total",
        "Bytes that compaction wrote to the journal",
    );
    text.counter(name, help, space.relocated_bytes);
    let (name, help) = (
        "leveret_journal_surveyed_bytes_total",
        "Bytes that compaction read to measure segments",
    );
    text.counter(name, help, space.surveyed_bytes);
}
