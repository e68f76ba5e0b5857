//! One link: connects, runs, reports its status, and reconnects after a failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leveret_amqp_codec::{FieldTable, Method, ReplyCode};
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Client, Closed};
use leveret_node::Node;
use leveret_shovel::connect::Connector;
use leveret_shovel::shovel::Host;
use leveret_stats::{LinkReport, LinkState};
use leveret_topology::{Binding, Topology};
use leveret_transfer::{Failure, Plan};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::plan::{Downstream, LinkSpec};
use crate::{exchange, queue};

/// The interval between checks while the node lacks its metadata lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a retired link may take to finish its messages in flight.
const RETIREMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// A link that runs on this node. Its task and the supervisor share it.
pub(crate) struct Link {
    pub spec: Arc<LinkSpec>,
    pub report: Mutex<LinkReport>,
    /// The moved messages that the local exchange routed to no queue.
    pub dropped: AtomicU64,
    /// The bindings of an exchange link's local exchange. The supervisor keeps them current.
    pub bindings: watch::Sender<Vec<Arc<Binding>>>,
    pub restart: Notify,
    /// Set when another node takes a queue link over.
    pub is_retired: watch::Sender<bool>,
    pub host: Arc<dyn Host>,
    connection_name: String,
}

impl Link {
    pub fn new(spec: Arc<LinkSpec>, node_name: &str, host: Arc<dyn Host>) -> Link {
        Link {
            report: Mutex::new(spec.report(node_name, host.now_ms())),
            bindings: watch::Sender::new(Vec::new()),
            restart: Notify::new(),
            is_retired: watch::Sender::new(false),
            dropped: AtomicU64::new(0),
            connection_name: format!(
                "Federation link (upstream: {}, policy: {})",
                spec.upstream.name, spec.policy
            ),
            spec,
            host,
        }
    }

    /// Waits until the link is retired.
    pub async fn retirement(&self) {
        // The sender lives as long as `self`.
        let _ = self
            .is_retired
            .subscribe()
            .wait_for(|is_retired| *is_retired)
            .await;
    }

    /// Runs the link until it is retired or the future is dropped.
    /// Unacknowledged messages stay on the upstream.
    pub async fn run(&self, node: &Node) {
        if let Some(problem) = self.spec.upstream.problem {
            return self.set_failed(problem.to_owned());
        }
        loop {
            let overdue = async {
                self.retirement().await;
                tokio::time::sleep(RETIREMENT_TIMEOUT).await;
            };
            tokio::select! {
                biased;
                () = self.keep_connected(node) => return,
                () = overdue => return,
                () = self.restart.notified() => self.set_state(LinkState::Starting, None),
            }
        }
    }

    async fn keep_connected(&self, node: &Node) {
        let mut attempt: usize = 0;
        while !*self.is_retired.borrow() {
            let Err(failure) = self.connect_and_move(node, attempt).await else {
                return;
            };
            self.set_failed(match failure {
                Failure::Source(closed) => format!("upstream: {closed}"),
                Failure::Cancelled => "upstream: the consumer was cancelled".to_owned(),
                Failure::Destination(closed) => format!("local connection: {closed}"),
                other => other.to_string(),
            });
            attempt = attempt.wrapping_add(1);
            tokio::time::sleep(self.spec.upstream.reconnect_delay).await;
        }
    }

    async fn connect_and_move(&self, node: &Node, attempt: usize) -> Result<(), Failure> {
        let connector = self.connector();
        let connected = connector.first_of(&self.spec.upstream.uris, attempt).await;
        let (uri, source) = connected.map_err(Failure::Source)?;
        self.report.lock().uri.clone_from(&uri.shown);
        match &self.spec.downstream {
            Downstream::Exchange(info) => exchange::run(self, node, info, uri, source)
                .await
                .map(|never| match never {}),
            Downstream::Queue(info) => queue::run(self, node, info, uri, source).await,
        }
    }

    /// Hands an exchange link the bindings of its exchange, if they have changed.
    pub fn refresh_bindings(&self, topology: &Topology) {
        let (key, downstream) = (&self.spec.key, &self.spec.downstream);
        if let (Downstream::Exchange(_), Some(vhost)) = (downstream, topology.vhost(&key.vhost)) {
            let bindings = vhost.bindings_from(&key.name);
            if *self.bindings.borrow() != bindings {
                self.bindings.send_replace(bindings);
            }
        }
    }

    /// The bindings of an exchange link, once this node has every confirmed change.
    pub async fn current_bindings(&self, node: &Node) -> Vec<Arc<Binding>> {
        while !node.metadata().metadata_is_current(node.now_ms()) {
            tokio::time::sleep(LEASE_POLL_INTERVAL).await;
        }
        self.refresh_bindings(&node.topology());
        self.bindings.borrow().clone()
    }

    /// Opens connections. As in RabbitMQ, a URI without a virtual host means the link's own.
    pub fn connector(&self) -> Connector<'_> {
        Connector {
            host: &*self.host,
            vhost: &self.spec.key.vhost,
            name: &self.connection_name,
        }
    }

    /// Opens the connection that publishes here. It keeps the messages' AMQP 1.0 parts.
    pub async fn connect_downstream(&self) -> Result<Client, Closed> {
        let mut local = self.connector().local().await?;
        local.carry_originals();
        Ok(local)
    }

    /// The settings for a transfer from `queue` on the upstream.
    pub fn transfer_plan<'a>(&self, queue: &'a str, arguments: &'a FieldTable) -> Plan<'a> {
        Plan {
            queue,
            arguments,
            ack_mode: self.spec.upstream.ack_mode,
            prefetch: self.spec.upstream.prefetch,
            limit: None,
            refusal_fails: false,
            patience: None,
        }
    }

    /// The fields that begin this link's entry in `x-received-from`. Like RabbitMQ's, it names the
    /// local exchange or queue.
    pub fn hop(&self, uri: &Uri) -> FieldTable {
        let mut hop = FieldTable::new();
        hop.insert("uri", uri.shown.as_str());
        hop.insert(self.spec.key.kind, self.spec.key.name.as_str());
        hop
    }

    pub fn set_running(&self, uri: &Uri) {
        let key = &self.spec.key;
        tracing::info!(
            vhost = key.vhost.as_str(),
            kind = key.kind,
            name = key.name.as_str(),
            upstream = key.upstream,
            uri = uri.shown,
            "federation link started"
        );
        self.set_state(LinkState::Running, None);
    }

    /// Reports why a connected link moves nothing, or that it moves again.
    pub fn set_stalled(&self, reason: Option<&str>) {
        let Some(reason) = reason else {
            return self.set_state(LinkState::Running, None);
        };
        if self.report.lock().error.as_deref() == Some(reason) {
            return;
        }
        let key = &self.spec.key;
        tracing::warn!(
            vhost = key.vhost.as_str(),
            kind = key.kind,
            name = key.name.as_str(),
            upstream = key.upstream,
            reason,
            "federation link is blocked; it stays connected, and unacknowledged messages stay on \
             the upstream. Check the local queues and alarms"
        );
        self.set_state(LinkState::Error, Some(reason.to_owned()));
    }

    pub fn count_drop(&self) {
        let (key, count) = (
            &self.spec.key,
            self.dropped.fetch_add(1, Ordering::Relaxed) + 1,
        );
        if count.is_power_of_two() {
            tracing::warn!(
                vhost = key.vhost.as_str(),
                name = key.name.as_str(),
                upstream = key.upstream,
                count,
                "federation link dropped unroutable messages; no binding of the local exchange \
                 matched, so they are lost. Bind a queue to keep them"
            );
        }
    }

    /// Records a failure. A retry that fails for the same reason is not logged again.
    fn set_failed(&self, reason: String) {
        if self.report.lock().error.as_ref() == Some(&reason) {
            return;
        }
        let key = &self.spec.key;
        tracing::warn!(
            vhost = key.vhost.as_str(),
            kind = key.kind,
            name = key.name.as_str(),
            upstream = key.upstream,
            reason,
            "federation link failed; unacknowledged messages stay on the upstream. It retries \
             after its reconnect-delay, unless its parameter is invalid"
        );
        self.set_state(LinkState::Error, Some(reason));
    }

    fn set_state(&self, state: LinkState, error: Option<String>) {
        let mut report = self.report.lock();
        (report.state, report.error) = (state, error);
        report.changed_ms = self.host.now_ms();
    }
}

/// Sends a passive declare. Returns the reply if the object exists, and leaves the channel open.
pub(crate) async fn find(
    client: &mut Client,
    passive_declare: impl Into<Method>,
) -> Result<Option<Method>, Closed> {
    match client.call(passive_declare).await {
        Ok(reply) => Ok(Some(reply)),
        Err(closed) if closed.is(ReplyCode::NotFound) => client.open_again().await.map(|()| None),
        Err(closed) => Err(closed),
    }
}
