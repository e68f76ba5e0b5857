//! Collects and acknowledges the damage reports of all nodes.

use leveret_stats::DamageReport;
use serde::{Deserialize, Serialize};

use crate::recovery::local_damage::{DamageError, Scrubber};
use crate::replicas::rpc::RequestKind;

/// Travels as a `Report` query, which a node of release 0.1.0 answers with nothing. The names are
/// part of the wire format.
#[derive(Serialize, Deserialize)]
enum Request {
    Damage { acknowledge: bool },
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

    /// Answers a peer's request in JSON. Returns `None` if it is not about damage.
    pub fn answer_damage_request(&self, request: &[u8]) -> Option<Vec<u8>> {
        let Request::Damage { acknowledge } = serde_json::from_slice(request).ok()?;
        serde_json::to_vec(&self.damage.report_damage(acknowledge)).ok()
    }

    fn ask_about_damage(&self, acknowledge: bool) -> Vec<DamageReport> {
        let mut reports = vec![self.damage.report_damage(acknowledge)];
        let request = serde_json::to_vec(&Request::Damage { acknowledge });
        if let (Some(peers), Ok(request)) = (self.mode.member().map(|p| &p.rpc), request) {
            let answers = peers.request_all(RequestKind::Report, &request);
            let decoded = answers.iter().map(|(_, json)| serde_json::from_slice(json));
            reports.extend(decoded.filter_map(Result::<DamageReport, _>::ok));
        }
        reports.sort_by(|a, b| a.node.cmp(&b.node));
        reports
    }
}
