//! The state that all HTTP requests of a node share.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_net::internal::WorkTracker;
use leveret_stats::INTERVAL_MS;
use leveret_stats::internal::ConnectionStatus;
use leveret_topology::Refusal;
use leveret_topology::internal::Command;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::activity::ActivitySource;
use crate::broker::{Broker, Reach};
use crate::call_source::CallSource;
use crate::queue_source::QueueSource;
use crate::rates::{Past, Samples};
use crate::shares::{Permits, Seats};
use crate::stream_source::StreamSource;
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

/// Lists the open connections, with traffic samples for the selected ones.
pub type ConnectionSource =
    Box<dyn Fn(Reach, Option<leveret_stats::Samples>) -> Vec<ConnectionStatus> + Send + Sync>;

/// Makes an API take its connections from `source`, and not from [`Broker::connections`].
pub fn set_connection_source(api: &Api, source: ConnectionSource) {
    api.connection_source.get_or_init(|| source);
}

/// Makes an API ask `source` where it needs only some queues, and not [`Broker::queues`].
pub fn set_queue_source(api: &Api, source: Box<dyn QueueSource>) {
    api.queue_source.get_or_init(|| source);
}

/// Runs a CLI request, and returns its reply's JSON in pieces; `None` if the request is malformed.
pub type CommandStream =
    Box<dyn Fn(&[u8]) -> Option<Box<dyn Iterator<Item = String> + Send>> + Send + Sync>;

/// Makes an API give CLI requests to `stream`, and not to [`Broker::command_json`].
pub fn set_command_stream(api: &Api, stream: CommandStream) {
    api.command_stream.get_or_init(|| stream);
}

/// Gives an API the activity of queues, which it otherwise omits.
pub fn set_activity_source(api: &Api, source: Box<dyn ActivitySource>) {
    api.activity.get_or_init(|| source);
}

/// Applies a metadata command, and waits until it is durable.
pub type CommandSink = Box<dyn Fn(&Command) -> Result<(), Refusal> + Send + Sync>;

/// Makes an API give its commands to `sink`, and not to [`Broker::propose`].
pub fn set_command_sink(api: &Api, sink: CommandSink) {
    api.command_sink.get_or_init(|| sink);
}

/// Gives an API the view of calls. Without one, its routes answer 404.
pub fn set_call_source(api: &Api, source: Box<dyn CallSource>) {
    api.call_source.get_or_init(|| source);
}

/// Gives an API the clients of the stream protocol. Without a source, it lists none.
pub fn set_stream_source(api: &Api, source: Box<dyn StreamSource>) {
    api.stream_source.get_or_init(|| source);
}

/// Asks the peers, and returns the nodes that cannot stop now, by name, with the reason.
pub type NeededNodes = Box<dyn Fn() -> BTreeMap<String, String> + Send + Sync>;

/// Makes an API call a node safe to stop only if `source` agrees.
pub fn set_needed_nodes(api: &Api, source: NeededNodes) {
    api.needed_nodes.get_or_init(|| source);
}

/// Ends the traces, and gives the requests in flight up to `grace` to finish. After this, the
/// runtimes that the API has used can shut down.
pub async fn stop_api(api: &Api, grace: Duration) {
    /// Only a stalled disk delays a cancelled thread.
    const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);
    api.clients.cancel(grace).await;
    api.blocked.cancel(CANCEL_TIMEOUT).await;
}

/// The state that all HTTP requests of a node share.
pub struct Api {
    /// The open connections and the running traces.
    pub(crate) clients: WorkTracker,
    /// The threads that block on a runtime.
    pub(crate) blocked: WorkTracker,
    pub(crate) needed_nodes: std::sync::OnceLock<NeededNodes>,
    pub(crate) broker: Arc<dyn Broker>,
    samples: Mutex<Samples>,
    pub(crate) queue_source: std::sync::OnceLock<Box<dyn QueueSource>>,
    pub(crate) command_stream: std::sync::OnceLock<CommandStream>,
    traces: Arc<Traces>,
    connection_source: std::sync::OnceLock<ConnectionSource>,
    pub(crate) command_sink: std::sync::OnceLock<CommandSink>,
    pub(crate) call_source: std::sync::OnceLock<Box<dyn CallSource>>,
    pub(crate) stream_source: std::sync::OnceLock<Box<dyn StreamSource>>,
    scrapes: Arc<Semaphore>,
    pub(crate) changes: Permits,
    pub(crate) searches: Permits,
    pub(crate) listings: Permits,
    pub(crate) seats: Seats,
    pub(crate) activity: std::sync::OnceLock<Box<dyn ActivitySource>>,
    /// The highest term that a scrape has seen of each group, including removed ones.
    pub(crate) terms: Mutex<BTreeMap<u32, u64>>,
    /// The node's start time in seconds since 1970, from its first scrape on.
    pub(crate) started_s: std::sync::OnceLock<u64>,
}

impl std::fmt::Debug for Api {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Api({})", self.broker.node_name())
    }
}

impl Api {
    /// Creates the state for a broker.
    pub fn new(broker: Arc<dyn Broker>) -> Arc<Api> {
        Arc::new(Api {
            clients: WorkTracker::default(),
            blocked: WorkTracker::default(),
            needed_nodes: Default::default(),
            broker,
            samples: Mutex::default(),
            queue_source: Default::default(),
            command_stream: Default::default(),
            traces: Arc::default(),
            connection_source: Default::default(),
            command_sink: Default::default(),
            call_source: Default::default(),
            stream_source: Default::default(),
            changes: Permits::new(CHANGES_MAX),
            scrapes: Arc::new(Semaphore::new(SCRAPES_MAX)),
            searches: Permits::new(SEARCHES_MAX),
            listings: Permits::new(LISTINGS_MAX),
            seats: Seats::default(),
            activity: Default::default(),
            terms: Mutex::default(),
            started_s: Default::default(),
        })
    }

    /// The broker.
    pub fn broker(&self) -> &dyn Broker {
        &*self.broker
    }

    /// The open connections, with traffic samples for those that `samples` selects.
    pub(crate) fn connections(
        &self,
        reach: Reach,
        samples: Option<leveret_stats::Samples>,
    ) -> Vec<ConnectionStatus> {
        if let Some(source) = self.connection_source.get() {
            return source(reach, samples);
        }
        let reports = self.broker.connections(reach, samples).into_iter();
        reports.map(ConnectionStatus::from_released).collect()
    }

    /// Waits until fewer than [`SCRAPES_MAX`] scrapes of per-object metrics are in flight.
    pub(crate) async fn scrape_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.scrapes).acquire_owned().await.ok()
    }

    /// Locks the samples that rates are computed from, after discarding them if statistics were
    /// reset.
    pub(crate) fn samples(&self) -> MutexGuard<'_, Samples> {
        let mut samples = self.samples.lock();
        samples.forget(self.broker.samples_forgotten());
        samples
    }

    /// The cluster's state at the sampling `age_ms` before the latest one.
    pub fn past(&self, age_ms: u64) -> Past {
        self.samples().past(age_ms)
    }

    /// Samples the statistics once. The samples are not locked together with the topology.
    fn take_sample(&self) {
        let cursors = self.samples().cursors();
        let changes = self
            .queue_source
            .get()
            .and_then(|source| source.changes(cursors));
        let seen = Samples::look(self.broker(), changes);
        let mut deleted = self.samples().find_unreported(&seen);
        let topology = self.broker.topology();
        deleted.retain(|id| {
            topology
                .queue_by_id(leveret_topology::QueueId(*id))
                .is_none()
        });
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
            let now_ms = self.broker.now_ms();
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
