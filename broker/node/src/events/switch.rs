//! Enables and disables the event exchange, by declaring and deleting it.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_cluster::version::V6;
use leveret_storage::Location;
use leveret_storage::disk::{RealDisk, small};
use leveret_topology::{
    Command, DeclareExchange, DeleteExchange, EVENT_EXCHANGE, INTERNAL_USER, PutVhost, Refusal,
};

use crate::Node;

/// The name of RabbitMQ's plugin.
pub const PLUGIN: &str = "rabbitmq_event_exchange";
/// The file in the data directory that lists the explicitly enabled plugins, one on each line.
pub const EXPLICIT_PLUGINS_FILE: &str = "explicit_plugins";
/// The delay between attempts to enable the exchange after the start.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Creates the exchange, and its virtual host if that is missing. Blocks. Returns the journal record
/// that must be durable before success is reported.
///
/// # Errors
/// The cluster version is below 6, or the metadata cannot be changed.
pub fn enable(node: &Node) -> Result<Option<Location>, Refusal> {
    node.require_version(V6, "the event exchange")?;
    let vhost = &node.events.vhost;
    if node.topology().vhost(vhost).is_none() {
        node.propose_and_wait(&Command::PutVhost(PutVhost {
            name: vhost.clone(),
            description: String::new(),
            tags: Vec::new(),
            default_queue_type: None,
            tracing: None,
            protected_from_deletion: None,
            user: None,
        }))?;
    }
    let declare = Command::DeclareExchange(DeclareExchange {
        durable: true,
        internal: true,
        user: Some(INTERNAL_USER.into()),
        ..DeclareExchange::new(vhost, EVENT_EXCHANGE, "topic")
    });
    Ok(node.propose_and_wait(&declare)?.1)
}

/// Deletes the exchange with its bindings. Otherwise like [`enable`].
///
/// # Errors
/// The metadata cannot be changed.
pub fn disable(node: &Node) -> Result<Option<Location>, Refusal> {
    node.events.is_due.store(false, Ordering::Relaxed);
    if !node.events.is_on() {
        return Ok(None);
    }
    let delete = Command::DeleteExchange(DeleteExchange {
        vhost: node.events.vhost.clone(),
        name: EVENT_EXCHANGE.into(),
        if_unused: false,
    });
    Ok(node.propose_and_wait(&delete)?.1)
}

fn enable_if_due(node: &Node) -> Result<(), Refusal> {
    // A virtual host would make a new cluster look as if it had its default content.
    if node.events.is_due.load(Ordering::Relaxed) && !node.needs_default_content() {
        enable(node)?;
        node.events.is_due.store(false, Ordering::Relaxed);
    }
    Ok(())
}

/// The plugins that `enable` or `set` named on the node with this data directory.
///
/// # Errors
/// The file cannot be read, or is larger than 1 MiB.
pub fn explicit_plugins(data_dir: &Path) -> std::io::Result<BTreeSet<String>> {
    let bytes = small::read(&RealDisk, &data_dir.join(EXPLICIT_PLUGINS_FILE), 1 << 20)?;
    let text = String::from_utf8(bytes.unwrap_or_default()).map_err(std::io::Error::other)?;
    Ok(text.lines().map(str::to_owned).collect())
}

/// Enables the exchange if the settings or an earlier `enable` on this node ask for it. This
/// precedes the import of definitions, which may bind to it.
pub(crate) fn enable_at_start(node: &Node) {
    let plugins = explicit_plugins(&node.config.node.data_dir);
    let is_wanted =
        node.config.event_exchange().enabled || plugins.is_ok_and(|names| names.contains(PLUGIN));
    let is_due = is_wanted && !node.events.is_on();
    node.events.is_due.store(is_due, Ordering::Relaxed);
    if let Err(refusal) = enable_if_due(node) {
        tracing::warn!(
            reason = refusal.text,
            "cannot create the event exchange yet; no events are published until a retry succeeds"
        );
    }
}

/// Retries the start's attempt to enable the exchange, for example until an upgrade is finalized.
pub async fn enable_when_possible(node: Arc<Node>) {
    while node.events.is_due.load(Ordering::Relaxed) {
        let node = Arc::clone(&node);
        // The start has logged the reason for a failure.
        let _ = leveret_host::spawn_blocking(move || enable_if_due(&node)).await;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
