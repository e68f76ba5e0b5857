//! Findings about queues.

use leveret_calls::{is_celery_control, is_for_notifications};
use leveret_topology::setting::{DELIVERY_LIMIT, MAX_LENGTH, MAX_LENGTH_BYTES};

use super::{agents, policy};
use crate::diagnosis::Severity::{Notice, Serious, Warning};
use crate::diagnosis::{Finding, Kind, Severity};
use crate::facts::{Facts, Node, Presence, Queue, Sample, Scope};
use crate::rank::{Harm, per_hour};
use crate::service::{Step, Tier};
use crate::shell::ctl;
use crate::text::{bytes, counted, duration, quoted, rate, some_of};

/// Less growth than this within the window, in messages, is ordinary variation.
const GROWTH_MIN: u64 = 10;
/// Fewer redeliveries than this within the window are no loop.
const REDELIVERIES_MIN: u64 = 10;
/// Growth is serious if it fills a disk within this many seconds.
const FULL_SOON_S: u64 = 86_400;
/// A window of some minutes says nothing about a time further ahead than this many seconds.
const FORECAST_MAX_S: u64 = 30 * 86_400;

const NOTIFICATIONS_ADVICE: &str = "Start the service that reads these notifications, such as \
    Ceilometer. If you need none, set driver = noop in the services' \
    [oslo_messaging_notifications].";

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    findings.extend(unavailable(facts, scope));
    // A forecast reveals a node's free space.
    let forecast = Forecast::of(facts).filter(|_| scope.nodes);
    for queue in &facts.queues {
        let Some(now) = &queue.now else { continue };
        findings.extend(looping(facts, queue, now));
        let blame = |finding: Finding| finding.because(top_publisher(facts, scope, queue));
        if let Some(full) = full(facts, queue, now) {
            findings.push(blame(full));
            continue;
        }
        // The operator has chosen to let an unread queue drop its oldest messages.
        let is_capped = queue.bounded
            && (queue.readers() == 0 || queue.stream)
            && queue
                .operator_policy
                .as_ref()
                .is_some_and(|it| *it == policy::name_for(queue));
        // Another finding has the cause of the backlog.
        let is_explained = facts.stuck_dead_letters.contains_key(&queue.id)
            || facts.held_vhosts.contains(&queue.vhost);
        if is_capped || is_explained {
            continue;
        }
        let growing = growing(facts, queue, forecast.as_ref());
        findings.extend(discarding(facts, queue).map(blame));
        let unread = unread(facts, queue, now);
        let unread = unread.filter(|_| agents::departure(facts, queue).is_none());
        // Every restart of an OpenStack service leaves queues that grow until they expire.
        let is_stale = unread.as_ref().is_some_and(|f| f.kind == Kind::StaleQueue);
        let growing = growing.filter(|_| !(is_stale && queue.bounded));
        // The finding about growth already says that the queue has no consumer. The absence of an
        // RPC service is more than growth.
        let is_said = growing.is_some() && !agents::is_topic(facts, queue);
        findings.extend(unread.filter(|f| !is_said || f.kind != Kind::NoConsumer));
        findings.extend(growing.map(blame));
    }
}

/// Whether the queue got messages within the window.
pub(super) fn has_publishes(queue: &Queue) -> bool {
    let samples = queue.past.zip(queue.now);
    samples.is_some_and(|([start, _], now)| now.published > start.published)
}

/// Whether it is normal for OpenStack that nothing reads this queue.
fn is_routinely_unread(queue: &Queue) -> bool {
    queue.readers() == 0 && (is_for_notifications(&queue.name) || is_per_process(&queue.name))
}

/// The queue's consumers, and the clients that poll it.
fn readers(queue: &Queue) -> String {
    let consumers = counted(queue.consumers.into(), "consumer");
    let pollers = counted(queue.pollers.into(), "polling client");
    match (queue.consumers, queue.pollers) {
        (_, 0) => consumers,
        (0, _) => pollers,
        _ => format!("{consumers} and {pollers}"),
    }
}

pub(super) fn name(queue: &Queue) -> String {
    format!("{} in vhost {}", quoted(&queue.name), quoted(&queue.vhost))
}

pub(super) fn about(queue: &Queue, kind: Kind, severity: Severity, predicate: &str) -> Finding {
    let mut finding = Finding::new(kind, severity, format!("Queue {}", name(queue)), predicate);
    finding.vhost = Some(queue.vhost.clone());
    finding.queue = Some(queue.name.clone());
    finding
}

/// A command in the queue's virtual host.
pub(super) fn within(queue: &Queue, command: &str, args: &[&str]) -> Option<String> {
    ctl(command, Some(("vhost", &queue.vhost)), args)
}

fn top_publisher(facts: &Facts, scope: &Scope, queue: &Queue) -> Option<String> {
    let top = facts.top_publishers.get(&queue.id)?;
    let client = top
        .client
        .as_deref()
        .map(|name| format!(" ({})", quoted(name)));
    scope
        .user
        .as_ref()
        .is_none_or(|user| *user == top.user)
        .then(|| {
            format!(
                "Its busiest publisher is connection {}{} of user {}, with {}.",
                top.connection,
                client.unwrap_or_default(),
                quoted(&top.user),
                counted(top.messages, "message")
            )
        })
}

/// The advice for a queue that further consumers would not drain faster.
fn bottleneck(facts: &Facts, queue: &Queue) -> Option<&'static str> {
    let id = &queue.id;
    Some(match () {
        () if facts.paused_queues.contains(id) => "Resume its deliveries, which are paused.",
        () if queue.readers() == 0 => return None,
        () if facts.failing_keys.contains_key(id) => "Fix the message that blocks one of its keys.",
        () if facts.delivery_rates.contains_key(id) => {
            "Raise its delivery rate. More consumers help only below that rate."
        }
        () if facts.single_consumer_queues.contains(id) => {
            "Speed up its single active consumer, or spread the messages over several queues."
        }
        () => return None,
    })
}

fn discarding(facts: &Facts, queue: &Queue) -> Option<Finding> {
    let discards = facts.symptoms.get(&queue.id)?.discards?;
    // Every restart of an OpenStack service leaves such queues, and no process wants their messages.
    let is_abandoned =
        queue.readers() == 0 && (is_per_process(&queue.name) || is_celery_control(&queue.name));
    if queue.stream || is_abandoned || facts.dead_lettering_queues.contains(&queue.id) {
        return None;
    }
    let advice = bottleneck(facts, queue).unwrap_or(match queue.readers() {
        0 if is_for_notifications(&queue.name) => NOTIFICATIONS_ADVICE,
        0 => "Start its consumer.",
        _ => "Check its consumers, add more, or raise the TTL or the length limit.",
    });
    let evidence = format!(
        "In the last {}: {} expired, {} dropped at its length limit. It has {}.",
        duration(discards.age_ms.div_ceil(1000).max(1)),
        discards.expired,
        discards.dropped,
        readers(queue)
    );
    let advice = format!("{advice} A dead-letter exchange would keep such messages.");
    let is_routine = is_routinely_unread(queue);
    let mut finding = about(
        queue,
        Kind::MessagesDiscarded,
        if is_routine { Notice } else { Warning },
        "discards messages unread",
    )
    .because(evidence)
    .fix(advice, within(queue, "queue_activity", &[&queue.name]));
    if is_routine {
        finding.harm = Harm::Routine;
    }
    // A run can have lasted for days, so its rate ranks it and not its total.
    Some(finding.weighing(per_hour(
        discards.expired + discards.dropped,
        discards.age_ms,
    )))
}

fn unavailable(facts: &Facts, scope: &Scope) -> Option<Finding> {
    let queues = facts.queues.iter();
    let queues = queues.filter(|queue| queue.is_unavailable());
    let first = queues.clone().next()?;
    let count = queues.clone().count() as u64;
    let predicate = if count == 1 {
        "has no leader"
    } else {
        "have no leader"
    };
    let finding = Finding::new(
        Kind::QueuesUnavailable,
        Serious,
        counted(count, "queue"),
        predicate,
    )
    .because(format!("{}.", some_of(queues.clone().map(name))))
    .because(super::groups::missing_nodes(facts, queues).filter(|_| scope.nodes))
    .fix(
        "Their clients wait until a majority of the replicas elects a leader. A failover takes \
         about a second. If this lasts longer, start the nodes that are down.",
        within(first, "list_unresponsive_queues", &[]),
    );
    Some(finding)
}

/// The growth of a queue that grew in both halves of the window.
struct Growth {
    start: Sample,
    now: Sample,
    bytes_per_s: f64,
}

impl Growth {
    fn of(facts: &Facts, queue: &Queue) -> Option<Growth> {
        let ([start, middle], now) = (queue.past?, queue.now?);
        let is_steady = start.length() < middle.length() && middle.length() < now.length();
        if !is_steady || now.length() - start.length() < GROWTH_MIN {
            return None;
        }
        let mean_bytes = (queue.ready_bytes + queue.unacked_bytes) as f64 / now.length() as f64;
        let grown = (now.length() - start.length()) as f64;
        let bytes_per_s = grown * mean_bytes * 1000.0 / facts.past_age_ms?.max(1) as f64;
        Some(Growth {
            start,
            now,
            bytes_per_s,
        })
    }
}

/// When the queues without a limit fill the first disk.
struct Forecast<'a> {
    node: &'a Node,
    /// The growth of all such queues that the node stores.
    bytes_per_s: f64,
    full_in_s: u64,
}

impl<'a> Forecast<'a> {
    fn of(facts: &'a Facts) -> Option<Forecast<'a>> {
        let unbounded = facts.queues.iter().filter(|queue| !queue.bounded);
        let growth = |queue: &'a Queue| Some((queue, Growth::of(facts, queue)?.bytes_per_s));
        let growing: Vec<(&Queue, f64)> = unbounded.filter_map(growth).collect();
        let forecast = |node: &'a Node| {
            let stores = |queue: &Queue| {
                let group = facts.groups.get(&queue.group);
                group.is_none_or(|group| group.voters.contains(&node.name))
            };
            let stored = growing.iter().filter(|(queue, _)| stores(queue));
            let bytes_per_s: f64 = stored.map(|(_, bytes_per_s)| bytes_per_s).sum();
            // The sum counts a message once for each queue, but the disk stores it once.
            let service = facts.services.get(&node.name);
            let written = service.and_then(|it| it.written_bytes_per_s);
            let bytes_per_s = written.map_or(bytes_per_s, |it| bytes_per_s.min(it as f64));
            let spare = node.disk_free.now.saturating_sub(node.disk_free.limit);
            (node.presence == Presence::Running && bytes_per_s > 0.0).then(|| Forecast {
                node,
                bytes_per_s,
                full_in_s: (spare as f64 / bytes_per_s) as u64,
            })
        };
        let forecasts = facts.nodes.iter().filter_map(forecast);
        let forecasts = forecasts.filter(|forecast| forecast.full_in_s <= FORECAST_MAX_S);
        forecasts.min_by_key(|forecast| forecast.full_in_s)
    }
}

fn growing(facts: &Facts, queue: &Queue, forecast: Option<&Forecast<'_>>) -> Option<Finding> {
    let Growth {
        start,
        now,
        bytes_per_s,
    } = Growth::of(facts, queue)?;
    let forecast = forecast.filter(|_| !queue.bounded);
    let is_urgent = forecast.is_some_and(|forecast| forecast.full_in_s < FULL_SOON_S);
    // A stream grows by design.
    if queue.stream && !is_urgent {
        return None;
    }
    // A trickle of notifications is not what fills the disk.
    let is_minor = forecast.is_some_and(|forecast| bytes_per_s < forecast.bytes_per_s / 10.0);
    let severity = if is_routinely_unread(queue) && (!is_urgent || is_minor) {
        Notice
    } else if is_urgent {
        Serious
    } else {
        Warning
    };
    let finding = about(queue, Kind::QueueGrowing, severity, "keeps growing")
        .because(format!(
            "It went from {} to {} messages in {} s ({}): {} published, {} consumed, {}.",
            start.length(),
            now.length(),
            facts.past_age_ms? / 1000,
            rate(bytes_per_s),
            now.published.saturating_sub(start.published),
            now.consumed.saturating_sub(start.consumed),
            readers(queue),
        ))
        .because(forecast.map(|forecast| {
            let (node, rate) = (&forecast.node.name, rate(forecast.bytes_per_s));
            match forecast.full_in_s {
                0 => format!("The free disk space of {node} has fallen to its limit."),
                left_s => format!(
                    "At {rate} for all growing queues, the disk of {node} is full in {}.",
                    duration(left_s)
                ),
            }
        }))
        .weighing(bytes_per_s as u64);
    // A length limit does not count unacknowledged messages.
    let is_unacked = now.ready <= start.ready;
    let advice = match bottleneck(facts, queue) {
        _ if queue.stream => {
            "Add disk space, or slow its publishers down. A retention would delete its oldest \
             messages, also unread ones."
        }
        _ if is_unacked => {
            "Its consumers hold these messages without acknowledging them. Make them acknowledge, \
             and set a prefetch count."
        }
        Some(advice) => advice,
        None if queue.bounded => "Add consumers before the queue reaches its length limit or TTL.",
        None if is_for_notifications(&queue.name) && queue.readers() == 0 => NOTIFICATIONS_ADVICE,
        None => "Start its consumers, or add more.",
    };
    // No advice names a limit. One drops messages, or rejects publishes, which oslo.messaging
    // repeats without end.
    Some(finding.fix(advice, within(queue, "list_consumers", &[])))
}

/// Whether the name is that of a queue which oslo.messaging creates for one process.
pub(super) fn is_per_process(name: &str) -> bool {
    name.contains("_fanout_") || name.starts_with("reply_")
}

fn unread(facts: &Facts, queue: &Queue, now: &Sample) -> Option<Finding> {
    // Unacknowledged messages show a busy client, which polls or has cancelled its consumer.
    let is_read = queue.consumers > 0 || now.unacked > 0;
    if queue.stream || is_read || now.ready == 0 || is_celery_control(&queue.name) {
        return None;
    }
    let start = queue.past.map(|[start, _]| start);
    // A client polls the queue with basic.get, or its consumer has only just left.
    if start.is_some_and(|start| now.delivered > start.delivered) {
        return None;
    }
    let has_lasted = start.is_some_and(|start| start.ready > 0);
    if queue.pollers > 0 || queue.was_polled && !has_lasted {
        return has_lasted.then(|| unfetched(facts, queue, now));
    }
    let is_wanted = has_publishes(queue) && !is_routinely_unread(queue);
    let severity = if !has_lasted || is_routinely_unread(queue) {
        Notice
    } else if is_wanted && agents::is_topic(facts, queue) {
        Serious
    } else {
        Warning
    };
    let (kind, predicate, advice) = if is_for_notifications(&queue.name) {
        (
            Kind::UnreadNotifications,
            "collects notifications that nothing reads",
            NOTIFICATIONS_ADVICE,
        )
    } else if is_per_process(&queue.name) {
        (
            Kind::StaleQueue,
            "belongs to an OpenStack process that has disconnected",
            "That is normal after a restart of the process. If it was not restarted, check in its \
             log why it does not reconnect.",
        )
    } else {
        (
            Kind::NoConsumer,
            "has messages and no consumer",
            if queue.was_polled {
                "Clients have polled it with basic.get, but none of them is connected now. Unless \
                 they connect only to poll, start them."
            } else {
                "Start its consumer."
            },
        )
    };
    let messages = counted(now.ready, "message");
    // Publishers may still need any other queue and its bindings.
    let (loss, verb) = match kind {
        Kind::StaleQueue => (
            format!("deletes the queue and its {messages}"),
            "delete_queue --if-unused",
        ),
        _ => (format!("deletes the queue's {messages}"), "purge_queue"),
    };
    // A worker that connects for each poll may just be busy.
    let discard = within(queue, verb, &[&queue.name]).filter(|_| !queue.was_polled);
    let mut finding = about(queue, kind, severity, predicate)
        .fix(
            advice,
            within(queue, "list_queues name messages consumers", &[]),
        )
        .or_destroy(&loss, discard);
    if is_wanted {
        finding.harm = Harm::SomeClients;
    }
    let waiting = format!(
        "Waiting: {} ({}), with no consumer.",
        counted(now.ready, "message"),
        bytes(queue.ready_bytes)
    );
    let idle = has_lasted.then(|| format!("None was delivered in the last {} s.", facts.window_s));
    Some(finding.because(waiting).because(idle).weighing(now.ready))
}

/// A queue whose polling clients are connected, and have fetched nothing within the window.
fn unfetched(facts: &Facts, queue: &Queue, now: &Sample) -> Finding {
    let predicate = "has messages that its polling clients have not fetched yet";
    about(queue, Kind::QueueStalled, Notice, predicate)
        .because(format!(
            "It has {} and {}. None was fetched in the last {} s.",
            counted(now.ready, "ready message"),
            readers(queue),
            facts.window_s
        ))
        .fix(
            "That is normal if the clients are busy, or poll less often. Otherwise check whether \
             they hang, or start more of them.",
            within(queue, "queue_activity", &[&queue.name]),
        )
        .weighing(now.ready)
}

fn full(facts: &Facts, queue: &Queue, now: &Sample) -> Option<Finding> {
    // A publish is rejected if it would exceed the limit, so the bytes stop short of it.
    let next_bytes = queue.ready_bytes + queue.ready_bytes / now.ready.max(1);
    let (limit, key, most, used) = match queue.rejects_at {
        (Some(most), _) if now.ready >= most => {
            (counted(most, "message"), MAX_LENGTH.key, most, now.ready)
        }
        (_, Some(most)) if next_bytes > most => {
            (bytes(most), MAX_LENGTH_BYTES.key, most, next_bytes)
        }
        _ => return None,
    };
    let mut refusals = facts.services.values().flat_map(|it| &it.refusals);
    let has_nacks = refusals.any(|it| it.step == Step::Publish && it.vhost == queue.vhost);
    let severity = if has_nacks { Serious } else { Warning };
    let finding = about(
        queue,
        Kind::QueueFull,
        severity,
        "is full and rejects publishes",
    )
    .because(format!(
        "It has {} ({}) and {}. Its limit is {limit}.",
        counted(now.ready, "ready message"),
        bytes(queue.ready_bytes),
        readers(queue)
    ))
    .weighing(now.ready);
    let advice = bottleneck(facts, queue).unwrap_or("Add consumers.");
    Some(
        match policy::raise(facts, queue, key, most, used.max(1).saturating_mul(2)) {
            raise @ Some(_) => finding.fix(
                format!("{advice} Meanwhile, this command doubles the queue's limit."),
                raise,
            ),
            None => finding.fix(
                format!(
                    "{advice} The limit is an argument of the queue, which no policy can raise."
                ),
                within(queue, "list_consumers", &[]),
            ),
        },
    )
}

fn looping(facts: &Facts, queue: &Queue, now: &Sample) -> Option<Finding> {
    let [start, middle] = queue.past?;
    let is_steady = start.redelivered < middle.redelivered && middle.redelivered < now.redelivered;
    let redelivered = now.redelivered.saturating_sub(start.redelivered);
    let consumed = now.consumed.saturating_sub(start.consumed);
    // After a consumer's crash each message is redelivered once and then consumed.
    if !is_steady || redelivered < REDELIVERIES_MIN || redelivered / 2 < consumed {
        return None;
    }
    let predicate = "delivers the same messages again and again";
    let finding = about(queue, Kind::RedeliveryLoop, Warning, predicate)
        .because(format!(
            "In {} s it redelivered {}, and {consumed} were consumed.",
            facts.past_age_ms? / 1000,
            counted(redelivered, "message")
        ))
        .weighing(redelivered);
    let advice = "Fix its consumer, or make it reject such a message without requeueing it. \
                  If the log shows consumer timeouts, raise the timeout.";
    let finding = finding.fix(advice, within(queue, "list_consumers", &[]));
    Some(or_limit_deliveries(finding, facts, queue))
}

/// Adds the way to set a failing message aside. Only a quorum queue has a delivery limit, and it
/// would drop the message without a dead-letter exchange.
pub(super) fn or_limit_deliveries(mut finding: Finding, facts: &Facts, queue: &Queue) -> Finding {
    if !queue.quorum {
        return finding;
    }
    if !facts.keeping_queues.contains(&queue.id) {
        finding.advice += " With a dead-letter exchange and the strategy at-least-once, a delivery \
                           limit can set such a message aside.";
        return finding;
    }
    let limit = policy::set(facts, queue, Tier::Operator, DELIVERY_LIMIT.key, 20);
    finding.or_destroy("dead-letters a message after 20 deliveries", limit)
}
