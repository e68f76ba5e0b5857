//! `doctor --production`: the lines of the checklist for production that a node can check.
//!
//! A fault is serious if no installation should have it. It is a warning if it may be a choice, or
//! if the node sees only a sign of it.

mod checks;
mod safeguards;

use std::collections::BTreeMap;
use std::fmt;

use leveret_bytes::QueueId;
use serde::{Deserialize, Serialize};

pub use self::safeguards::Safeguards;
use crate::text::counted;
use crate::{Diagnosis, Facts, Scope, Severity};

/// The lines of the checklist that no node can check.
const LEFT_TO_OPERATOR: &str = "the firewall, `leveret config check` before a restart, persistent \
    messages and timeouts in the clients, the alerts in Prometheus, the shipping of the log, and \
    trials of your workload, a restore, a failover and an upgrade.";

/// How one node is set up. Nodes exchange this as JSON, so the field names are part of the cluster
/// protocol.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Setup {
    /// The boot id of its kernel; empty if unknown.
    pub boot_id: Vec<u8>,
    /// Whether systemd with a watchdog, Kubernetes or a container engine has started it.
    pub is_supervised: bool,
    /// Whether it has a zone and a default replica count.
    pub is_placed: bool,
    /// Whether it insists on encryption between nodes.
    pub encrypts_to_peers: bool,
    /// Whether it has a TLS listener for messaging clients.
    pub has_tls: bool,
    /// The listeners at which clients on other hosts log in without TLS.
    pub plain_listeners: Vec<String>,
    /// The time since its metrics were last scraped.
    pub scrape_age_ms: Option<u64>,
}

/// A queue's or a client's virtual host, and the name of the queue or of the client's user.
pub type InVhost = (String, String);

/// How the cluster is used, beyond the [`Facts`].
#[derive(Debug, Default)]
pub struct Usage {
    /// The stored users with the tag `administrator`.
    pub administrators: Vec<String>,
    /// Whether users can come from an authentication backend.
    pub has_external_users: bool,
    /// The users whose password is a well-known one, or their name.
    pub guessable_users: Vec<String>,
    /// The virtual hosts that have queues and no byte limit, if several have queues.
    pub unlimited_vhosts: Vec<String>,
    /// The queues that are not durable, and do not end with their clients.
    pub transient_queues: Vec<InVhost>,
    /// The queues and streams that nothing bounds, and that do not end with their clients.
    pub unbounded_queues: Vec<InVhost>,
    /// The durable queues whose consumers can requeue a message forever, or have it dropped.
    pub unguarded_queues: Vec<InVhost>,
    /// The keys that a policy can give those two kinds of queues.
    pub safeguards: BTreeMap<QueueId, Safeguards>,
    /// The durable queues that have a consumer without acknowledgements.
    pub auto_ack_queues: Vec<InVhost>,
    /// The durable queues that have a consumer without a prefetch count.
    pub no_prefetch_queues: Vec<InVhost>,
    /// The users that publish without confirms or transactions.
    pub unconfirmed_publishers: Vec<InVhost>,
    /// Whether a durable queue exists.
    pub has_durable_queues: bool,
    /// The time of the latest scheduled or audited backup, in milliseconds since 1970.
    pub backup_ms: Option<u64>,
}

/// One line of the checklist.
#[derive(Debug, Serialize)]
pub struct Check {
    /// The name in the manual.
    name: &'static str,
    /// What is wrong; `None` if the check has passed.
    fault: Option<Fault>,
}

#[derive(Debug, Serialize)]
struct Fault {
    severity: Severity,
    summary: String,
    advice: &'static str,
    /// The commands that follow the advice.
    commands: Vec<String>,
}

/// A diagnosis with the checklist. Its `result` is the worst of both.
#[derive(Debug, Serialize)]
pub struct Assessment {
    #[serde(flatten)]
    diagnosis: Diagnosis,
    checklist: Vec<Check>,
}

/// Goes through the checklist, and diagnoses the whole cluster.
pub fn assess(facts: Facts, usage: &Usage) -> Assessment {
    let mut checklist = checks::of_setup(&facts, usage);
    let mut diagnosis = crate::diagnose(facts, &Scope::ALL);
    checklist.extend(checks::of_findings(&diagnosis.findings));
    diagnosis.notes.push(LEFT_TO_OPERATOR.to_owned());
    let mut assessment = Assessment {
        diagnosis,
        checklist,
    };
    let findings = assessment.diagnosis.findings.iter();
    let faults = assessment.faults().map(|(_, fault)| fault.severity);
    let worst = faults.chain(findings.map(|finding| finding.severity)).max();
    assessment.diagnosis.result = worst.map_or("ok", Severity::as_str);
    assessment
}

impl Assessment {
    fn faults(&self) -> impl Iterator<Item = (&'static str, &Fault)> {
        let checks = self.checklist.iter();
        checks.filter_map(|check| Some((check.name, check.fault.as_ref()?)))
    }
}

impl fmt::Display for Assessment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut faults = Vec::from_iter(self.faults());
        faults.sort_by_key(|(_, fault)| std::cmp::Reverse(fault.severity));
        if self.diagnosis.result == Severity::Serious.as_str() {
            writeln!(f, "Not ready for production.\n")?;
        } else if faults.is_empty() {
            writeln!(f, "Ready for production.\n")?;
        } else {
            let warnings = counted(faults.len() as u64, "warning");
            writeln!(f, "Ready for production, with {warnings}.\n")?;
        }
        for (name, fault) in faults {
            let severity = fault.severity.as_str().to_uppercase();
            writeln!(f, "{severity:<8} {name}: {}", fault.summary)?;
            writeln!(f, "         {}", fault.advice)?;
            for command in &fault.commands {
                writeln!(f, "         $ {command}")?;
            }
            writeln!(f)?;
        }
        let passed = self.checklist.iter().filter(|check| check.fault.is_none());
        let passed = Vec::from_iter(passed.map(|check| check.name));
        writeln!(f, "Passed: {}.", passed.join(", "))?;
        if !self.diagnosis.findings.is_empty() {
            return write!(f, "\nFindings:\n\n{}", self.diagnosis);
        }
        let mut notes = self.diagnosis.notes.iter();
        notes.try_for_each(|note| writeln!(f, "Not checked: {note}"))
    }
}
