//! The diagnosis that the metrics show.
//!
//! Only a scrape starts one, so a node that nobody monitors does no work. One runs at a time, and
//! the pause after it grows with the cluster's size. Its share of a core therefore depends neither
//! on the number of scrapes nor on that of the queues.

use std::sync::Arc;
use std::time::Duration;

use leveret_doctor::facts::Presence;
use leveret_doctor::{Facts, Scope};
use leveret_management::{FindingLabels, Health};
use leveret_node::Node;
use leveret_node::panic_scope::read_only;
use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinHandle;

/// The shortest pause between two diagnoses.
const PAUSE_MIN_MS: u64 = 10_000;
/// Each queue and each connection makes the pause this much longer.
const PAUSE_MS_PER_OBJECT: u64 = 1;
/// How long a scrape waits for the diagnosis that it has started. A hung peer delays a diagnosis
/// beyond the timeout of a scrape, which would make this node look down.
const WAIT_MS: u64 = 250;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Limit on the certificate files that have a series. Each link can name its own.
const CERTIFICATES_MAX: usize = 100;

#[derive(Default)]
struct State {
    latest: Option<Arc<Health>>,
    diagnosis: Option<JoinHandle<()>>,
    /// No diagnosis starts before this time.
    due_ms: u64,
    scraped_ms: Option<u64>,
}

impl State {
    fn is_running(&self) -> bool {
        let diagnosis = self.diagnosis.as_ref();
        diagnosis.is_some_and(|diagnosis| !diagnosis.is_finished())
    }
}

fn state(node: &Node) -> &Mutex<State> {
    node.extension()
}

/// The time since the node's metrics were last scraped.
pub(super) fn scrape_age_ms(node: &Node) -> Option<u64> {
    let scraped_ms = state(node).lock().scraped_ms?;
    Some(node.now_ms().saturating_sub(scraped_ms))
}

/// Returns the latest diagnosis, after starting one if that is due. Blocks for up to [`WAIT_MS`].
pub(crate) fn scrape(node: &Arc<Node>) -> Option<Arc<Health>> {
    let now_ms = node.now_ms();
    let mut locked = state(node).lock();
    locked.scraped_ms = Some(now_ms);
    if now_ms < locked.due_ms || locked.is_running() {
        return locked.latest.clone();
    }
    // This pause applies if the diagnosis panics.
    locked.due_ms = now_ms + PAUSE_MIN_MS;
    let own = Arc::clone(node);
    let diagnosis = leveret_host::spawn_blocking(move || read_only(|| refresh(&own)));
    locked.diagnosis = Some(diagnosis);
    drop(locked);
    while node.now_ms() < now_ms + WAIT_MS && state(node).lock().is_running() {
        leveret_host::thread::sleep(POLL_INTERVAL);
    }
    state(node).lock().latest.clone()
}

fn refresh(node: &Node) {
    let facts = super::gather(node, &Scope::ALL, super::WINDOW_DEFAULT_S, true, false);
    let objects = (facts.queues.len() + facts.connections.len()) as u64;
    let health = examine(node.name(), facts);
    let mut locked = state(node).lock();
    locked.latest = Some(Arc::new(health));
    locked.due_ms = node.now_ms() + PAUSE_MIN_MS + objects * PAUSE_MS_PER_OBJECT;
}

fn examine(own_name: &str, facts: Facts) -> Health {
    let own = facts.nodes.iter().find(|node| node.name == own_name);
    let files = own.iter().flat_map(|node| &node.probe);
    let files = files.flat_map(|probe| &probe.certificates);
    let mut certificates =
        Vec::from_iter(files.filter_map(|(file, end_ms)| Some((file.clone(), (*end_ms)? / 1000))));
    certificates.sort_by_key(|(_, end_s)| *end_s);
    let mut health = Health {
        time_s: facts.now_ms / 1000,
        certificates: certificates.into_iter().take(CERTIFICATES_MAX).collect(),
        ..Health::default()
    };
    // All nodes name the same one for a finding about no node, so that it gives one alert.
    let running = facts
        .nodes
        .iter()
        .filter(|node| node.presence == Presence::Running);
    let first = running.map(|node| node.name.clone()).min();
    let first = first.unwrap_or_else(|| own_name.to_owned());
    let word = |value: serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    for finding in leveret_doctor::diagnose(facts, &Scope::ALL).findings {
        let labels = FindingLabels {
            kind: word(json!(finding.kind)),
            severity: word(json!(finding.severity)),
            node: finding.node.unwrap_or_else(|| first.clone()),
        };
        *health.findings.entry(labels).or_default() += finding.count;
    }
    health
}
