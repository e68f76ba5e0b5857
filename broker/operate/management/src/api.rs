//! The state that all HTTP requests of a node share.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_bytes::{GroupId, QueueId};
use leveret_config::Config;
use leveret_net::WorkTracker;
use leveret_stats::{INTERVAL_MS, QueueParts, QueueSelection, ReportsByQueue};
use leveret_topology::Compatibility;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::queue_figures::SampledFigures;
use crate::rates::{Past, QueueLoad, Samples};
use crate::shares::{Permits, Seats};
use crate::subjects::{
    Calls, Cluster, Commands, Connections, Links, LocalNode, Messages, Metadata, Queues, Streams,
    Traffic,
};
use crate::trace_request::TraceRequest;
use crate::traces::Traces;

/// Limit on concurrent mutating requests; lower than the number of blocking threads. Each can wait
/// a minute or more for a leader, a majority or a disk, and health checks and metrics must still be
/// served during that time.
const CHANGES_MAX: usize = 6;
/// Limit on concurrent listings and exports. Each holds a snapshot until its client has read it.
const LISTINGS_MAX: usize = 8;
/// The same for scrapes of per-object metrics, which need no login and must not delay listings.
const SCRAPES_MAX: usize = 4;
/// Limit on concurrent requests that read messages.
pub(crate) const SEARCHES_MAX: usize = 4;
/// The shortest time between two samplings.
const GAP_MIN_MS: u64 = 1_000;

/// The state that all HTTP requests of a node share.
pub struct Api {
    pub(crate) metadata: Arc<dyn Metadata>,
    pub(crate) commands: Arc<dyn Commands>,
    pub(crate) node: Arc<dyn LocalNode>,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) queues: Arc<dyn Queues>,
    pub(crate) messages: Arc<dyn Messages>,
    pub(crate) connections: Arc<dyn Connections>,
    pub(crate) traffic: Arc<dyn Traffic>,
    pub(crate) links: Arc<dyn Links>,
    pub(crate) calls: Arc<dyn Calls>,
    pub(crate) streams: Arc<dyn Streams>,
    /// The open connections and the running traces.
    pub(crate) clients: WorkTracker,
    /// The threads that block on a runtime.
    pub(crate) blocked: WorkTracker,
    samples: Mutex<Samples>,
    traces: Arc<Traces>,
    scrapes: Arc<Semaphore>,
    pub(crate) changes: Permits,
    pub(crate) searches: Permits,
    pub(crate) listings: Permits,
    pub(crate) seats: Seats,
    /// The highest term that a scrape has seen of each group, including removed ones.
    pub(crate) terms: Mutex<BTreeMap<GroupId, u64>>,
    /// The node's start time in seconds since 1970, from its first scrape on.
    pub(crate) started_s: std::sync::OnceLock<u64>,
}

impl std::fmt::Debug for Api {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Api({})", self.node.name())
    }
}

impl Api {
    /// Creates the state for a node that implements all subjects.
    pub fn serving<N>(node: Arc<N>) -> Arc<Api>
    where
        N: Metadata + Commands + LocalNode + Cluster + 'static,
        N: Queues + Messages + Connections + Traffic + Links + Calls + Streams,
    {
        Arc::new(Api {
            metadata: node.clone(),
            commands: node.clone(),
            node: node.clone(),
            cluster: node.clone(),
            queues: node.clone(),
            messages: node.clone(),
            connections: node.clone(),
            traffic: node.clone(),
            links: node.clone(),
            calls: node.clone(),
            streams: node,
            clients: WorkTracker::default(),
            blocked: WorkTracker::default(),
            samples: Mutex::default(),
            traces: Arc::default(),
            changes: Permits::new(CHANGES_MAX),
            scrapes: Arc::new(Semaphore::new(SCRAPES_MAX)),
            searches: Permits::new(SEARCHES_MAX),
            listings: Permits::new(LISTINGS_MAX),
            seats: Seats::default(),
            terms: Mutex::default(),
            started_s: Default::default(),
        })
    }

    /// The node's configuration.
    pub(crate) fn config(&self) -> Arc<Config> {
        self.node.config()
    }

    /// The RabbitMQ version that tools see.
    pub(crate) fn rabbitmq_version(&self) -> &'static str {
        self.config().compatibility().version
    }

    /// The mode of that version.
    pub(crate) fn mode(&self) -> &'static Compatibility {
        Compatibility::of_version(self.rabbitmq_version())
    }

    /// The reports of these queues, with only their counts.
    pub(crate) fn queue_counts(&self, which: QueueSelection<'_>) -> ReportsByQueue {
        self.queues.reports(which, QueueParts::default())
    }

    /// Ends the traces, and gives the requests in flight up to `grace` to finish. After this, the
    /// runtimes that the API has used can shut down.
    pub async fn stop(&self, grace: Duration) {
        /// Only a stalled disk delays a cancelled thread.
        const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);
        self.clients.cancel(grace).await;
        self.blocked.cancel(CANCEL_TIMEOUT).await;
    }

    /// Waits until fewer than [`SCRAPES_MAX`] scrapes of per-object metrics are in flight.
    pub(crate) async fn scrape_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.scrapes).acquire_owned().await.ok()
    }

    /// Locks the samples that rates are computed from, after discarding them if statistics were
    /// reset.
    pub(crate) fn samples(&self) -> MutexGuard<'_, Samples> {
        let mut samples = self.samples.lock();
        samples.forget(self.traffic.samples_forgotten());
        samples
    }

    /// The cluster's state at the sampling `age_ms` before the latest one.
    pub fn past(&self, age_ms: u64) -> Past {
        self.samples().past(age_ms)
    }

    /// The current length and the latest rates of each queue that is not idle. The leaders report
    /// only the queues that have changed since the last sampling. Blocks.
    pub fn queue_loads(&self) -> FxHashMap<QueueId, QueueLoad> {
        let samples = self.samples();
        let (mut loads, cursors) = (samples.loads(), samples.cursors());
        drop(samples);
        let changed = self.queues.changes(cursors).into_values();
        for (id, figures) in changed.flat_map(|group| group.queues) {
            if let Some(SampledFigures(_, ready, unacked)) = figures
                && (ready + unacked > 0 || loads.contains_key(&id))
            {
                let load = loads.entry(id).or_default();
                (load.ready, load.unacked) = (ready, unacked);
            }
        }
        loads
    }

    /// Samples the statistics once. The samples are not locked together with the topology.
    fn take_sample(&self) {
        let cursors = self.samples().cursors();
        let seen = Samples::look(self, self.queues.changes(cursors));
        let mut deleted = self.samples().find_unreported(&seen);
        let topology = self.metadata.topology();
        deleted.retain(|id| topology.queue_by_id(*id).is_none());
        drop(topology);
        self.samples().take(seen, &deleted);
    }

    /// Samples the broker's statistics every five seconds, for rates. Never returns.
    pub async fn sample(self: Arc<Self>) {
        loop {
            let api = Arc::clone(&self);
            if leveret_host::spawn_blocking(move || api.take_sample())
                .await
                .is_err()
            {
                tracing::warn!(
                    "cannot sample statistics; the rates lack one sample. Report a bug if this \
                     repeats"
                );
            }
            // Windows read the samples at multiples of the interval. Sampling halfway between those
            // keeps jitter from leaving a step without a sample, which would show as a rate of 0.
            let now_ms = self.node.now_ms();
            let next_ms = (now_ms + GAP_MIN_MS + INTERVAL_MS / 2).next_multiple_of(INTERVAL_MS);
            let wait = Duration::from_millis(next_ms - INTERVAL_MS / 2 - now_ms);
            tokio::time::sleep(wait).await;
        }
    }
}

impl Traces {
    /// Handles a request for the traces of the node that `api` belongs to. Blocks.
    ///
    /// # Errors
    /// A trace could not be started.
    pub fn answer(api: &Arc<Api>, request: TraceRequest) -> Result<Value, String> {
        api.traces.handle(api, request)
    }
}

/// Holds a node's [`Api`] without keeping it alive, so that other nodes' queries can reach it.
#[derive(Debug, Default)]
pub struct ApiSlot(Mutex<Weak<Api>>);

impl ApiSlot {
    /// Stores the API.
    pub fn set(&self, api: &Arc<Api>) {
        *self.0.lock() = Arc::downgrade(api);
    }

    /// Returns the API, or `None` before it has started and after it has stopped.
    pub fn get(&self) -> Option<Arc<Api>> {
        self.0.lock().upgrade()
    }
}
