//! Collects and acknowledges the damage reports of all nodes.

use leveret_stats::DamageReport;

use crate::recovery::local_damage::{DamageError, Scrubber};
use crate::replicas::rpc::query::LIST_TIMEOUT;

crate::queries! {
    /// The node's report. With `acknowledge`, the node then acknowledges its losses.
    pub(crate) struct DamageReports { acknowledge: bool }
    fn answer(&self, scrubber: &Scrubber) -> Option<DamageReport> {
        Some(scrubber.damage.report_damage(self.acknowledge))
    }
}

impl Scrubber {
    /// The reports of this node and of the peers that answer. Blocks.
    pub fn damage_reports(&self) -> Vec<DamageReport> {
        self.ask_about_damage(false)
    }

    /// Acknowledges the losses of this node and of the peers that answer, and returns their reports
    /// from before that. Blocks.
    ///
    /// # Errors
    /// Names a node that cannot store the acknowledgement.
    pub fn acknowledge_damage(&self) -> Result<Vec<DamageReport>, DamageError> {
        let before = self.ask_about_damage(true);
        let is_left = |now: &DamageReport| {
            let mut earlier = before.iter().flat_map(|report| &report.losses);
            earlier.any(|loss| now.losses.contains(loss))
        };
        match self.damage_reports().into_iter().find(is_left) {
            Some(DamageReport { node, .. }) => Err(DamageError::NotAcknowledged(node)),
            None => Ok(before),
        }
    }

    fn ask_about_damage(&self, acknowledge: bool) -> Vec<DamageReport> {
        let query = DamageReports { acknowledge };
        let answers = self.mode.nodes().ask_all(self, &query, LIST_TIMEOUT);
        let mut reports = Vec::from_iter(answers.values());
        reports.sort_by(|a, b| a.node.cmp(&b.node));
        reports
    }
}
