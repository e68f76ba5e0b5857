//! A shovel's life: it connects, moves messages, and begins again after a failure, until it is stopped or has moved all that it was to.

use std::sync::Arc;

use leveret_client::amqp::uri::{Uri, VHOST};
use leveret_client::amqp::{Client, Closed, Delivery, short};
use leveret_protocol::method::{QueueBind, QueueDeclare};
use leveret_protocol::{FieldTable, Method, ReplyCode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::DuplexStream;

use crate::connect::Connector;
use crate::definition::{AckMode, Definition, DeleteAfter, Forward, Queue, Source, Target, Way};
use crate::transfer::{Failure, Plan, Watch, transfer};

/// The broker that shovels run in.
pub trait Host: Send + Sync + 'static {
    /// A connection to this broker without a socket; `trusted`: whoever logs in as [`leveret_topology::INTERNAL_USER`] needs no password.
    fn dial(&self, trusted: bool) -> DuplexStream;
    /// The cluster's name.
    fn cluster_name(&self) -> String;
    /// Milliseconds since 1970.
    fn now_ms(&self) -> u64;
    /// Whether a server is verified if its URI has neither `verify` nor `cacertfile`. It is false
    /// while such a URI can only be from a release that did not verify.
    fn verifies_bare_uris(&self) -> bool {
        true
    }
}

/// What a shovel does at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// It connects.
    Starting,
    /// It moves what comes.
    Running,
    /// It does nothing: it failed, and begins again after a while.
    Terminated,
}

impl State {
    /// RabbitMQ's word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            State::Starting => "starting",
            State::Running => "running",
            State::Terminated => "terminated",
        }
    }
}

/// What is to be known of a shovel. No text in it has a password.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Status {
    /// The virtual host that its parameter is in.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// The node that it runs on.
    pub node: String,
    /// What it does.
    pub state: State,
    /// The destination takes nothing for now.
    pub blocked: bool,
    /// Why it does nothing.
    pub reason: String,
    /// Where it takes messages from, while it runs.
    pub src_uri: String,
    /// Where it puts them, while it runs.
    pub dest_uri: String,
    /// What is at both ends, by RabbitMQ's names.
    pub ends: Vec<(String, String)>,
    /// Messages that it has moved since it was started on this node.
    pub moved: u64,
    /// When the state changed last, milliseconds since 1970.
    pub changed_ms: u64,
}

impl Status {
    /// Of a shovel that has just been made.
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

/// A shovel that is told what to do, and tells how it is.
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

/// What [`Shovel::run`] ends with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// It has moved all that it was to, and its parameter is to be deleted.
    Done,
    /// It failed and is not to begin again.
    Failed,
}

struct Watching<'a> {
    shovel: &'a Shovel,
    cluster: String,
    src_uri: &'a str,
    dest_uri: &'a str,
}

impl Watch for Watching<'_> {
    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed> {
        let way = Way {
            cluster: &self.cluster,
            src_uri: self.src_uri,
            dest_uri: self.dest_uri,
            now_ms: self.shovel.host.now_ms(),
        };
        self.shovel.definition.forward(delivery, &way)
    }

    fn moved(&mut self, messages: u64) {
        self.shovel.status.lock().moved += messages;
    }

    fn blocked(&mut self, blocked: bool) {
        self.shovel.status.lock().blocked = blocked;
    }
}

impl Shovel {
    /// Of a definition, in a broker.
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

    /// Moves messages until all are moved, or for ever. Safe to be dropped at any point.
    pub async fn run(&self) -> End {
        let Definition { vhost, name, .. } = &self.definition;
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

    async fn once(&self, attempt: usize) -> Result<(), Failure> {
        let definition = &self.definition;
        let connector = Connector {
            host: &*self.host,
            vhost: VHOST,
            name: &format!("Shovel {}", definition.name),
        };
        let (dest_uri, mut destination) = connector
            .first_of(&definition.dest_uris, attempt)
            .await
            .map_err(Failure::Destination)?;
        let (src_uri, mut source) = connector
            .first_of(&definition.src_uris, attempt)
            .await
            .map_err(Failure::Source)?;
        if let Target::Queue(queue) = &definition.target {
            let declared = declare(&mut destination, queue).await;
            declared.map_err(Failure::Destination)?;
        }
        let (queue, length) = match &definition.source {
            Source::Queue(queue) => {
                let length = declare(&mut source, queue).await.map_err(Failure::Source)?;
                (queue.name.clone(), length)
            }
            Source::Exchange(exchange, key) => {
                let name = bind(&mut source, exchange, key).await;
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
        self.set(State::Running, "", Some((src_uri, dest_uri)));
        let Definition { vhost, name, .. } = definition;
        tracing::info!(
            vhost,
            name,
            source = src_uri.shown,
            destination = dest_uri.shown,
            "shovel started"
        );
        let ack_mode = match (definition.ack_mode, limit) {
            // What the source gives beyond the limit is to go back, so it has to be acknowledged.
            (AckMode::NoAck, Some(_)) => AckMode::OnPublish,
            (ack_mode, _) => ack_mode,
        };
        let plan = Plan {
            queue: &queue,
            arguments: &definition.consumer_arguments,
            ack_mode,
            prefetch: definition.prefetch,
            limit,
            refusal_fails: false,
            patience: None,
        };
        let mut watching = Watching {
            shovel: self,
            cluster: self.host.cluster_name(),
            src_uri: &src_uri.shown,
            dest_uri: &dest_uri.shown,
        };
        transfer(&mut source, &mut destination, &plan, &mut watching).await?;
        // The source first: what was acknowledged is so then.
        source.close().await.map_err(Failure::Source)?;
        destination.close().await.map_err(Failure::Destination)
    }
}

/// Makes sure that a queue is there, durable if it has to be made; its number of messages.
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

/// Makes an exclusive queue and binds it; its name.
async fn bind(client: &mut Client, exchange: &str, key: &str) -> Result<String, Closed> {
    let declare = QueueDeclare {
        exclusive: true,
        ..Default::default()
    };
    let queue = match client.call(declare).await? {
        Method::QueueDeclareOk(ok) => ok.queue,
        other => return Err(Closed::Lost(format!("unexpected {}", other.name()))),
    };
    let name = queue.to_string_lossy().into_owned();
    let bind = QueueBind {
        queue,
        exchange: short(exchange)?,
        routing_key: short(key)?,
        arguments: FieldTable::new(),
        ..Default::default()
    };
    client.call(bind).await.map(|_| name)
}
