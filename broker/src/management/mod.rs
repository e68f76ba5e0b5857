//! Starts the listeners of the HTTP API and of Prometheus metrics.
//!
//! Both run on a separate runtime with one worker and a few blocking threads, so that no HTTP
//! request delays an AMQP connection. `broker` gives the API access to the node.

mod broker;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use broker::NodeBroker;
use leveret_config::{Config, HttpConfig};
use leveret_management::{Api, CONNECTIONS_MAX, Http};
use leveret_net::{Listeners, Serving};
use leveret_node::Node;
use tokio::runtime::{Builder, Handle, Runtime};

#[doc(hidden)]
pub use crate::compat::management::*;

/// Name of the threads that handle HTTP requests.
pub const THREADS: &str = "management";
/// How long a client may read nothing of a response. The whole response stays in memory until then,
/// and metrics need no login.
const UNREAD_TIMEOUT_MS: u64 = 60_000;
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
    /// Dropping these closes the listeners.
    serving: Vec<Serving>,
    /// Kept alive even without a local listener, because peers query it too.
    _api: Arc<Api>,
}

impl Drop for Management {
    fn drop(&mut self) {
        self.serving.clear();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The listener configuration of the API or of the metrics endpoint.
pub(crate) fn listener(config: &Config, http: &HttpConfig, connections_max: Option<u64>) -> Config {
    let mut config = config.clone();
    config.tls = http.tls(&config.tls);
    // The service's `TlsLimits` decide the versions.
    config.tls.versions.clear();
    config.net.tcp_listeners = http.tcp_listener().into_iter().collect();
    config.net.tls_listeners = http.tls_listener().into_iter().collect();
    config.net.connection_max =
        Some(connections_max.map_or(CONNECTIONS_MAX, |n| n.min(CONNECTIONS_MAX)));
    config.net.tcp.unread_timeout_ms = Some(UNREAD_TIMEOUT_MS);
    config.net.proxy_protocol = false;
    config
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
    let api = Api::new(Arc::new(NodeBroker::new(Arc::clone(node), amqp.clone())));
    node.extension::<leveret_management::ApiSlot>().set(&api);
    // From here on an early return shuts the runtime down in the background. A plain drop would
    // block, which is not allowed on a thread of another runtime.
    let mut management = Management {
        runtime,
        serving: Vec::new(),
        _api: Arc::clone(&api),
    };
    let config = node.config();
    let both = [
        (
            &config.management,
            &node.rules().restrictions().management,
            Http::api(&api, &config.management.path),
            "http",
        ),
        (
            &config.prometheus,
            &node.rules().restrictions().prometheus,
            Http::metrics(&api, &config.prometheus.path, config.prometheus.per_object),
            "http/prometheus",
        ),
    ];
    let _entered = management.runtime.is_some().then(|| handle.enter());
    let mut addresses: Vec<(SocketAddr, String)> = Vec::new();
    for (http, limits, service, protocol) in both {
        let config = listener(config, http, limits.connections_max);
        if config.net.tcp_listeners.is_empty() && config.net.tls_listeners.is_empty() {
            continue;
        }
        let is_default =
            *http == Config::default().management || *http == Config::default().prometheus;
        // Bind in a task of the HTTP runtime, and block until it is done.
        let (sender, receiver) = std::sync::mpsc::channel();
        let tls = limits.tls.clone();
        leveret_host::spawn_on(&handle, async move {
            // The receiver waits below, so the send cannot fail.
            let _ = sender.send(Listeners::bind_with(&config, &tls).await);
        });
        let listeners = leveret_host::sync::recv_timeout(&receiver, Duration::MAX)
            .map_err(|_| "the runtime of the HTTP API ended".to_owned())?;
        let listeners = match listeners {
            Ok(listeners) => listeners,
            // A taken default port is not fatal, so that a second broker on the host needs no
            // settings.
            Err(error) if is_default => {
                tracing::warn!(
                    %error,
                    "cannot bind the default {protocol} listener; continuing without it. Free \
                     the port or configure another"
                );
                continue;
            }
            Err(error) => return Err(error.to_string()),
        };
        let open = listeners.accept(move |accepted| {
            let service = service.clone();
            async move {
                let _slot = accepted.slot;
                service.serve(accepted.stream, accepted.peer).await;
            }
        });
        for local in open.local_addrs() {
            tracing::info!(address = %local.address, tls = local.tls, "listening for {protocol}");
            let protocol = match local.tls {
                true => protocol.replacen("http", "https", 1),
                false => protocol.to_owned(),
            };
            addresses.push((local.address, protocol));
        }
        management.serving.push(open);
    }
    node.admin().addresses().set_http_listeners(addresses);
    // `doctor` and the other nodes need the samples even if this node has no HTTP listener.
    leveret_host::spawn_on(&handle, api.sample());
    leveret_host::spawn_on(&handle, Arc::clone(node.admin().audit()).copy_to_peers());
    leveret_host::spawn_on(
        &handle,
        Arc::clone(node.event_exchange()).enable_when_possible(),
    );
    Ok(management)
}
