//! The log lines that open and close a start.

use std::net::SocketAddr;

use leveret_node::Node;

/// Logs the version and the number of workers, as the first line of a start.
pub(super) fn starting(workers: usize) {
    tracing::info!(
        version = %env!("CARGO_PKG_VERSION"),
        pid = std::process::id(),
        workers,
        "starting Leveret"
    );
}

/// Logs the URL of the web page and the end of the start.
pub(super) fn started(node: &Node, accepts_clients: bool) {
    let host = node.name().rsplit('@').next().unwrap_or_default();
    for (address, protocol) in node.admin().addresses().http_listeners() {
        if matches!(protocol.as_str(), "http" | "https") {
            let url = page_url(&protocol, address, host, &node.config().management.path);
            tracing::info!(%url, "serving the web page and the HTTP API");
        }
    }
    if accepts_clients {
        if node.config().backup.awaits_restore {
            tracing::info!(
                "leveret.await_restore has no effect, because the node or its cluster has data, or \
                 was founded by a node without that setting"
            );
        }
        // RabbitMQ's wording: Testcontainers and other tools wait for it.
        tracing::info!(node = %node.name(), "Server startup complete");
    } else if leveret_node::backup::awaits_restore(node.base()) {
        tracing::info!(
            "the node refuses clients until a restore has ended, because it is new and has \
             leveret.await_restore. Run `leveret restore FILE` on one node"
        );
    } else {
        tracing::info!("the node is stopped; run `leveret ctl start_app` to accept clients");
    }
}

/// The URL of the page at a listener. `host` stands in for a wildcard address.
fn page_url(scheme: &str, address: SocketAddr, host: &str, prefix: &str) -> String {
    let authority = if address.ip().is_unspecified() {
        format!("{host}:{}", address.port())
    } else {
        address.to_string()
    };
    match prefix.trim_matches('/') {
        "" => format!("{scheme}://{authority}/"),
        prefix => format!("{scheme}://{authority}/{prefix}/"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_url_has_a_usable_host_and_the_path_prefix() {
        let url = |address: &str, prefix| page_url("http", address.parse().unwrap(), "h1", prefix);
        assert_eq!(url("127.0.0.1:15672", ""), "http://127.0.0.1:15672/");
        assert_eq!(url("[::1]:80", "/mq"), "http://[::1]:80/mq/");
        assert_eq!(url("0.0.0.0:80", "mq/"), "http://h1:80/mq/");
        assert_eq!(url("[::]:80", "/"), "http://h1:80/");
    }
}
