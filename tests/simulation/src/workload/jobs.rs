//! Uses the message tools on the queues of the routes, while messages flow.

use serde_json::{Value, json};

use super::Context;
use super::features::Feature;
use super::topology::{Inlet, QueueIndex, Stage, VHOST, queue_name};
use crate::checks::Period;
use crate::operator::message_tool;

/// Runs a job to its end. Returns its state, or `None` if a fault keeps that unknown.
async fn run_job(cx: &Context, queue: &str, order: Value) -> Option<Value> {
    let node = cx.any_node();
    let call = async |operation, data| {
        let reply = message_tool(&cx.world, node, (VHOST, queue), operation, data);
        reply.await.ok()
    };
    let (mut job, deadline) = (call("start", order).await?, cx.deadline());
    while job["ended_at"].is_null() {
        deadline.pause(format!("a job on {queue} runs")).await;
        job = call("job", job["id"].clone()).await?;
    }
    Some(job)
}

/// Whether a job has finished all its batches. It still fails if consumers have kept matches.
fn has_finished(job: &Value) -> bool {
    job["state"] == "done" || job["left"].as_u64() > Some(0)
}

/// Moves the messages of a queue to the next one of its chain, until the faults end.
pub(super) async fn move_messages(cx: Context, id: QueueIndex) {
    let next = cx.topology().inlet_address(id + 1);
    let destination = if next.exchange.is_empty() {
        json!({"queue": next.key})
    } else if cx.topology().queues[id].keeps_routing_keys {
        json!({"exchange": next.exchange})
    } else {
        json!({"exchange": next.exchange, "routing_key": next.key})
    };
    cx.history().reserved.insert(id);
    while !cx.world.has_faults_ended() {
        cx.world.sleep(cx.between(1, cx.longest_pause_ms())).await;
        let (limit, rate) = (cx.skewed(1, 200), cx.skewed(50, 100_000));
        let order =
            json!({"action": "move", "destination": destination, "limit": limit, "rate": rate});
        let from_ms = cx.now();
        let job = run_job(&cx, &queue_name(id), order).await;
        if job.as_ref().is_none_or(|job| !has_finished(job)) {
            let until_ms = job.map_or(u64::MAX, |_| cx.now());
            cx.history().failed_moves.push(Period {
                stage: Stage::Queue(id),
                from_ms,
                until_ms,
            });
        }
    }
}

/// Searches a queue or its delays, which must change nothing, and deletes a few messages. A fault
/// may fail any request.
pub(super) async fn search_and_delete(cx: &Context, id: QueueIndex) {
    let queue = &cx.topology().queues[id];
    let (name, stage) = if queue.inlet == Inlet::Delayed && cx.one_in(2) {
        (cx.topology().delay_queue_name(id), Stage::Inlet(id))
    } else {
        (queue_name(id), Stage::Queue(id))
    };
    if cx.uses(Feature::MessageSearches, 2) {
        let operation = ["search", "summary", "unacked"][cx.between(0, 2) as usize];
        let query = json!({"limit": 5, "truncate": 16});
        let _ = message_tool(&cx.world, cx.any_node(), (VHOST, &name), operation, query).await;
    }
    if !queue.is_stream() && cx.uses(Feature::MessageDeletes, 8) {
        let filter = json!({"newer_than_ms": cx.skewed(10, 10_000)});
        let mut order = json!({"action": "delete", "limit": cx.between(1, 9), "filter": filter});
        let mut planned_ms = None;
        if cx.uses(Feature::Plans, 2) {
            let asked_ms = cx.now();
            order["dry_run"] = true.into();
            let Some(mut plan) = run_job(cx, &name, order.clone()).await else {
                return;
            };
            order["dry_run"] = false.into();
            order["plan"] = plan["plan"].take();
            planned_ms = order["plan"].is_string().then(|| asked_ms..=cx.now());
            cx.world.sleep(cx.skewed(1, 500)).await;
        }
        let period = Period::open(&mut cx.history().purges, stage, cx.now());
        cx.history().reserved.insert(id);
        cx.history()
            .plans
            .extend(planned_ms.map(|time| (period, time)));
        let job = run_job(cx, &name, order).await;
        if job.is_some_and(|job| has_finished(&job)) {
            cx.history().purges[period].until_ms = cx.now();
        }
    }
}
