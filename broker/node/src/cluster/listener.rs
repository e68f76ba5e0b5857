//! The inter-node listener and its TLS certificates.

use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_cluster::peers::Peers;
use leveret_cluster::wire::tls::{Tls, TlsFiles};
use leveret_config::{Config, ListenAddr, ListenHost, TcpOptions};

/// Listens for peers on the configured address, or else on `port` of all interfaces.
pub(crate) async fn listen_for_nodes(
    config: &Config,
    peers: &Peers,
    port: u16,
) -> Result<(), String> {
    let interface = config.restrictions().inter_node_interface;
    let address = config.cluster.listen.clone().unwrap_or(ListenAddr {
        host: interface.map_or(ListenHost::All, ListenHost::Ip),
        port,
    });
    // The configured buffer sizes apply to client connections only.
    let options = TcpOptions {
        send_buffer_bytes: None,
        receive_buffer_bytes: None,
        ..config.net.tcp.clone()
    };
    let listeners = leveret_net::bind(&address, &options).await;
    for listener in listeners.map_err(|e| format!("cluster.listen: {e}"))? {
        peers.listen(listener);
    }
    Ok(())
}

/// Loads the inter-node TLS configuration, if any, and spawns the task that reloads its
/// certificates. Call on a runtime.
pub(crate) fn inter_node_tls(config: &Config) -> Result<Option<Arc<Tls>>, String> {
    let tls = load_inter_node_tls(config)?.map(Arc::new);
    if let Some(tls) = &tls {
        let interval = Duration::from_millis(config.tls.reload_interval_ms);
        tokio::spawn(reload_certificates(Arc::downgrade(tls), interval));
    }
    Ok(tls)
}

/// Reads the inter-node certificates, if any are configured.
pub(crate) fn load_inter_node_tls(config: &Config) -> Result<Option<Tls>, String> {
    let tls = &config.cluster.tls;
    match (&tls.ca_file, &tls.cert_file, &tls.key_file) {
        (None, None, None) => Ok(None),
        (Some(ca), Some(cert), Some(key)) => {
            let files = TlsFiles {
                ca: ca.clone(),
                cert: cert.clone(),
                key: key.clone(),
            };
            Tls::load(files).map(Some).map_err(|e| e.to_string())
        }
        _ => Err(
            "cluster.ssl_options: set all of cacertfile, certfile and keyfile, or none".to_owned(),
        ),
    }
}

/// Reloads the certificates when their files change, checked every `interval`, and on SIGHUP. Only
/// new connections use them, so an expired certificate would show only at the next reconnect.
async fn reload_certificates(tls: Weak<Tls>, interval: Duration) {
    use tokio::signal::unix::{SignalKind, signal};
    let Ok(mut hangup) = signal(SignalKind::hangup()) else {
        return;
    };
    let mut failed = None;
    loop {
        let always = tokio::select! {
            () = tokio::time::sleep(interval) => false,
            _ = hangup.recv() => true,
        };
        let Some(reading) = tls.upgrade() else {
            return;
        };
        let read = move || (always || reading.has_changed()).then(|| reading.reload());
        match tokio::task::spawn_blocking(read).await {
            Ok(None) => {}
            Ok(Some(Ok(()))) => {
                tracing::info!("reloaded the inter-node TLS certificates");
                failed = None;
            }
            Ok(Some(Err(error))) => {
                let error = error.to_string();
                // Every check retries, so log a repeated error only on SIGHUP.
                if always || failed.as_ref() != Some(&error) {
                    tracing::error!(
                        %error,
                        "the changed inter-node TLS certificates cannot be used; keeping the \
                         previous ones. Fix the files before those expire"
                    );
                }
                failed = Some(error);
            }
            Err(_) => return,
        }
    }
}
