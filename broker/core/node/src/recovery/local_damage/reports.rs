//! Collects and acknowledges the damage reports of all nodes.

use leveret_stats::DamageReport;

use crate::recovery::local_damage::{DamageError, Scrubber};
use crate::replicas::rpc::NodeQuery;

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

    /// This node's report. With `acknowledge`, the node then acknowledges its losses.
    pub(crate) fn own_report(&self, acknowledge: bool) -> DamageReport {
        self.damage.report_damage(acknowledge)
    }

    fn ask_about_damage(&self, acknowledge: bool) -> Vec<DamageReport> {
        let mut reports = vec![self.own_report(acknowledge)];
        if let Some(cluster) = self.mode.member() {
            let query = NodeQuery::Damage { acknowledge };
            let answers = cluster.rpc.query_all::<DamageReport>(&query);
            reports.extend(answers.into_iter().map(|(_, report)| report));
        }
        reports.sort_by(|a, b| a.node.cmp(&b.node));
        reports
    }
}
