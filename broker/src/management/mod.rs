//! Starts the listeners of the HTTP API and of Prometheus metrics.
//!
//! Both run on a separate runtime with one worker and a few blocking threads, so that no HTTP
//! request delays an AMQP connection. `subjects` gives the API access to the node.

mod subjects;

use std::sync::Arc;
use std::time::Duration;

use leveret_management::{Api, Http};
use leveret_node::Node;
use subjects::NodeSubjects;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::listeners::http::{self, Endpoint, HttpListeners};

/// Name of the threads that handle HTTP requests.
pub(crate) const THREADS: &str = "management";
/// Maximum concurrent requests; more wait. `leveret_management::server` reserves some of these
/// threads for read-only requests.
const THREADS_MAX: usize = 8;
/// How long a request's thread waits for another request. A thread keeps the allocator's pages until
/// it ends, so this is shorter than the interval at which monitoring polls.
const THREAD_KEEP_ALIVE: Duration = Duration::from_millis(250);

/// The HTTP API and metrics endpoint of a running node. Dropping it stops them.
#[derive(Debug)]
pub struct Management {
    /// `None` in the simulation, which runs all tasks itself.
    runtime: Option<Runtime>,
    /// Dropping this closes the listeners.
    listeners: Option<Arc<HttpListeners>>,
    /// Kept alive even without a local listener, because peers query it too.
    api: Arc<Api>,
}

impl Management {
    /// Closes the listeners, and gives the requests in flight up to `grace` to finish.
    pub(crate) async fn stop(mut self, grace: Duration) {
        self.listeners = None;
        self.api.stop(grace).await;
    }
}

impl Drop for Management {
    fn drop(&mut self) {
        self.listeners = None;
        if let Some(runtime) = self.runtime.take() {
            let (api, handle) = (Arc::clone(&self.api), runtime.handle().clone());
            leveret_host::spawn_on(&handle, async move {
                api.stop(Duration::ZERO).await;
                runtime.shutdown_background();
            });
        }
    }
}

#[allow(clippy::disallowed_methods, reason = "only in a real process")]
fn new_runtime() -> Result<Runtime, String> {
    Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(THREADS_MAX)
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        .thread_name(THREADS)
        .on_thread_park(leveret_node::release_thread_pages)
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start the runtime of the HTTP API: {e}"))
}

/// Starts the configured HTTP listeners. `amqp` is the runtime that serves AMQP connections.
///
/// # Errors
/// Fails if an address cannot be bound or a certificate cannot be used.
pub fn start(node: &Arc<Node>, amqp: &Handle) -> Result<Management, String> {
    let runtime = (!leveret_host::is_simulated())
        .then(new_runtime)
        .transpose()?;
    let handle = runtime.as_ref().map_or(amqp, Runtime::handle).clone();
    let api = Api::serving(Arc::new(NodeSubjects::new(Arc::clone(node), amqp.clone())));
    node.extension::<leveret_management::ApiSlot>().set(&api);
    // From here on an early return shuts the runtime down in the background. A plain drop would
    // block, which is not allowed on a thread of another runtime.
    let mut management = Management {
        runtime,
        listeners: None,
        api: Arc::clone(&api),
    };
    let (config, restrictions) = (node.config(), node.rules().restrictions());
    let endpoints = [
        Endpoint {
            family: "management",
            protocol: "http",
            http: config.management.clone(),
            explicit: config.explicit.management,
            connections_max: restrictions.api.connections_max,
            service: Http::api(&api, &config.management),
        },
        Endpoint {
            family: "prometheus",
            protocol: "http/prometheus",
            http: config.prometheus.clone(),
            explicit: config.explicit.prometheus,
            connections_max: restrictions.metrics_connections_max,
            service: Http::metrics(&api, &config.prometheus),
        },
    ];
    management.listeners = Some(http::open(node, &handle, endpoints)?);
    // `doctor` and the other nodes need the samples even if this node has no HTTP listener.
    leveret_host::spawn_on(&handle, api.sample());
    leveret_host::spawn_on(&handle, Arc::clone(node.admin().audit()).copy_to_peers());
    leveret_host::spawn_on(
        &handle,
        Arc::clone(node.event_exchange()).enable_when_possible(),
    );
    Ok(management)
}
