//! What becomes of a message: the plan of a `get`, and whether a publish was a duplicate.

use std::sync::Arc;

use leveret_amqp_codec::{BasicProperties, FieldTable};
use leveret_stats::plan::{Level, Plan, Rehearsal, counted};
use leveret_topology::{
    MessageAttributes, Permission, Publication, QueueInfo, Resource, Topology, VHost,
    check_exclusive_access,
};
use serde_json::{Value, json};

use crate::call::Call;
use crate::json;
use crate::reply::{Failure, Reply, Result};
use crate::waiting::Peek;

/// The messages of a `get` that its plan examines, and the bytes of each by which it knows them.
const EXAMINED_MAX: u64 = 1000;
const EXAMINED_BYTES: usize = 8000;
/// The messages that a plan shows.
const SHOWN_MAX: usize = 5;

/// How a `get` settles its messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Settlement {
    Ack,
    Reject,
    Requeue,
}

struct Headers<'a>(&'a BasicProperties);

impl MessageAttributes for Headers<'_> {
    fn headers(&self) -> Option<&FieldTable> {
        self.0.headers.as_ref()
    }
}

fn route(
    topology: &Topology,
    (vhost, exchange): (&str, &str),
    key: &[u8],
    properties: &BasicProperties,
) -> Vec<Arc<QueueInfo>> {
    let message = Publication {
        routing_keys: &[key],
        attributes: &Headers(properties),
    };
    let mut queues = Vec::new();
    let routed = topology.route(vhost, exchange, &message, &mut queues);
    routed.map_or_else(|_| Vec::new(), |_| queues)
}

/// The plan of a `get` of up to `count` messages. Its reply has the first of them.
pub(super) fn plan_get(
    call: &Call,
    rehearsal: &dyn Rehearsal,
    settlement: Settlement,
    count: u64,
) -> Result {
    call.enter(call.vhost())?;
    let queue = {
        let (topology, actor) = (call.topology(), call.caller.actor());
        let resource = Resource::queue(call.vhost(), call.param("queue"));
        let allowed = topology.check_permission(&actor, resource, Permission::Read);
        allowed.map_err(|refusal| Failure::not_authorised(refusal.text))?;
        Arc::clone(topology.expect_queue(call.vhost(), call.param("queue"))?)
    };
    check_exclusive_access(&queue, None)?;
    queue.check_consumable()?;
    let peek = Peek {
        skip: 0,
        count: count.min(EXAMINED_MAX) as usize,
        truncate: EXAMINED_BYTES,
        auto: true,
    };
    let head = call.api.messages.peek(&queue, &peek);
    let mut head =
        head.ok_or_else(|| Failure::new(503, "service_unavailable", "the queue has no leader"))?;
    let ready = head
        .first()
        .map_or(0, |first| first["message_count"].as_u64().unwrap_or(0) + 1);
    let taken = ready.min(count);
    let unroutable = unroutable(&call.topology(), &queue, &head);
    rehearsal.note(&mut |plan| {
        plan.harm.name(queue.id.0);
        if !describe(plan, &queue, settlement, taken, unroutable) {
            return;
        }
        plan.harm.count("taken", Some(taken));
        for message in &head {
            let content = ["routing_key", "properties", "payload", "payload_bytes"];
            plan.harm
                .count(content.map(|field| message[field].to_string()), Some(1));
        }
    });
    head.truncate(SHOWN_MAX);
    Ok(Reply::Json(json!({"messages": head})))
}

/// The number of these messages that the queue's dead-letter exchange would route to no queue.
fn unroutable(topology: &Topology, queue: &QueueInfo, messages: &[Value]) -> u64 {
    let Some(exchange) = &queue.settings.dead_letter_exchange else {
        return 0;
    };
    let is_unroutable = |message: &&Value| {
        let own = message["routing_key"]
            .as_str()
            .unwrap_or_default()
            .as_bytes();
        let key = queue.settings.dead_letter_routing_key.as_ref();
        let properties = json::properties(&message["properties"]).unwrap_or_default();
        route(
            topology,
            (&queue.vhost, exchange),
            key.map_or(own, |key| key.as_bytes()),
            &properties,
        )
        .is_empty()
    };
    messages.iter().filter(is_unroutable).count() as u64
}

/// Says what becomes of the messages. Returns whether that can harm them.
fn describe(
    plan: &mut Plan,
    queue: &QueueInfo,
    settlement: Settlement,
    taken: u64,
    unroutable: u64,
) -> bool {
    let messages = counted(taken, "message");
    let exchange = queue.settings.dead_letter_exchange.as_deref();
    let exchange = exchange.map(|name| if name.is_empty() { "amq.default" } else { name });
    let text = match (settlement, exchange, queue.settings.delivery_limit) {
        (Settlement::Requeue, _, None) => return false,
        (Settlement::Ack, ..) => format!("This deletes {messages}."),
        (Settlement::Reject, None, _) => {
            format!("This deletes {messages}, because the queue has no dead-letter exchange.")
        }
        (Settlement::Reject, Some(exchange), _) if unroutable == 0 => {
            format!("This dead-letters {messages} to {exchange}.")
        }
        (Settlement::Reject, Some(exchange), _) => {
            let fate = if queue.keeps_dead_letters() {
                "stuck in the queue"
            } else {
                "lost"
            };
            let unroutable = counted(unroutable, "message");
            plan.harm.name(fate);
            format!(
                "This rejects {messages}, and leaves {unroutable} {fate}, because the dead-letter exchange {exchange} has no queue for that routing key."
            )
        }
        (Settlement::Requeue, exchange, Some(limit)) => {
            let fate = match exchange {
                None if queue.keeps_exhausted() => "stuck in the queue".to_owned(),
                None => "deleted".to_owned(),
                Some(_) if unroutable > 0 && queue.keeps_dead_letters() => {
                    "stuck in the queue".to_owned()
                }
                Some(_) if unroutable > 0 => "lost".to_owned(),
                Some(exchange) => format!("dead-lettered to {exchange}"),
            };
            format!(
                "This counts as a delivery. A message over the delivery limit of {limit} is {fate}."
            )
        }
    };
    if settlement != Settlement::Requeue {
        plan.totals.dropped_messages += taken;
    }
    plan.say(Level::Harm, text);
    true
}

/// Finds out from the counters of its queues whether a publish is dropped as a duplicate.
pub(super) struct DuplicateWatch {
    queues: Vec<Arc<QueueInfo>>,
    before: Vec<leveret_stats::DedupReport>,
}

impl DuplicateWatch {
    /// Call it before the publish. `None` if the virtual host deduplicates nothing.
    pub fn start(call: &Call, key: &[u8], properties: &BasicProperties) -> Option<DuplicateWatch> {
        let topology = call.topology();
        topology
            .vhost(call.vhost())
            .filter(|vhost| VHost::deduplicates(vhost))?;
        let queues = route(
            &topology,
            (call.vhost(), call.exchange("exchange")),
            key,
            properties,
        );
        drop(topology);
        let before = call.api.messages.dedup_reports(call.vhost());
        Some(DuplicateWatch { queues, before })
    }

    /// The queues that have dropped a duplicate since the start, and whether it was certainly this
    /// publish. It may have been another client's if the queue has also stored a new key.
    pub fn finish(self, call: &Call) -> Value {
        let after = call.api.messages.dedup_reports(call.vhost());
        let own = after
            .iter()
            .filter(|set| self.queues.iter().any(|queue| *queue.name == *set.queue));
        let dropped = own.filter_map(|set| {
            let mut before = self.before.iter();
            let before = before.find(|old| {
                (&old.queue, &old.by, &old.exchange) == (&set.queue, &set.by, &set.exchange)
            })?;
            let is_certain = set.keys + set.evicted <= before.keys + before.evicted;
            (set.duplicates > before.duplicates)
                .then(|| json!({"queue": set.queue, "certain": is_certain}))
        });
        dropped.collect()
    }
}
