//! Metrics of `doctor`'s findings and of the certificates' expiry.

use std::collections::BTreeMap;

use super::text::{Text, labels};
use crate::api::Api;

/// The result of one diagnosis. It names no queue, virtual host or user, because metrics need no
/// login.
#[derive(Debug, Default)]
pub struct Health {
    /// When the diagnosis was made, in seconds since 1970.
    pub time_s: u64,
    /// The numbers of its findings.
    pub findings: BTreeMap<FindingLabels, usize>,
    /// This node's certificate files, and when each expires in seconds since 1970.
    pub certificates: BTreeMap<String, u64>,
}

/// The properties by which findings are counted.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FindingLabels {
    /// The type, as in the JSON of `doctor`.
    pub kind: String,
    /// The severity, likewise.
    pub severity: String,
    /// The node's name.
    pub node: String,
}

pub(super) fn write(text: &mut Text, api: &Api) {
    let Some(health) = api.node.health() else {
        return;
    };
    let help = "When the findings and the certificates were last examined";
    text.gauge("leveret_doctor_timestamp_seconds", help, health.time_s);
    let name = "leveret_doctor_findings";
    text.head(name, "gauge", "Findings of doctor in the whole cluster");
    for (finding, count) in &health.findings {
        let labels = labels(&[
            ("kind", &finding.kind),
            ("severity", &finding.severity),
            ("rabbitmq_node", &finding.node),
        ]);
        text.line(name, &labels, count);
    }
    let name = "leveret_certificate_expiry_timestamp_seconds";
    text.head(
        name,
        "gauge",
        "When a certificate or CA file of this node expires",
    );
    for (file, end_s) in &health.certificates {
        text.line(name, &labels(&[("file", file)]), end_s);
    }
}
