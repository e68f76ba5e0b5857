//! The facts that only a node itself knows: its disk's latency, its certificates and its listeners.

use std::collections::BTreeMap;

use leveret_bytes::Location;
use leveret_cluster::wire::weak_cookie::Weakness;
use leveret_doctor::facts::{Probe, WeakCookie};
use leveret_node::{Node, cookie_weakness};
use leveret_stats::{ListenerReport, Series};
use leveret_topology::{DEFAULT_PASSWORD, GUEST};
use parking_lot::Mutex;

use crate::status::certificates::certificate_ends;
use crate::status::report::listeners;

/// The samples of the longest window, and one before it.
const SAMPLES_MAX: usize = 123;

/// The recent history of a node's journal syncs and writes.
#[derive(Default)]
struct DiskHistory {
    /// The number of syncs and their total duration in microseconds.
    syncs: Series<2>,
    /// The bytes written to the journal and the pager.
    written: Series<1>,
    /// The durable position while writes wait for a sync, and when it was first seen there.
    waiting: Option<(Location, u64)>,
}

fn sync_totals(node: &Node) -> [u64; 2] {
    let syncs = node.store().journal().stats().sync_us;
    [syncs.count(), syncs.sum]
}

fn written_bytes(node: &Node) -> u64 {
    node.store().journal().stats().written_bytes + node.store().pager().stats().written_bytes
}

/// The rate of this node's writes within the window, or since its first sample if that is later.
pub(super) fn written_bytes_per_s(node: &Node, window_s: u64) -> Option<u64> {
    let (now, now_ms) = (written_bytes(node), node.now_ms());
    let history = node.extension::<Mutex<DiskHistory>>().lock();
    let start_ms = now_ms.saturating_sub(window_s.saturating_mul(1000));
    let start_ms = start_ms.max(history.written.known_since_ms()?);
    let [before] = history.written.all_at(start_ms);
    let written = now.saturating_sub(before).saturating_mul(1000);
    written.checked_div(now_ms.saturating_sub(start_ms))
}

/// Records the journal's progress. Call every five seconds.
pub(super) fn sample_disk(node: &Node) {
    let (journal, now_ms) = (node.store().journal(), node.now_ms());
    let (durable, end, totals) = (journal.durable(), journal.end(), sync_totals(node));
    let written = written_bytes(node);
    let mut history = node.extension::<Mutex<DiskHistory>>().lock();
    history.written.push(now_ms, [written], SAMPLES_MAX);
    history.syncs.push(now_ms, totals, SAMPLES_MAX);
    let unchanged = history.waiting.filter(|(at, _)| *at == durable);
    history.waiting = (durable < end).then(|| unchanged.unwrap_or((durable, now_ms)));
}

/// Whether a client on another host can log in at this listener.
fn takes_remote_logins(listener: &ListenerReport) -> bool {
    let has_login = matches!(&*listener.protocol, "http" | "https")
        || leveret_config::Protocol::of_listener(&listener.protocol).is_some();
    has_login && !listener.address.ip().to_canonical().is_loopback()
}

/// This node's facts over the last `window_s` seconds.
pub(crate) fn own(node: &Node, window_s: u64) -> Probe {
    let (now_ms, config) = (node.now_ms(), node.config());
    let ([syncs, sync_us], durable) = (sync_totals(node), node.store().journal().durable());
    let history = node.extension::<Mutex<DiskHistory>>().lock();
    let start_ms = now_ms.saturating_sub(window_s.saturating_mul(1000));
    let [syncs_before, sync_us_before] = history.syncs.all_at(start_ms);
    let waiting = history.waiting.filter(|(at, _)| *at == durable);
    drop(history);
    let due_ms = waiting.map(|(_, ms)| ms.saturating_add(config.journal.sync_interval_ms));
    let certificates = certificate_ends(node).into_iter();
    let certificates: BTreeMap<_, _> = certificates.map(|(_, file, ends)| (file, ends)).collect();
    let has_default = node.topology().has_default_password(GUEST);
    let password = if has_default { DEFAULT_PASSWORD } else { "" };
    let is_confined = config.access.confines(GUEST, password.as_bytes());
    let remote = Vec::from_iter(listeners(node).into_iter().filter(takes_remote_logins));
    let open = remote.iter().filter(|_| !is_confined);
    let backends = node
        .rules()
        .auth()
        .into_iter()
        .flat_map(|auth| auth.status());
    let failing = backends.filter_map(|status| Some((status.backend.to_owned(), status.failure?)));
    let is_starved = node.store().journal().is_starved();
    Probe {
        syncs: syncs.saturating_sub(syncs_before),
        sync_us: sync_us.saturating_sub(sync_us_before),
        stalled_ms: due_ms.map_or(0, |due_ms| now_ms.saturating_sub(due_ms)),
        certificates: certificates.into_iter().collect(),
        failing_backends: failing.collect(),
        guest_listeners: open.map(|listener| listener.address.to_string()).collect(),
        file_problems: leveret_tls::status().problems,
        setup: Some(super::production::setup(node, &remote)),
        starved_of_bytes: is_starved.then_some(config.journal.segment_size_bytes),
        weak_cookie: cookie_weakness(&config).map(|weakness| match weakness {
            Weakness::WellKnown => WeakCookie::WellKnown,
            Weakness::Short => WeakCookie::Short,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_client_listeners_off_loopback_take_remote_logins() {
        for (address, protocol, expected) in [
            ("0.0.0.0:5672", "amqp", true),
            ("[::]:15671", "https", true),
            ("127.0.0.1:5672", "amqp", false),
            ("[::ffff:127.0.0.1]:15672", "http", false),
            ("0.0.0.0:15692", "http/prometheus", false),
        ] {
            let listener = ListenerReport {
                address: address.parse().unwrap(),
                protocol: protocol.to_owned(),
            };
            assert_eq!(takes_remote_logins(&listener), expected, "{address}");
        }
    }
}
