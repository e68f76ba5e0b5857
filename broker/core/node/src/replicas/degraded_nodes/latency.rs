//! Compares this node's disk and link with those of its peers, by the rules of [`super::slow`].

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use leveret_bytes::NodeId;
use leveret_cluster::METADATA_GROUP;
use leveret_host::Age;
use leveret_storage::disk::{Disk, HostDisk, small};
use litemap::LiteMap;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::replicas::degraded_nodes::slow::{
    DISK_MARGIN_US, LINK_MARGIN_US, Probation, ReportedLatency, compare,
};
use crate::replicas::degraded_nodes::{DegradedNodes, decode_words, encode_words};
use crate::replicas::rpc::kind;

/// How long a peer's report stays valid.
const REPORT_TTL: Duration = Duration::from_secs(3);
/// A node does not judge its link for this long after its start. A verdict and the handover take
/// another 2 s, so a link that is slow from the start still loses its leaderships within 5 s.
const WARM_UP: Duration = Duration::from_secs(3);

/// What is slow on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Slowness {
    pub(super) disk: bool,
    pub(super) link: bool,
}

/// A node's figures: the body of a `LATENCY` frame.
#[derive(Clone, Copy, Debug, Default)]
struct Report {
    sync_us: u64,
    slowness: Slowness,
}

/// The latest figures of all nodes.
#[derive(Default)]
pub(crate) struct Latencies {
    reports: Mutex<LiteMap<NodeId, (Instant, Report)>>,
}

impl Latencies {
    /// Records a `LATENCY` frame. Returns `None` if it is truncated.
    pub(crate) fn receive(&self, from: NodeId, body: &[u8]) -> Option<()> {
        let [sync_us, flags] = decode_words(body)?;
        let slowness = Slowness {
            disk: flags & 1 != 0,
            link: flags & 2 != 0,
        };
        let report = Report { sync_us, slowness };
        let mut reports = self.reports.lock();
        reports.retain(|_, (at, _)| at.age() < REPORT_TTL);
        reports.insert(from, (leveret_host::now(), report));
        Some(())
    }

    fn report(&self, node: NodeId) -> Option<Report> {
        let (at, report) = *self.reports.lock().get(&node)?;
        (at.age() < REPORT_TTL).then_some(report)
    }

    pub(super) fn slowness(&self, node: NodeId) -> Slowness {
        self.report(node).unwrap_or_default().slowness
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Times one sync of an unlinked file in `dir`. The first sync, which allocates, is not timed.
fn probe_disk(dir: &Path) -> io::Result<u64> {
    let path = dir.join("sync-probe.tmp");
    small::remove_if_present(&HostDisk, &path)?;
    let file = HostDisk.create(&path)?;
    HostDisk.remove(&path)?;
    let mut took = Duration::ZERO;
    for byte in [1, 2] {
        let begun = leveret_host::now();
        file.write_all_at(&mut [io::IoSlice::new(&[byte; 512])], 0)?;
        file.sync_data()?;
        took = begun.age();
    }
    Ok(micros(took))
}

/// The state of the measurements between samples.
pub(super) struct LatencyWatch {
    reported: ReportedLatency,
    /// The last report that the peers were sent.
    sent: Option<(Instant, Vec<u8>)>,
    probe: Option<JoinHandle<io::Result<u64>>>,
    disk: Probation,
    link: Probation,
}

impl Default for LatencyWatch {
    fn default() -> Self {
        LatencyWatch {
            reported: ReportedLatency::default(),
            sent: None,
            probe: None,
            disk: Probation::default(),
            link: Probation::for_link(),
        }
    }
}

impl LatencyWatch {
    pub(super) fn slowness(&self) -> Slowness {
        Slowness {
            disk: self.disk.is_active(),
            link: self.link.is_active(),
        }
    }

    /// Takes one sample.
    pub(super) fn sample(&mut self, degraded: &DegradedNodes) {
        let voters = degraded.groups.voters();
        let mut peers = &voters & &degraded.detector.up_nodes();
        peers.remove(&degraded.groups.id());
        // A peer with an alarm writes almost nothing, and cannot take over.
        for (id, ..) in degraded.base.alarms().others() {
            peers.remove(&id);
        }
        let before = self.slowness();

        let (latencies, sync_us) = (&degraded.latencies, self.measure_disk(degraded));
        let reports = peers.iter().filter_map(|id| latencies.report(*id));
        let theirs = reports.map(|report| report.sync_us).collect();
        let disk = compare(sync_us, theirs, voters.len(), DISK_MARGIN_US);
        self.disk.observe(disk);

        // The heartbeat thread measures the round trips, so busy workers do not raise them.
        let timings = degraded.rpc.peers().timings();
        let round_trip = |id: &NodeId| Some(micros(timings.nodes.get(id)?.majority_round_trip));
        // A node that is starting or short of CPU delays that thread too.
        let own = timings.nodes.get(&degraded.groups.id());
        let is_calm = degraded.groups.uptime() >= WARM_UP && own.is_some_and(|own| !own.is_busy);
        let round_trip_us = round_trip(&degraded.groups.id()).filter(|_| is_calm);
        let theirs = peers.iter().filter_map(round_trip).collect();
        let link = compare(round_trip_us, theirs, voters.len(), LINK_MARGIN_US);
        self.link.observe(link);

        let now = self.slowness();
        log_change("disk", before.disk, now.disk, sync_us);
        log_change("link", before.link, now.link, round_trip_us);
        let flags = u64::from(now.disk) | (u64::from(now.link) << 1);
        let body = encode_words(&[self.reported.observe(sync_us), flags]);
        latencies.receive(degraded.groups.id(), &body);
        let is_known = |(at, sent): &(Instant, Vec<u8>)| *sent == body && at.age() < REPORT_TTL / 3;
        if !self.sent.as_ref().is_some_and(is_known) {
            degraded.rpc.broadcast(kind::LATENCY, METADATA_GROUP, &body);
            self.sent = Some((leveret_host::now(), body));
        }
    }

    /// The disk's latency. An idle disk is probed, but only while it is suspected or slow.
    ///
    /// Idle peers report their last sync time. Later load on shared storage can therefore prolong
    /// this node's probation until they write again.
    fn measure_disk(&mut self, degraded: &DegradedNodes) -> Option<u64> {
        let measured = degraded.rpc.peers().current_sync().map(micros);
        let finished = self.probe.take_if(|probe| probe.is_finished());
        if measured.is_some() || !self.disk.needs_samples() {
            return measured;
        }
        if self.probe.is_some() {
            return Some(self.reported.latest_us());
        }
        let dir = degraded.base.config.node.data_dir.clone();
        self.probe = Some(leveret_host::spawn_blocking(move || probe_disk(&dir)));
        finished?.now_or_never()?.ok()?.ok()
    }
}

fn log_change(part: &str, was_slow: bool, is_slow: bool, latency_us: Option<u64>) {
    let latency_ms = latency_us.unwrap_or(0) / 1000;
    match (was_slow, is_slow) {
        (false, true) => tracing::warn!(
            part,
            latency_ms,
            "this node is much slower than its peers; it hands over its leaderships, and still \
             serves clients and stores messages. Check its {part}"
        ),
        (true, false) => tracing::info!(part, "this node is as fast as its peers again"),
        _ => {}
    }
}
