//! Purges and deletes queues by a plan: a dry run, a pause, and the request with the plan's token.

use std::ops::RangeInclusive;

use super::Context;
use super::topology::{QueueIndex, Stage, queue_name};
use crate::checks::Period;
use crate::operator::{ctl, plan_of};

/// Makes a plan, and lets clients work while its user reads it. Returns its token and its time.
async fn plan(
    cx: &Context,
    command: &str,
    id: QueueIndex,
) -> Option<(String, RangeInclusive<u64>)> {
    let asked_ms = cx.now();
    let token = plan_of(&cx.world, cx.any_node(), &[command, &queue_name(id)]).await;
    let planned_ms = asked_ms..=cx.now();
    cx.world.sleep(cx.skewed(1, 500)).await;
    Some((token.ok()?, planned_ms))
}

/// Runs the confirmed request, and returns the time until which it may have removed messages.
async fn confirm(cx: &Context, command: &str, id: QueueIndex, token: &str) -> u64 {
    let words = [command, &queue_name(id), "--plan", token];
    match ctl(&cx.world, cx.any_node(), &words).await {
        Ok(_) => cx.now(),
        Err(error) if error.contains("nothing was changed") => 0,
        Err(_) => u64::MAX,
    }
}

pub(super) async fn purge(cx: &Context, id: QueueIndex) {
    let Some((token, planned_ms)) = plan(cx, "purge_queue", id).await else {
        return;
    };
    let period = Period::open(&mut cx.history().purges, Stage::Queue(id), cx.now());
    cx.history().reserved.insert(id);
    // The plan of a queue without a leader has no last message.
    if !token.ends_with(&format!("{:x}", u64::MAX)) {
        cx.history().plans.insert(period, planned_ms);
    }
    let until_ms = confirm(cx, "purge_queue", id, &token).await;
    cx.history().purges[period].until_ms = until_ms;
}

pub(super) async fn delete(cx: &Context, id: QueueIndex) {
    let Some((token, _)) = plan(cx, "delete_queue", id).await else {
        return;
    };
    let period = Period::open(&mut cx.history().deletes, Stage::Queue(id), cx.now());
    let until_ms = confirm(cx, "delete_queue", id, &token).await;
    cx.history().deletes[period].until_ms = until_ms;
}
