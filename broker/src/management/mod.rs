//! The HTTP API and the metrics of this node: listeners, and a runtime of their own.
//!
//! They run on a thread of their own, and what may block on a few more, so that no request holds up a connection's task. What the API
//! asks for is answered by `view`.

pub mod everywhere;
mod report;
mod view;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use leveret_config::{Config, HttpConfig, TlsConfig};
use leveret_management::{Api, Http, NodeReport};
use leveret_net::{Listeners, Serving};
use leveret_node::Node;
use leveret_node::cluster::start::port_between_nodes;
pub use report::descriptors;
use tokio::runtime::{Builder, Handle, Runtime};
use view::View;

/// Name of the threads that work on requests.
pub const THREADS: &str = "management";
/// HTTP connections open at once, of the API and of metrics each.
const CONNECTIONS_MAX: u64 = 256;
/// How long a client may take nothing of an answer: it is in memory as a whole until then, and metrics need no login.
const UNREAD_TIMEOUT_MS: u64 = 60_000;
/// Requests that are worked on at once; more wait. `leveret_management::server` keeps some for those that only look.
const THREADS_MAX: usize = 8;

/// The API and the metrics of a running node. Dropping it ends them.
#[derive(Debug)]
pub struct Management {
    /// Only taken by the drop.
    runtime: Option<Runtime>,
    /// Held for as long as they are to accept.
    serving: Vec<Serving>,
    /// Other nodes ask it too, whether or not anybody listens here.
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

/// What one of the two listens on.
fn listener(config: &Config, http: &HttpConfig) -> Config {
    let mut config = config.clone();
    config.tls = http.tls(&config.tls);
    config.net.tcp_listeners = http.tcp_listener().into_iter().collect();
    config.net.tls_listeners = http.tls_listener().into_iter().collect();
    config.net.connection_max = Some(CONNECTIONS_MAX);
    config.net.tcp.unread_timeout_ms = Some(UNREAD_TIMEOUT_MS);
    config.net.proxy_protocol = false;
    config
}

/// Listens for HTTP, if the configuration has it so. `amqp` is the runtime that connections live on.
///
/// # Errors
/// An address that cannot be listened on, or certificates that cannot be used.
pub fn start(node: &Arc<Node>, amqp: &Handle) -> Result<Management, String> {
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(THREADS_MAX)
        .thread_name(THREADS)
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start the runtime of the HTTP API: {e}"))?;
    let there = runtime.handle().clone();
    let api = Api::new(Arc::new(View::new(Arc::clone(node), amqp.clone())));
    node.extension::<leveret_management::ApiSlot>().set(&api);
    // From here on it is given back without waiting, as has to be done on a thread of another runtime.
    let mut management = Management {
        runtime: Some(runtime),
        serving: Vec::new(),
        _api: Arc::clone(&api),
    };
    let config = node.config();
    let both = [
        (
            &config.management,
            Http::api(&api, &config.management.path),
            "http",
        ),
        (
            &config.prometheus,
            Http::metrics(&api, &config.prometheus.path, config.prometheus.per_object),
            "http/prometheus",
        ),
    ];
    let _entered = there.enter();
    let mut addresses: Vec<(SocketAddr, String)> = Vec::new();
    for (http, service, protocol) in both {
        let config = listener(config, http);
        if config.net.tcp_listeners.is_empty() && config.net.tls_listeners.is_empty() {
            continue;
        }
        let usual = *http == Config::default().management || *http == Config::default().prometheus;
        // A task on a thread of the other runtime waits for it.
        let (tell, told) = std::sync::mpsc::channel();
        there.spawn(async move {
            // Whoever asked waits.
            let _ = tell.send(Listeners::bind(&config).await);
        });
        let listeners = told
            .recv()
            .map_err(|_| "the runtime of the HTTP API ended".to_owned())?;
        let listeners = match listeners {
            Ok(listeners) => listeners,
            // A second broker of a machine works without being told other ports.
            Err(error) if usual => {
                tracing::warn!(%error, "{protocol} is not served, as nothing asks for it by name");
                continue;
            }
            Err(error) => return Err(error.to_string()),
        };
        let open = listeners.serve(move |accepted| {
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
    node.set_http_listeners(addresses);
    if !management.serving.is_empty() {
        there.spawn(api.sample());
    }
    Ok(management)
}

/// The files that a port speaks TLS with.
pub struct TlsFiles {
    /// The port.
    pub port: u16,
    /// What the node shows of itself.
    pub certificate: PathBuf,
    /// Whom it trusts to have made those of clients.
    pub authorities: Option<PathBuf>,
}

/// Those of all ports that do, the one between nodes among them.
pub fn tls_files(node: &Node) -> Vec<TlsFiles> {
    let config = node.config();
    let of = |port: u16, tls: &TlsConfig| {
        Some(TlsFiles {
            port,
            certificate: tls.cert_file.clone()?,
            authorities: tls.ca_file.clone(),
        })
    };
    let amqp = node.listeners().into_iter().filter(|(_, tls)| *tls);
    let mut all: Vec<_> = amqp
        .filter_map(|(address, _)| of(address.port(), &config.tls))
        .collect();
    let http = [&config.management, &config.prometheus];
    all.extend(
        http.into_iter()
            .filter_map(|http| of(http.tls_port?, &http.tls(&config.tls))),
    );
    // Connections outlive it, so nobody notices that it has ended before they break.
    let between = &config.cluster.tls;
    all.extend(between.cert_file.clone().map(|certificate| TlsFiles {
        port: port_between_nodes(config, node.name()),
        certificate,
        authorities: between.ca_file.clone(),
    }));
    all
}

/// Certificates that listeners show, to other nodes too: port, file, and when it ends in milliseconds since 1970; `None` if it cannot be read.
pub fn certificate_ends(node: &Node) -> Vec<(u16, String, Option<u64>)> {
    let one = |files: TlsFiles| {
        let ends = leveret_net::tls::certificate_end(&files.certificate);
        let ends_ms = ends.and_then(|s| u64::try_from(s).ok()).map(|s| s * 1000);
        (files.port, files.certificate.display().to_string(), ends_ms)
    };
    tls_files(node).into_iter().map(one).collect()
}

/// What this node listens on, or would if it took clients.
pub fn listeners(node: &Node) -> Vec<leveret_management::ListenerReport> {
    report::listeners(node)
}

/// What this node tells of itself.
pub fn own_report(node: &Node) -> NodeReport {
    report::own(node)
}
