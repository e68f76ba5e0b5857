//! What an RPC scenario asks for.

use serde::Serialize;

use crate::error::{Error, Result};
use crate::flags::Flags;
use crate::load::{Plan, bounded, take_arguments, take_uris};
use crate::net::QueueOptions;
use crate::uri::Uri;
use crate::wire::{FieldValue, Properties, STAMP_BYTES, Table};

/// `rabbit_transient_queues_ttl` of oslo.messaging, ms.
const REPLY_EXPIRES_MS: i64 = 1_800_000;
/// `rpc_conn_pool_size` of oslo.messaging. A reply holds its connection until the confirm, so a
/// smaller pool would limit the calls in flight.
const POOL_SIZE: u64 = 30;

/// An RPC scenario.
#[derive(Debug, Clone, Serialize)]
pub struct RpcPlan {
    #[serde(skip)]
    pub uris: Vec<Uri>,
    /// Each makes one call at a time.
    pub callers: usize,
    /// Calls a second over all callers, on a fixed schedule; 0: each calls again as soon as it has its reply.
    pub rate: f64,
    /// Each takes requests from one request queue.
    pub servers: usize,
    /// Callers and servers are spread evenly over this many request queues.
    pub request_queues: usize,
    /// Connections of a server for replies; each waits for its confirm.
    pub reply_connections: usize,
    /// Octets of requests and of replies.
    pub size: usize,
    /// Request queue and exchange survive a restart. Reply queues never do.
    pub durable: bool,
    /// Deliveries without ack per server; 0: no limit.
    pub prefetch: u16,
    /// Milliseconds between a request's arrival and its reply.
    pub handler_ms: u64,
    /// Unrelated queues that each have a publisher and a consumer at full speed.
    pub bulk: usize,
    /// The size of their messages, in bytes.
    pub bulk_size: usize,
    pub time_s: f64,
    pub warmup_s: f64,
    /// A call that takes longer counts as lost.
    pub timeout_s: f64,
    /// 1: all on one thread; otherwise callers on one half of the threads, servers on the other.
    pub threads: usize,
    #[serde(skip)]
    pub queue_arguments: Table,
    pub prefix: String,
}

impl RpcPlan {
    /// Takes the flags of an RPC scenario.
    ///
    /// # Errors
    /// A value is malformed or out of bounds.
    pub fn take(flags: &mut Flags) -> Result<RpcPlan> {
        let plan = RpcPlan {
            uris: take_uris(flags)?,
            callers: bounded(flags, "callers", 1, 10_000)?,
            rate: flags.count("rate", 0)? as f64,
            servers: bounded(flags, "servers", 1, 10_000)?,
            request_queues: bounded(flags, "request-queues", 1, 10_000)?,
            reply_connections: bounded(flags, "reply-connections", POOL_SIZE, 1000)?,
            size: bounded(flags, "size", 512, 100_000)?,
            durable: flags.switch("durable"),
            prefetch: bounded(flags, "prefetch", 0, u64::from(u16::MAX))? as u16,
            handler_ms: bounded(flags, "handler-ms", 0, 60_000)? as u64,
            bulk: bounded(flags, "bulk", 0, 10_000)?,
            bulk_size: bounded(flags, "bulk-size", 100, 512 << 20)?,
            time_s: flags.seconds("time", 10.0)?,
            warmup_s: flags.seconds("warmup", 0.0)?,
            timeout_s: flags.seconds("timeout", 60.0)?,
            threads: bounded(flags, "threads", 2, 64)?,
            queue_arguments: take_arguments(flags)?,
            prefix: flags.text("prefix")?.unwrap_or_else(|| "bench-rpc".into()),
        };
        let counts = [
            plan.callers,
            plan.servers,
            plan.reply_connections,
            plan.threads,
        ];
        if counts.contains(&0) || plan.size < STAMP_BYTES {
            return Err(Error::Usage(
                "counts must be at least 1, --size at least 16".into(),
            ));
        }
        if !(1..=plan.servers).contains(&plan.request_queues) {
            return Err(Error::Usage(
                "--request-queues must be between 1 and --servers".into(),
            ));
        }
        if plan.warmup_s >= plan.time_s || plan.prefix.len() > 200 {
            return Err(Error::Usage("--warmup must be shorter than --time".into()));
        }
        Ok(plan)
    }

    /// The load that runs beside the calls, if there is one.
    pub(super) fn bulk_plan(&self) -> Result<Option<Plan>> {
        let defaults = Plan::take(&mut Flags::new([]))?;
        Ok((self.bulk > 0).then(|| Plan {
            uris: self.uris.clone(),
            setup_uri: self.uri(0).clone(),
            producers: self.bulk,
            consumers: self.bulk,
            queues: self.bulk,
            size: self.bulk_size,
            durable: self.durable || self.is_quorum(),
            time_s: self.time_s,
            warmup_s: self.warmup_s,
            threads: 1,
            queue_arguments: self.queue_arguments.clone(),
            prefix: format!("{}-bulk", self.prefix),
            ..defaults
        }))
    }

    /// The broker that connection `n` goes to.
    pub fn uri(&self, n: usize) -> &Uri {
        &self.uris[n % self.uris.len()]
    }

    /// The topic exchange of requests.
    pub fn exchange(&self) -> String {
        format!("{}.topic", self.prefix)
    }

    /// The request queue of caller or server `n`, and its binding key.
    pub fn request_queue(&self, n: usize) -> String {
        match n % self.request_queues {
            0 => format!("{}-requests", self.prefix),
            n => format!("{}-requests-{n:06}", self.prefix),
        }
    }

    /// The reply queue of caller `n`.
    pub fn reply_queue(&self, n: usize) -> String {
        format!("{}-reply-{n:06}", self.prefix)
    }

    /// Whether the queues are quorum queues, which have to be durable.
    pub fn is_quorum(&self) -> bool {
        let quorum = FieldValue::Text("quorum".into());
        let mut arguments = self.queue_arguments.iter();
        arguments.any(|(name, value)| name == "x-queue-type" && *value == quorum)
    }

    /// How oslo.messaging declares a reply queue.
    pub fn reply_options(&self) -> QueueOptions {
        let mut arguments: Table = vec![("x-expires".into(), FieldValue::Int(REPLY_EXPIRES_MS))];
        arguments.extend(self.queue_arguments.iter().cloned());
        QueueOptions {
            durable: self.is_quorum(),
            arguments,
            ..QueueOptions::default()
        }
    }

    /// The properties that oslo.messaging sets, for requests (`reply_to` given) and replies.
    pub fn properties(&self, correlation_id: &str, reply_to: Option<String>) -> Properties {
        Properties {
            content_type: Some("application/json".into()),
            content_encoding: Some("utf-8".into()),
            headers: Some(Table::new()),
            delivery_mode: Some(2),
            priority: Some(0),
            correlation_id: Some(correlation_id.into()),
            expiration: reply_to
                .is_some()
                .then(|| format!("{:.0}", self.timeout_s * 1e3)),
            reply_to,
            message_id: None,
        }
    }
}
