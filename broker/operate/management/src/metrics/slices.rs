//! The metrics of work that kept other clients waiting.

use super::text::{Text, labels};
use crate::api::Api;

pub(super) fn write(text: &mut Text, api: &Api) {
    text.histogram(
        "leveret_scheduling_delay_seconds",
        "Time that ready work waited for a worker thread, sampled while clients are active",
        &api.node.scheduling_delays(),
    );
    let name = "leveret_long_slices_total";
    let help = "Steps of an operation that held a queue group for over 100 ms";
    text.head(name, "counter", help);
    for (operation, count) in api.node.long_slices() {
        text.line(name, &labels(&[("operation", operation)]), count);
    }
    let times = leveret_host::serial_times();
    if !times.is_empty() {
        let name = "leveret_serial_part_seconds_total";
        let help = "Processor time under a group's lock, or in a task of a peer connection";
        text.head(name, "counter", help);
        for (part, time) in times {
            let id = part.id.to_string();
            let of = labels(&[("part", part.kind), ("id", &id)]);
            text.line(name, &of, time.as_secs_f64());
        }
    }
}
