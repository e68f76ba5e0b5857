//! The shape of a fleet, and the methods with which each of its connections starts.

use crate::error::{Error, Result};
use crate::flags::Flags;
use crate::load::{bounded, take_uris};
use crate::uri::Uri;
use crate::wire::{FieldValue, MethodWriter, PROTOCOL_HEADER, Table, id};

pub(super) const FRAME_MAX: usize = 16 << 10;
/// oslo.messaging's `rabbit_transient_queues_ttl`.
const EXPIRES_MS: i64 = 1_800_000;
const STREAM_PREFETCH: u16 = 100;

/// oslo.messaging's queue options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Queues {
    /// `rabbit_ha_queues`.
    Mirrored,
    /// `rabbit_quorum_queue` and `rabbit_transient_quorum_queue`.
    Quorum,
    /// Those two, and `rabbit_stream_fanout`.
    Stream,
}

/// The connections of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Consumes the topic, host and fanout queues.
    Server,
    Sender,
    /// Consumes the reply queue.
    Replies,
}

/// Bytes to send, and the method that answers them.
pub(super) type Step = (Vec<u8>, u32);

pub(super) struct Plan {
    pub(super) uris: Vec<Uri>,
    /// Processes are numbered from 0: first the conductors, then the agents.
    pub(super) conductors: usize,
    pub(super) agents: usize,
    pub(super) queues: Queues,
    pub(super) prefix: String,
    pub(super) size: usize,
    pub(super) call_period_s: f64,
    pub(super) cast_period_s: f64,
    pub(super) reconnect_delay_s: f64,
    /// 0 turns heartbeats off.
    pub(super) heartbeat_s: u16,
}

fn step(
    channel: u16,
    method: u32,
    answer: u32,
    arguments: impl FnOnce(MethodWriter<'_>) -> MethodWriter<'_>,
) -> Step {
    let mut bytes = Vec::new();
    MethodWriter::frame(&mut bytes, channel, method, arguments);
    (bytes, answer)
}

fn text(key: &str, value: &str) -> (String, FieldValue) {
    (key.to_owned(), FieldValue::Text(value.to_owned()))
}

fn handshake(uri: &Uri, heartbeat_s: u16) -> Vec<Step> {
    let capabilities = vec![("consumer_cancel_notify".to_owned(), FieldValue::Bool(true))];
    let client = vec![
        text("product", "leveret-bench"),
        crate::net::oslo_name(),
        ("capabilities".to_owned(), FieldValue::Table(capabilities)),
    ];
    let login = format!("\0{}\0{}", uri.user, uri.password);
    let mut open = step(0, id::CONNECTION_TUNE_OK, id::CONNECTION_OPEN_OK, |m| {
        m.u16(1).u32(FRAME_MAX as u32).u16(heartbeat_s)
    });
    MethodWriter::frame(&mut open.0, 0, id::CONNECTION_OPEN, |m| {
        m.short(&uri.vhost).short("").u8(0)
    });
    vec![
        (PROTOCOL_HEADER.to_vec(), id::CONNECTION_START),
        step(0, id::CONNECTION_START_OK, id::CONNECTION_TUNE, |m| {
            m.table(&client)
                .short("PLAIN")
                .long(login.as_bytes())
                .short("en_US")
        }),
        open,
        step(1, id::CHANNEL_OPEN, id::CHANNEL_OPEN_OK, |m| m.short("")),
    ]
}

impl Plan {
    pub(super) fn take(flags: &mut Flags) -> Result<Plan> {
        let uris = take_uris(flags)?;
        let plan = Plan {
            uris,
            conductors: bounded(flags, "conductors", 8, 1000)?.max(1),
            agents: bounded(flags, "agents", 2000, 1_000_000)?.max(1),
            queues: match flags.text("queues")?.as_deref() {
                None | Some("mirrored") => Queues::Mirrored,
                Some("quorum") => Queues::Quorum,
                Some("stream") => Queues::Stream,
                Some(other) => {
                    return Err(Error::Usage(format!(
                        "--queues: {other:?} is not mirrored, quorum or stream"
                    )));
                }
            },
            prefix: flags.text("prefix")?.unwrap_or_else(|| "fleet".into()),
            size: bounded(flags, "size", 2048, FRAME_MAX as u64 / 2)?,
            call_period_s: flags.seconds("call-period", 10.0)?.clamp(0.001, 1e6),
            cast_period_s: flags.seconds("cast-period", 5.0)?.clamp(0.001, 1e6),
            reconnect_delay_s: flags.seconds("reconnect-delay", 1.0)?.min(1e6),
            heartbeat_s: bounded(flags, "heartbeat", 60, u16::MAX.into())? as u16,
        };
        Ok(plan)
    }

    pub(super) fn processes(&self) -> usize {
        self.conductors + self.agents
    }

    /// The topic that a process serves.
    pub(super) fn topic(&self, process: usize) -> String {
        let name = if process < self.conductors {
            "conductor"
        } else {
            "compute"
        };
        format!("{}-{name}", self.prefix)
    }

    pub(super) fn fanout_exchange(&self, process: usize) -> String {
        format!("{}_fanout", self.topic(process))
    }

    /// A process gets new reply and fanout queues at each `start`.
    pub(super) fn reply_queue(&self, process: usize, start: u32) -> String {
        format!("{}-reply_{process}_{start}", self.prefix)
    }

    /// The topic, host and fanout queues of a process.
    pub(super) fn server_queues(&self, process: usize, start: u32) -> [String; 3] {
        let (topic, fanout) = (self.topic(process), self.fanout_exchange(process));
        let host = format!("{topic}.host{process}");
        match self.queues {
            Queues::Stream => [topic, host, fanout],
            _ => [topic, host, format!("{fanout}_{process}_{start}")],
        }
    }

    fn is_durable(&self) -> bool {
        self.queues != Queues::Mirrored
    }

    fn declare_exchange(&self, name: &str, is_fanout: bool) -> Step {
        let bits = u8::from(self.is_durable()) << 1 | u8::from(is_fanout) << 2;
        let kind = if is_fanout { "fanout" } else { "topic" };
        step(1, id::EXCHANGE_DECLARE, id::EXCHANGE_DECLARE_OK, |m| {
            m.u16(0)
                .short(name)
                .short(kind)
                .u8(bits)
                .table(&Table::new())
        })
    }

    fn arguments(&self, expires: bool) -> Table {
        let kind = if self.is_durable() {
            text("x-queue-type", "quorum")
        } else {
            text("x-ha-policy", "all")
        };
        let expiry = expires.then(|| ("x-expires".to_owned(), FieldValue::Int(EXPIRES_MS)));
        [kind].into_iter().chain(expiry).collect()
    }

    fn declare_queue(&self, name: &str, arguments: &Table) -> Step {
        let bits = u8::from(self.is_durable()) << 1;
        step(1, id::QUEUE_DECLARE, id::QUEUE_DECLARE_OK, |m| {
            m.u16(0).short(name).u8(bits).table(arguments)
        })
    }

    /// What a connection sends before it is ready, in oslo.messaging's order. Each step waits for its answer.
    pub(super) fn script(&self, uri: &Uri, role: Role, process: usize, start: u32) -> Vec<Step> {
        let consume = |queue: &str, arguments: &Table| {
            step(1, id::BASIC_CONSUME, id::BASIC_CONSUME_OK, |m| {
                m.u16(0).short(queue).short("").u8(0).table(arguments)
            })
        };
        let bind = |queue: &str, exchange: &str, key: &str| {
            step(1, id::QUEUE_BIND, id::QUEUE_BIND_OK, |m| {
                m.u16(0)
                    .short(queue)
                    .short(exchange)
                    .short(key)
                    .u8(0)
                    .table(&Table::new())
            })
        };
        let has_stream = self.queues == Queues::Stream;
        let mut steps = handshake(uri, self.heartbeat_s);
        if has_stream && role != Role::Sender {
            steps.push(step(1, id::BASIC_QOS, id::BASIC_QOS_OK, |m| {
                m.u32(0).u16(STREAM_PREFETCH).u8(0)
            }));
        }
        match role {
            Role::Sender => {
                steps.push(self.declare_exchange(&self.prefix, false));
                steps.push(step(1, id::CONFIRM_SELECT, id::CONFIRM_SELECT_OK, |m| {
                    m.u8(0)
                }));
            }
            Role::Replies => {
                let queue = self.reply_queue(process, start);
                steps.extend([
                    self.declare_queue(&queue, &self.arguments(true)),
                    consume(&queue, &Table::new()),
                ]);
            }
            Role::Server => {
                let [topic, host, fanout] = self.server_queues(process, start);
                for queue in [&topic, &host] {
                    steps.push(self.declare_exchange(&self.prefix, false));
                    steps.extend([
                        self.declare_queue(queue, &self.arguments(false)),
                        bind(queue, &self.prefix, queue),
                    ]);
                }
                let (arguments, offset) = if has_stream {
                    (
                        vec![text("x-queue-type", "stream"), text("x-max-age", "1800s")],
                        vec![text("x-stream-offset", "last")],
                    )
                } else {
                    (self.arguments(true), Table::new())
                };
                let exchange = self.fanout_exchange(process);
                steps.extend([
                    self.declare_exchange(&exchange, true),
                    self.declare_queue(&fanout, &arguments),
                    bind(&fanout, &exchange, &topic),
                ]);
                steps.extend([
                    consume(&topic, &Table::new()),
                    consume(&host, &Table::new()),
                    consume(&fanout, &offset),
                ]);
            }
        }
        steps
    }
}
