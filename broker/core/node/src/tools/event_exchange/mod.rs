//! Enables and disables the event exchange, by declaring and deleting it. The log exchange shares
//! its backlog and its publishing task.

mod publish;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret_bytes::Location;
use leveret_topology::{
    Command, DeclareExchange, DeleteExchange, EVENT_EXCHANGE, INTERNAL_USER, LOG_EXCHANGE, Name,
    PutVhost, Refusal,
};

use crate::base::event_backlog::{PLUGIN, explicit_plugins};
use crate::{Base, Definitions, MetadataLog, Queues};

/// The delay between attempts to enable the exchange after the start.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Switches the event exchange on and off, and publishes the events of this node.
pub struct EventExchange {
    base: Arc<Base>,
    queues: Arc<Queues>,
    metadata: Arc<MetadataLog>,
    definitions: Arc<Definitions>,
    /// The node's settings enable the exchange, but that was not possible at its start.
    is_due: AtomicBool,
    /// The same for the log exchange.
    is_log_due: AtomicBool,
}

/// Takes a level's name and a line for the log exchange, and returns whether it had space for them.
/// It does not block or log.
pub type LogSink = Box<dyn Fn(&'static str, &[u8]) -> bool + Send + Sync>;

impl Base {
    /// The way into the node's log exchange.
    pub fn log_sink(&self) -> LogSink {
        let events = Arc::clone(&self.events);
        Box::new(move |level, line| events.push_log_line(level, line))
    }
}

impl EventExchange {
    pub(crate) fn new(
        base: &Arc<Base>,
        queues: &Arc<Queues>,
        metadata: &Arc<MetadataLog>,
        definitions: &Arc<Definitions>,
    ) -> Self {
        EventExchange {
            base: Arc::clone(base),
            queues: Arc::clone(queues),
            metadata: Arc::clone(metadata),
            definitions: Arc::clone(definitions),
            is_due: Default::default(),
            is_log_due: Default::default(),
        }
    }

    /// Creates the exchange, and its virtual host if that is missing. Blocks. Returns the journal record
    /// that must be durable before success is reported.
    ///
    /// # Errors
    /// The metadata cannot be changed.
    pub fn enable(&self) -> Result<Option<Location>, Refusal> {
        self.declare(&self.base.events.vhost, EVENT_EXCHANGE)
    }

    fn declare(&self, vhost: &Name, exchange: &str) -> Result<Option<Location>, Refusal> {
        if self.base.topology().vhost(vhost).is_none() {
            self.metadata.submit_and_wait(&Command::PutVhost(PutVhost {
                name: vhost.clone(),
                description: String::new(),
                tags: Vec::new(),
                default_queue_type: None,
                tracing: None,
                protected_from_deletion: None,
                user: None,
                ..Default::default()
            }))?;
        }
        let declare = Command::from(DeclareExchange {
            durable: true,
            internal: true,
            user: Some(INTERNAL_USER.into()),
            ..DeclareExchange::new(vhost, exchange, "topic")
        });
        Ok(self.metadata.submit_and_wait(&declare)?.1)
    }

    /// Deletes the exchange with its bindings. Otherwise like [`Self::enable`].
    ///
    /// # Errors
    /// The metadata cannot be changed.
    pub fn disable(&self) -> Result<Option<Location>, Refusal> {
        self.is_due.store(false, Ordering::Relaxed);
        if !self.base.events.is_on() {
            return Ok(self.metadata.unsynced_change());
        }
        let delete = Command::DeleteExchange(DeleteExchange {
            vhost: self.base.events.vhost.clone(),
            name: EVENT_EXCHANGE.into(),
            if_unused: false,
        });
        Ok(self.metadata.submit_and_wait(&delete)?.1)
    }

    fn enable_if_due(&self) -> Result<(), Refusal> {
        // A virtual host would make a new cluster look as if it had its default content.
        if self.is_due.load(Ordering::Relaxed) && !self.definitions.needs_default_content() {
            self.enable()?;
            self.is_due.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    fn declare_log_if_due(&self) -> Result<(), Refusal> {
        if self.is_log_due.load(Ordering::Relaxed) && !self.definitions.needs_default_content() {
            let vhost = self.base.config.access.default_vhost.as_str();
            if self.base.topology().exchange(vhost, LOG_EXCHANGE).is_none() {
                self.declare(&vhost.into(), LOG_EXCHANGE)?;
            }
            self.is_log_due.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Enables the exchange if the settings or an earlier `enable` on this node ask for it. This
    /// precedes the import of definitions, which may bind to it.
    pub(crate) fn enable_at_start(&self) {
        self.is_log_due
            .store(self.base.config.log.exchange.is_on, Ordering::Relaxed);
        if let Err(refusal) = self.declare_log_if_due() {
            tracing::warn!(
                reason = refusal.text,
                "cannot create the log exchange yet; no lines are published to amq.rabbitmq.log \
                 until a retry succeeds. Check that a majority of the nodes runs"
            );
        }
        let plugins = explicit_plugins(&self.base.config.node.data_dir);
        let is_wanted = self.base.config.event_exchange.enabled
            || plugins.is_ok_and(|names| names.contains(PLUGIN));
        let is_due = is_wanted && !self.base.events.is_on();
        self.is_due.store(is_due, Ordering::Relaxed);
        if let Err(refusal) = self.enable_if_due() {
            tracing::warn!(
                reason = refusal.text,
                "cannot create the event exchange yet; no events are published to \
                 amq.rabbitmq.event until a retry succeeds. Check that a majority of the nodes \
                 runs"
            );
        }
    }

    /// Declares the log exchange in the background, after a reload has turned `log.exchange` on.
    pub(crate) fn declare_log_exchange(self: &Arc<Self>) {
        self.is_log_due.store(true, Ordering::Relaxed);
        leveret_host::spawn(Arc::clone(self).enable_when_possible());
    }

    /// Retries the start's attempt to enable the exchange.
    pub async fn enable_when_possible(self: Arc<Self>) {
        while self.is_due.load(Ordering::Relaxed) || self.is_log_due.load(Ordering::Relaxed) {
            let this = Arc::clone(&self);
            // The start has logged the reason for a failure.
            let _ = leveret_host::spawn_blocking(move || {
                this.enable_if_due().and(this.declare_log_if_due())
            })
            .await;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
