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
}
