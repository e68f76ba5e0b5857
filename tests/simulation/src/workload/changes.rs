//! Changes the routes while messages flow: policies, bindings and purges.

use leveret_amqp_codec::method::QueuePurge;

use super::connection::{Connection, Result};
use super::features::Feature;
use super::methods::{short, unbind};
use super::topology::{Inlet, QueueIndex, Stage, VHOST, queue_name};
use super::{Context, declare, jobs, lifetimes};
use crate::checks::Period;

pub(super) async fn run(cx: Context) {
    while !cx.world.has_faults_ended() {
        cx.world.sleep(cx.between(1, cx.longest_pause_ms())).await;
        let id = cx.between(0, cx.topology().queues.len() as u64 - 1) as usize;
        jobs::search_and_delete(&cx, id).await;
        let result = change(&cx, id).await;
        cx.recover(cx.topology().locate(id).0, result).await;
    }
}

/// Sets the policies under which every message can reach its queue.
pub(super) async fn set_last_policies(cx: &Context) {
    for (id, queue) in cx.topology().queues.iter().enumerate() {
        let (last, deadline) = (queue.policies.len() - 1, cx.deadline());
        while last > 0
            && let Err(error) = declare::set_policy(cx, id, last).await
        {
            deadline.pause(error.to_string()).await;
        }
    }
}

async fn change(cx: &Context, id: QueueIndex) -> Result<()> {
    let queue = &cx.topology().queues[id];
    let is_bound = matches!(queue.inlet, Inlet::Exchange(_) | Inlet::Delayed);
    if is_bound
        && cx.uses(
            Feature::Rebinding,
            if queue.outlet.is_some() { 6 } else { 3 },
        )
    {
        rebind(cx, id).await
    } else if queue.policies.len() > 1 && !cx.one_in(4) {
        let policy = cx.between(0, queue.policies.len() as u64 - 1);
        declare::set_policy(cx, id, policy as usize).await
    } else if !queue.is_stream() && cx.uses(Feature::Purges, 10) {
        purge(cx, id).await
    } else if !queue.is_stream() && cx.uses(Feature::Plans, 6) {
        super::plans::purge(cx, id).await;
        Ok(())
    } else {
        Ok(())
    }
}

async fn purge(cx: &Context, id: QueueIndex) -> Result<()> {
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    let period = Period::open(&mut cx.history().purges, Stage::Queue(id), cx.now());
    let purge = QueuePurge {
        queue: short(&queue_name(id)),
        ..Default::default()
    };
    connection.call(purge).await?;
    cx.history().purges[period].until_ms = cx.now();
    Ok(())
}

/// Removes a queue's binding for a while.
async fn rebind(cx: &Context, id: QueueIndex) -> Result<()> {
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    let period = Period::open(&mut cx.history().absences, Stage::Queue(id), cx.now());
    let exchange = cx.topology().inlet_address(id).exchange;
    let result = connection.call(unbind(&queue_name(id), &exchange)).await;
    cx.world.sleep(cx.skewed(10, 3000)).await;
    if result.is_err() {
        lifetimes::await_late_commands(cx).await;
    }
    lifetimes::restore(cx, id).await;
    cx.history().absences[period].until_ms = cx.now();
    Ok(())
}
