//! The metrics of work that kept other clients waiting.

use super::text::{Text, labels};
use crate::broker::Broker;

pub(super) fn write(text: &mut Text, broker: &dyn Broker) {
    text.histogram(
        "leveret_scheduling_delay_seconds",
        "Time that ready work waited for a worker thread, sampled while clients are active",
        &broker.scheduling_delays(),
    );
    let name = "leveret_long_slices_total";
    let help = "Steps of an operation that held a queue group for over 100 ms";
    text.head(name, "counter", help);
    for (operation, count) in broker.long_slices() {
        text.line(name, &labels(&[("operation", operation)]), count);
    }
}
