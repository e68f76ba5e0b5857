//! The metrics of this node's scheduled backups.

use super::text::Text;
use crate::api::Api;

/// Writes nothing without a schedule, and no age before the first good backup.
pub(super) fn write(text: &mut Text, api: &Api) {
    let interval_ms = api.node.config().backup.interval_ms;
    if interval_ms > 0 {
        let help = "Configured time between this node's backups";
        let seconds = interval_ms as f64 / 1000.0;
        text.gauge("leveret_backup_interval_seconds", help, seconds);
    }
    if let Some(age_ms) = api.node.backup_age_ms() {
        let help = "Age of this node's newest verified backup";
        text.gauge("leveret_backup_age_seconds", help, age_ms / 1000);
    }
}
