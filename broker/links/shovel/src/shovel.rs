//! A shovel's lifecycle: it connects, moves messages and retries after failures, until it is
//! stopped or reaches its `delete-after` limit.

use std::sync::Arc;

use leveret_client::amqp::uri::{Uri, VHOST};
use leveret_client::amqp::{Client, CloseCause, Closed, Delivery, short};
use leveret_protocol::method::{QueueBind, QueueDeclare, QueueDelete, QueueUnbind};
use leveret_protocol::{FieldTable, Method, ReplyCode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::DuplexStream;

use crate::connect::Connector;
use crate::declared::Declared;
use crate::definition::{Definition, DeleteAfter, Forward, Queue, Source, Target, Way};
use crate::position::{Offsets, Position, distance_from_end};
use crate::renewal::{Renewal, put_unless_behind};
use crate::transfer::{CONSUMER_TAG, Failure, Plan, Transfer, Watch};

/// The entry of [`Status::ends`] that counts the messages which the destination routed nowhere.
const DROPPED: &str = "messages_dropped";
/// The interval at which a changed position is stored, and bindings are made again.
const TICK: std::time::Duration = std::time::Duration::from_secs(1);

/// The broker that shovels run in.
pub trait Host: Send + Sync + 'static {
    /// Opens an in-process connection. If `trusted`, the login needs no password.
    fn dial(&self, trusted: bool) -> DuplexStream;
    /// The cluster's name.
    fn cluster_name(&self) -> String;
    /// Milliseconds since 1970.
    fn now_ms(&self) -> u64;
    /// The stored position of a shovel, or null. `None` if the host stores no positions.
    fn position(&self, _vhost: &str, _name: &str) -> Option<serde_json::Value> {
        None
    }
    /// Stores the position of a shovel, and returns whether that worked. Blocks.
    fn store_position(&self, _vhost: &str, _name: &str, _value: serde_json::Value) -> bool {
        true
    }
    /// The id of a local queue, if it is a stream.
    fn stream_id(&self, _vhost: &str, _queue: &str) -> Option<u64> {
        None
    }
    /// The offset after the last committed message of the local stream with this id, or 0 if it is
    /// empty. `None` if the host does not report offsets. Blocks.
    ///
    /// # Errors
    /// The stream was deleted, or has no leader.
    fn stream_end(&self, _id: u64) -> Result<Option<i64>, String> {
        Ok(None)
    }
    /// Whether a server is verified if its URI has neither `verify` nor `cacertfile`. It is false
    /// while such a URI can only be from a release that did not verify.
    fn verifies_bare_uris(&self) -> bool {
        true
    }
    /// Whether every node can store the originals of AMQP 1.0 messages.
    fn stores_originals(&self) -> bool {
        false
    }
}

/// A shovel's current state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Connecting.
    Starting,
    /// Moving messages.
    Running,
    /// Failed, and waiting to retry unless retries are disabled.
    Terminated,
}

impl State {
    /// RabbitMQ's name for the state.
    pub fn as_str(self) -> &'static str {
        match self {
            State::Starting => "starting",
            State::Running => "running",
            State::Terminated => "terminated",
        }
    }
}

/// A shovel's status. No field contains a password.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Status {
    /// The virtual host that its parameter is in.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// The node that it runs on.
    pub node: String,
    /// The current state.
    pub state: State,
    /// The destination has blocked the connection.
    pub blocked: bool,
    /// The reason for the `Terminated` state.
    pub reason: String,
    /// The source URI, while running.
    pub src_uri: String,
    /// The destination URI, while running.
    pub dest_uri: String,
    /// The source, the destination and further figures, with RabbitMQ's field names.
    pub ends: Vec<(String, String)>,
    /// Messages that it has moved since it was started on this node.
    pub moved: u64,
    /// When the state changed last, milliseconds since 1970.
    pub changed_ms: u64,
}

impl Status {
    /// The status of a new shovel.
    pub fn new(vhost: &str, name: &str, node: &str, now_ms: u64) -> Status {
        Status {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            node: node.to_owned(),
            state: State::Starting,
            blocked: false,
            reason: String::new(),
            src_uri: String::new(),
            dest_uri: String::new(),
            ends: Vec::new(),
            moved: 0,
            changed_ms: now_ms,
        }
    }
}

/// Runs a definition and publishes its status.
pub struct Shovel {
    definition: Definition,
    status: Arc<Mutex<Status>>,
    host: Arc<dyn Host>,
}

impl std::fmt::Debug for Shovel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Shovel({}/{})",
            self.definition.vhost, self.definition.name
        )
    }
}

/// The result of [`Shovel::run`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The shovel reached its limit, and the caller must delete its parameter.
    Done,
    /// The shovel failed, and retries are disabled.
    Failed,
}

impl Status {
    /// The entry `name` of [`Status::ends`], which is added if it is missing.
    fn figure(&mut self, name: &str) -> &mut String {
        let known = self.ends.iter().position(|it| it.0 == name);
        let at = known.unwrap_or(self.ends.len());
        if known.is_none() {
            self.ends.push((name.to_owned(), String::new()));
        }
        &mut self.ends[at].1
    }
}

struct Watching<'a> {
    shovel: &'a Shovel,
    cluster: String,
    offsets: Offsets,
    src_uri: &'a str,
    dest_uri: &'a str,
}

impl Watch for Watching<'_> {
    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed> {
        if self.offsets.is_replaced {
            let reason = "the stream was declared again, so the shovel starts at its beginning";
            return Err(Closed::Lost(reason.to_owned()));
        }
        self.offsets.delivered(delivery);
        let way = Way {
            cluster: &self.cluster,
            src_uri: self.src_uri,
            dest_uri: self.dest_uri,
            now_ms: self.shovel.host.now_ms(),
        };
        self.shovel.definition.forward(delivery, &way)
    }

    fn skips(&mut self, delivery: &Delivery) -> bool {
        self.offsets.is_repeat(delivery)
    }

    fn waits_for_routes(&self) -> bool {
        true
    }

    fn moved(&mut self, messages: u64) {
        self.shovel.status.lock().moved += messages;
    }

    fn blocked(&mut self, blocked: bool) {
        let mut status = self.shovel.status.lock();
        status.blocked = blocked || !status.reason.is_empty();
    }

    fn acknowledged(&mut self, tag: u64) {
        self.offsets.acknowledged(tag);
    }

    fn stalled(&mut self, reason: Option<&str>) {
        let mut status = self.shovel.status.lock();
        if reason.is_some() && !status.blocked {
            tracing::warn!(
                vhost = status.vhost,
                name = status.name,
                reason,
                "shovel is blocked; its source keeps the messages. Check the destination"
            );
        }
        status.blocked = reason.is_some();
        status.reason = reason.unwrap_or_default().to_owned();
    }

    fn dropped(&mut self) {
        let mut status = self.shovel.status.lock();
        let figure = status.figure(DROPPED);
        let count = figure.parse().unwrap_or(0_u64) + 1;
        *figure = count.to_string();
        if count.is_power_of_two() {
            tracing::warn!(
                vhost = status.vhost,
                name = status.name,
                count,
                "shovel dropped unroutable messages. Bind a queue to its destination to keep them"
            );
        }
    }
}

impl Shovel {
    /// Creates a shovel that runs in `host`.
    pub fn new(definition: Definition, status: Arc<Mutex<Status>>, host: Arc<dyn Host>) -> Shovel {
        let ends = definition.ends().into_iter();
        status.lock().ends = ends.map(|(name, value)| (name.to_owned(), value)).collect();
        Shovel {
            definition,
            status,
            host,
        }
    }

    fn set(&self, state: State, reason: &str, uris: Option<(&Uri, &Uri)>) {
        let mut status = self.status.lock();
        status.state = state;
        status.blocked = false;
        status.reason = reason.to_owned();
        let shown = uris.map(|(src, dest)| (src.shown.clone(), dest.shown.clone()));
        (status.src_uri, status.dest_uri) = shown.unwrap_or_default();
        status.changed_ms = self.host.now_ms();
    }

    /// Moves messages until the limit is reached, or forever. The future can be dropped at any
    /// point.
    pub async fn run(&self) -> End {
        match self.definition.lifetime {
            Some(lifetime) => tokio::time::timeout(lifetime, self.run_with_retries())
                .await
                .unwrap_or(End::Done),
            None => self.run_with_retries().await,
        }
    }

    async fn run_with_retries(&self) -> End {
        let Definition { vhost, name, .. } = &self.definition;
        if self.definition.has_ignored_fields {
            tracing::warn!(
                vhost,
                name,
                "shovel ignores dest-properties, dest-application-properties and \
                 dest-message-annotations, as RabbitMQ 4.2 does. Remove them"
            );
        }
        let mut attempt = 0;
        loop {
            self.set(State::Starting, "", None);
            let failure = match self.once(attempt).await {
                Ok(()) => {
                    tracing::info!(vhost, name, "shovel finished");
                    return End::Done;
                }
                Err(failure) => failure,
            };
            attempt += 1;
            tracing::warn!(
                vhost,
                name,
                reason = %failure,
                "shovel failed; unacknowledged messages stay at its source. It retries after its \
                 reconnect-delay, unless that is 0"
            );
            self.set(State::Terminated, &failure.to_string(), None);
            match self.definition.reconnect {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return End::Failed,
            }
        }
    }

    async fn drive(
        &self,
        mut transfer: Transfer<'_, Watching<'_>>,
        mut position: Position,
        mut renewal: Renewal<'_>,
        [at_source, at_destination]: &[Declared; 2],
    ) -> Result<(), Failure> {
        transfer.watch().offsets.expected = position.last.filter(|_| !position.is_queue);
        let mut ticks = tokio::time::interval(TICK);
        let (mut tag, mut passed) = (self.definition.consumer_tag.clone(), 0);
        while !transfer.is_done() {
            let is_tick = tokio::select! {
                stepped = transfer.step() => stepped.map(|()| false),
                _ = ticks.tick() => Ok(true),
            };
            if transfer.watch().offsets.is_replaced {
                (position.next, position.last) = (Some(0), None);
                self.store(&position).await?;
            }
            let is_tick = is_tick?;
            let is_queue = position.is_queue || transfer.watch().offsets.next.is_none();
            if is_queue
                && transfer.set_aside_count() - passed > usize::from(self.definition.prefetch / 2)
            {
                // Messages that were set aside fill the prefetch window, and a new consumer has an
                // empty one. It starts first, or an auto-delete queue would be deleted.
                passed = transfer.set_aside_count();
                let old = std::mem::replace(&mut tag, format!("{CONSUMER_TAG}-{passed}"));
                let mut consume = transfer.consume(&tag)?;
                consume.arguments = self.definition.consumer_arguments.clone();
                transfer.source().put(consume);
                transfer
                    .source()
                    .put(leveret_protocol::method::BasicCancel {
                        consumer_tag: short(&old).map_err(Failure::Source)?,
                        no_wait: false,
                    });
            }
            if is_tick {
                for (name, count) in transfer.figures() {
                    let text = count.map_or("unlimited".to_owned(), |it| it.to_string());
                    *self.status.lock().figure(name) = text;
                }
                renewal.send(&mut transfer, &at_source.binds).await?;
                // A slow renewal must not use up the time until the next one.
                ticks.reset();
                if !transfer.destination().is_blocked() {
                    put_unless_behind(transfer.destination(), &at_destination.binds);
                }
            }
            if let Some(next) = transfer.watch().offsets.next.filter(|_| !position.is_queue) {
                let step = if is_tick {
                    0
                } else {
                    self.definition.prefetch / 2
                };
                if position
                    .next
                    .is_none_or(|stored| stored.abs_diff(next) > step.into())
                {
                    position.next = Some(next);
                    let last = transfer.watch().offsets.last;
                    position.last = last.filter(|_| position.stream_id.is_none());
                    self.store(&position).await?;
                }
            }
        }
        transfer.finish().await
    }

    /// The position to start from, and the consumer's arguments for it.
    async fn start_position(
        &self,
        stored: Option<serde_json::Value>,
        uri: &Uri,
        queue: &str,
    ) -> Result<(Position, FieldTable), Failure> {
        let (configured, vhost) = (
            &self.definition.consumer_arguments,
            uri.vhost.as_deref().unwrap_or(VHOST),
        );
        let stream_id = self
            .host
            .stream_id(vhost, queue)
            .filter(|_| uri.host.is_none());
        let first = self.definition.src_uris.first().unwrap_or(uri);
        let host = first.host.as_deref().unwrap_or_default();
        let fresh = Position {
            source: serde_json::json!([
                host,
                first.port,
                vhost,
                queue,
                leveret_topology::arguments_to_json(configured)
            ])
            .to_string(),
            stream_id,
            since_s: self.host.now_ms() / 1000,
            next: None,
            last: None,
            is_queue: stored.is_none()
                || self.buffer_name().is_some()
                || uri.host.is_none() && stream_id.is_none(),
        };
        let stored = stored.and_then(|it| serde_json::from_value::<Position>(it).ok());
        let Some(mut position) = stored.filter(|it| it.source == fresh.source && !fresh.is_queue)
        else {
            return self.first_position(fresh).await;
        };
        if position.stream_id.is_none() && stream_id.is_some() {
            // The position was restored from a backup.
            position.stream_id = stream_id;
            self.store(&position).await?;
        } else if position.stream_id != stream_id {
            position = Position {
                next: Some(0),
                ..fresh
            };
        }
        let arguments = position.resume(configured);
        Ok((position, arguments))
    }

    /// Stores where a new shovel starts. The end of a local stream becomes an offset, because a time
    /// names another message after a step of the clock, or on a node with another clock.
    async fn first_position(&self, mut fresh: Position) -> Result<(Position, FieldTable), Failure> {
        let mut arguments = self.definition.consumer_arguments.clone();
        if fresh.is_queue {
            return Ok((fresh, arguments));
        }
        if let Some((id, distance)) = fresh.stream_id.zip(distance_from_end(&arguments)) {
            let host = Arc::clone(&self.host);
            let end = leveret_host::spawn_blocking(move || host.stream_end(id)).await;
            let end = end.unwrap_or_else(|error| Err(error.to_string()));
            if let Some(end) = end.map_err(|reason| Failure::Source(Closed::Lost(reason)))? {
                fresh.next = Some((end - distance).max(0));
                arguments = fresh.resume(&arguments);
            }
        }
        self.store(&fresh).await?;
        Ok((fresh, arguments))
    }

    async fn store(&self, position: &Position) -> Result<(), Failure> {
        let (host, value) = (Arc::clone(&self.host), serde_json::json!(position));
        let (vhost, name) = (self.definition.vhost.clone(), self.definition.name.clone());
        match leveret_host::spawn_blocking(move || host.store_position(&vhost, &name, value)).await
        {
            Ok(true) => Ok(()),
            _ => Err(Failure::Source(Closed::Lost(
                "cannot store the stream offset".to_owned(),
            ))),
        }
    }

    /// The durable queue that collects the messages of a `src-exchange`.
    pub fn buffer_name(&self) -> Option<String> {
        let Definition {
            vhost,
            name,
            source: Source::Exchange(exchange, key),
            src_uris,
            ..
        } = &self.definition
        else {
            return None;
        };
        let is_remote = src_uris.iter().any(|uri| uri.host.is_some());
        let cluster = is_remote.then(|| self.host.cluster_name());
        let identity = serde_json::json!([cluster, vhost, name, exchange, key]).to_string();
        let hash = crate::position::fnv(identity.bytes());
        Some(format!("shovel: {name:.50} {hash:016x}"))
    }

    /// Unbinds the queue of a removed `src-exchange` shovel, and deletes it unless it has
    /// messages that the shovel was to move.
    ///
    /// # Errors
    /// The source is unreachable, or the queue stays.
    pub async fn remove_buffer(&self) -> Result<(), Closed> {
        let (Some(name), Source::Exchange(exchange, key)) =
            (self.buffer_name(), &self.definition.source)
        else {
            return Ok(());
        };
        let connector = Connector {
            host: &*self.host,
            vhost: VHOST,
            name: &name,
        };
        let (_, mut source) = connector.first_of(&self.definition.src_uris, 0).await?;
        source
            .call(QueueUnbind {
                queue: short(&name)?,
                exchange: short(exchange)?,
                routing_key: short(key)?,
                ..Default::default()
            })
            .await?;
        source
            .call(QueueDelete {
                queue: short(&name)?,
                if_empty: self.definition.delete_after == DeleteAfter::Never,
                ..Default::default()
            })
            .await?;
        source.close().await
    }

    async fn once(&self, attempt: usize) -> Result<(), Failure> {
        let definition = &self.definition;
        let connector = Connector {
            host: &*self.host,
            vhost: VHOST,
            name: &format!("Shovel {}", definition.name),
        };
        let (dest_uri, mut destination) = connector
            .first_with(&definition.dest_uris, attempt, definition.dest_link())
            .await
            .map_err(Failure::Destination)?;
        let (src_uri, mut source) = connector
            .first_with(&definition.src_uris, attempt, definition.src_link())
            .await
            .map_err(Failure::Source)?;
        if src_uri.host.is_none() {
            source.carry_originals();
        }
        if dest_uri.host.is_none() && self.host.stores_originals() {
            destination.carry_originals();
        }
        let at_source = Declared::run(&mut source, &definition.src_declarations).await;
        let mut at_source = at_source.map_err(Failure::Source)?;
        let at_destination = Declared::run(&mut destination, &definition.dest_declarations).await;
        let at_destination = at_destination.map_err(Failure::Destination)?;
        if let Target::Queue(queue) = &definition.target {
            let declared = declare(&mut destination, queue).await;
            declared.map_err(Failure::Destination)?;
        }
        let stored = self.host.position(&definition.vhost, &definition.name);
        let (queue, length) = match &definition.source {
            Source::Queue(queue) if definition.src_link().is_some() => (queue.name.clone(), 0),
            Source::Queue(queue) => {
                let mut queue = queue.clone();
                if queue.name.is_empty() {
                    queue.name = at_source.last_queue.to_string_lossy().into_owned();
                }
                let length = declare(&mut source, &queue).await;
                (queue.name, length.map_err(Failure::Source)?)
            }
            Source::Exchange(exchange, key) => {
                let name = bind(
                    &mut source,
                    self.buffer_name().filter(|_| stored.is_some()),
                    exchange,
                    key,
                )
                .await;
                (name.map_err(Failure::Source)?, 0)
            }
        };
        let limit = match definition.delete_after {
            DeleteAfter::Never => None,
            DeleteAfter::QueueLength => Some(length),
            DeleteAfter::Count(count) => {
                let moved = self.status.lock().moved;
                Some(count.saturating_sub(moved))
            }
        };
        let (mut position, arguments) = self.start_position(stored, src_uri, &queue).await?;
        self.set(State::Running, "", Some((src_uri, dest_uri)));
        let Definition { vhost, name, .. } = definition;
        tracing::info!(
            vhost,
            name,
            source = src_uri.shown,
            destination = dest_uri.shown,
            "shovel started"
        );
        let plan = Plan {
            queue: &queue,
            arguments: &arguments,
            ack_mode: definition.effective_ack_mode(),
            prefetch: definition.prefetch,
            limit,
            refusal_fails: false,
            patience: None,
        };
        let mut watching = Watching {
            shovel: self,
            offsets: Offsets::default(),
            cluster: self.host.cluster_name(),
            src_uri: &src_uri.shown,
            dest_uri: &dest_uri.shown,
        };
        let mut transfer =
            Transfer::open(&mut source, &mut destination, &plan, &mut watching).await?;
        let mut consume = transfer.consume(&definition.consumer_tag)?;
        while !transfer.is_done()
            && let Err(closed) = transfer.source().call(consume.clone()).await
        {
            if closed.cause() != Some(CloseCause::OffsetRefused)
                || consume.arguments == definition.consumer_arguments
            {
                return Err(Failure::Source(closed));
            }
            // Only a stream takes an offset.
            position.is_queue = true;
            self.store(&position).await?;
            consume.arguments = definition.consumer_arguments.clone();
            transfer
                .source()
                .open_again()
                .await
                .map_err(Failure::Source)?;
            let qos = leveret_protocol::method::BasicQos {
                prefetch_count: plan.prefetch,
                ..Default::default()
            };
            transfer.source().call(qos).await.map_err(Failure::Source)?;
        }
        if let Source::Exchange(exchange, key) = &definition.source {
            let bind = binding(&queue, exchange, key).map_err(Failure::Source)?;
            at_source.binds.push(
                QueueBind {
                    no_wait: true,
                    ..bind
                }
                .into(),
            );
        }
        let renewal = Renewal::new(connector, src_uri);
        let declared = [at_source, at_destination];
        if let Err(failure) = self.drive(transfer, position, renewal, &declared).await {
            // A clean close makes the acknowledgements count, so no message comes twice.
            let _ = source.close_within(TICK).await;
            return Err(failure);
        }
        // Close the source first, so that its acks take effect.
        source.close().await.map_err(Failure::Source)?;
        destination.close().await.map_err(Failure::Destination)
    }
}

/// Declares a missing queue as durable, unless it is predeclared. Returns its message count.
async fn declare(client: &mut Client, queue: &Queue) -> Result<u64, Closed> {
    let passive = QueueDeclare {
        queue: short(&queue.name)?,
        passive: true,
        ..Default::default()
    };
    let answer = match client.call(passive).await {
        Err(closed) if closed.is(ReplyCode::NotFound) && !queue.predeclared => {
            client.open_again().await?;
            let declare = QueueDeclare {
                queue: short(&queue.name)?,
                durable: true,
                arguments: queue.arguments.clone(),
                ..Default::default()
            };
            client.call(declare).await?
        }
        answer => answer?,
    };
    match answer {
        Method::QueueDeclareOk(ok) => Ok(u64::from(ok.message_count)),
        other => Err(Closed::Lost(format!("unexpected {}", other.name()))),
    }
}

/// Binds the durable queue `buffer`, or else an exclusive one, and returns the queue's name.
async fn bind(
    client: &mut Client,
    buffer: Option<String>,
    exchange: &str,
    key: &str,
) -> Result<String, Closed> {
    if let Some(name) = buffer {
        let mut arguments = FieldTable::new();
        arguments.insert("x-queue-type", "classic");
        let queue = Queue {
            name,
            arguments,
            predeclared: false,
        };
        match declare(client, &queue).await {
            Ok(_) => {
                return client
                    .call(binding(&queue.name, exchange, key)?)
                    .await
                    .map(|_| queue.name);
            }
            Err(closed) if closed.is(ReplyCode::AccessRefused) => {
                tracing::warn!(%closed, "shovel reads through an exclusive queue, so reconnects lose messages");
                client.open_again().await?;
            }
            Err(closed) => return Err(closed),
        }
    }
    let declare = QueueDeclare {
        exclusive: true,
        ..Default::default()
    };
    let queue = match client.call(declare).await? {
        Method::QueueDeclareOk(ok) => ok.queue,
        other => return Err(Closed::Lost(format!("unexpected {}", other.name()))),
    };
    let name = queue.to_string_lossy().into_owned();
    client
        .call(binding(&name, exchange, key)?)
        .await
        .map(|_| name)
}

fn binding(queue: &str, exchange: &str, key: &str) -> Result<QueueBind, Closed> {
    Ok(QueueBind {
        queue: short(queue)?,
        exchange: short(exchange)?,
        routing_key: short(key)?,
        arguments: FieldTable::new(),
        ..Default::default()
    })
}
