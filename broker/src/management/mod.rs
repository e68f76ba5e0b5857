//! Starts the HTTP API and the Prometheus metrics.
//!
//! Both run on a separate runtime with one worker and a few blocking threads, so that no HTTP
//! request delays an AMQP connection. `subjects` gives the API access to the node.

mod subjects;

use std::sync::Arc;
use std::time::Duration;

use leveret_management::Api;
use leveret_node::Node;
use subjects::NodeSubjects;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::listeners::http::HttpServices;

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
    /// Kept alive even without a local listener, because peers query it too.
    api: Arc<Api>,
}

impl Management {
    /// The services for the node's HTTP listeners.
    pub(crate) fn services(&self, node: &Node) -> HttpServices {
        let runtime = self.runtime.as_ref().map(Runtime::handle).cloned();
        HttpServices::new(Arc::clone(&self.api), &node.config(), runtime)
    }

    /// Gives the requests in flight up to `grace` to finish.
    pub(crate) async fn stop(self, grace: Duration) {
        self.api.stop(grace).await;
    }
}

impl Drop for Management {
    fn drop(&mut self) {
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

/// Starts the HTTP API, without its listeners. `amqp` is the runtime that serves AMQP connections.
///
/// # Errors
/// Fails if its runtime cannot be started.
pub fn start(node: &Arc<Node>, amqp: &Handle) -> Result<Management, String> {
    let runtime = (!leveret_host::is_simulated())
        .then(new_runtime)
        .transpose()?;
    let handle = runtime.as_ref().map_or(amqp, Runtime::handle).clone();
    let api = Api::serving(Arc::new(NodeSubjects::new(Arc::clone(node), amqp.clone())));
    node.extension::<leveret_management::ApiSlot>().set(&api);
    let management = Management {
        runtime,
        api: Arc::clone(&api),
    };
    // `doctor` and the other nodes need the samples even if this node has no HTTP listener.
    leveret_host::spawn_on(&handle, api.sample());
    leveret_host::spawn_on(&handle, Arc::clone(node.admin().audit()).copy_to_peers());
    leveret_host::spawn_on(
        &handle,
        Arc::clone(node.event_exchange()).enable_when_possible(),
    );
    Ok(management)
}
