//! Deletes queues and upstream exchanges while messages flow, and declares again what is gone.

use leveret_amqp_codec::method::{ExchangeDelete, QueueDelete};

use super::connection::{Connection, Result};
use super::features::Feature;
use super::methods::short;
use super::topology::{Entry, QueueIndex, Stage, UPSTREAM_VHOST, VHOST, queue_name};
use super::{Context, declare};
use crate::checks::{Check, Faults, Period, ledger};
use crate::logs::first_member_ms;

/// Declares the queue again some time after each of its deletions. It never ends.
pub(super) async fn keep(cx: Context, id: QueueIndex) {
    for count in 0..usize::MAX {
        let deleted_ms = || ledger::with(|it| it.deletions_ms(Stage::Queue(id)).nth(count));
        let is_deleted = || deleted_ms().is_some();
        cx.world.wait_until(u64::MAX, is_deleted).await;
        let from_ms = deleted_ms().expect("a deletion");
        let period = Period::open(&mut cx.history().absences, Stage::Queue(id), from_ms);
        cx.world.sleep(cx.skewed(10, 2000)).await;
        restore(&cx, id).await;
        // A node may still have the queue while a client's delete awaits its reply.
        let is_back = || ledger::with(|it| it.is_declared_since(Stage::Queue(id), from_ms));
        let is_requested =
            |it: &Period| it.stage == Stage::Queue(id) && it.overlaps(from_ms, from_ms);
        if !cx.history().deletes.iter().any(is_requested) && !is_back_after_crash(&cx, from_ms) {
            Check::EndIsFinal.enforce(is_back(), || format!("q{id} ended at {from_ms} ms"));
        }
        while !is_back() && !is_back_after_crash(&cx, from_ms) {
            cx.world.sleep(100).await;
            restore(&cx, id).await;
        }
        // Another client may have declared the queue after the last attempt.
        restore(&cx, id).await;
        end_absence(&cx, id, period, from_ms);
    }
}

/// Like [`keep`], for a queue that a crash of a standalone node has brought back after its deletion.
pub(super) async fn keep_after_crash(cx: Context, id: QueueIndex) {
    let stage = Stage::Queue(id);
    for count in 0..usize::MAX {
        let deleted_ms = || ledger::with(|it| it.deletions_after_return_ms(stage).nth(count));
        (cx.world.wait_until(u64::MAX, || deleted_ms().is_some())).await;
        if let Some(from_ms) = deleted_ms() {
            let period = Period::open(&mut cx.history().absences, stage, from_ms);
            restore(&cx, id).await;
            end_absence(&cx, id, period, from_ms);
        }
    }
}

/// Ends the absence with the index `period` of a queue that is declared again.
pub(super) fn end_absence(cx: &Context, id: QueueIndex, period: usize, from_ms: u64) {
    cx.history().absences[period].until_ms = cx.now();
    // A link copies the queue's binding to the upstream, where it was missing too.
    let (route, chain) = cx.topology().locate(id);
    if id == chain.start && cx.topology().routes[route].entry == Entry::Federated {
        let period = Period::open(&mut cx.history().absences, Stage::Link(route), from_ms);
        watch_link(cx, route, period);
    }
}

/// Whether a standalone node may have ended before it had stored a deletion at `at_ms`.
fn is_back_after_crash(cx: &Context, at_ms: u64) -> bool {
    at_ms < first_member_ms() && cx.world.first_exit_since(at_ms).is_some()
}

/// Declares and binds the queue, with as many attempts as the faults need.
pub(super) async fn restore(cx: &Context, id: QueueIndex) {
    let attempt = async || {
        let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
        declare::bound_queue(&mut connection, cx.topology(), id).await
    };
    let deadline = cx.deadline();
    while let Err(error) = attempt().await {
        deadline.pause(format!("q{id} is missing: {error}")).await;
    }
    let route = cx.topology().locate(id).0;
    let whole_ms = cx.workload.whole_routes.borrow().get(&route).copied();
    if let Some(whole_ms) = whole_ms.filter(|_| declare::may_be_forgotten(cx, id)) {
        declare::note_loss(cx, id, whole_ms);
    }
}

/// Waits until a command that has failed can no longer take effect.
pub(super) async fn await_late_commands(cx: &Context) {
    let is_calm = || Faults::of(&cx.world).is_calm(cx.now(), cx.now());
    cx.world.wait_until(u64::MAX, is_calm).await;
}

/// Deletes queues and upstream exchanges until the faults end.
pub(super) async fn delete(cx: Context) {
    let topology = cx.topology();
    while !cx.world.has_faults_ended() {
        cx.world.sleep(cx.between(1, cx.longest_pause_ms())).await;
        let id = cx.between(0, topology.queues.len() as u64 - 1) as usize;
        let route = topology.locate(id).0;
        if topology.queues[id].is_deleted && cx.uses(Feature::Plans, 4) {
            super::plans::delete(&cx, id).await;
        } else if topology.queues[id].is_deleted {
            let result = delete_queue(&cx, id).await;
            cx.recover(route, result).await;
        } else if topology.routes[route].entry == Entry::Federated
            && cx.uses(Feature::RedeclaredUpstreams, 8)
        {
            redeclare_upstream(&cx, route).await;
        }
    }
}

async fn delete_queue(cx: &Context, id: QueueIndex) -> Result<()> {
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    let period = Period::open(&mut cx.history().deletes, Stage::Queue(id), cx.now());
    let delete = QueueDelete {
        queue: short(&queue_name(id)),
        ..Default::default()
    };
    connection.call(delete).await?;
    cx.history().deletes[period].until_ms = cx.now();
    Ok(())
}

/// Deletes a federated route's exchange on the upstream and declares it again, as a deployment does.
async fn redeclare_upstream(cx: &Context, route: usize) {
    let Ok(mut connection) = Connection::open(cx, cx.any_node(), UPSTREAM_VHOST).await else {
        return;
    };
    let period = Period::open(&mut cx.history().absences, Stage::Link(route), cx.now());
    let delete = ExchangeDelete {
        exchange: short(&cx.topology().route_address(route).exchange),
        ..Default::default()
    };
    if connection.call(delete).await.is_err() {
        await_late_commands(cx).await;
    }
    // A link binds nothing while the route's queues are missing. After the faults, only the final
    // checks declare a forgotten queue again, and they wait for this client.
    let needs_final_checks = || {
        let mut queues = cx.topology().routes[route].queues();
        cx.world.has_faults_ended() && queues.any(|id| declare::may_be_forgotten(cx, id))
    };
    tokio::select! {
        biased;
        () = await_link(cx, route, period) => {}
        _ = cx.world.wait_until(u64::MAX, needs_final_checks) => watch_link(cx, route, period),
    }
}

/// Runs [`await_link`] in the background.
fn watch_link(cx: &Context, route: usize, period: usize) {
    let cx = cx.clone();
    (cx.world.clone()).spawn(async move { await_link(&cx, route, period).await });
}

/// Ends the absence with the index `period` once the route's link reads its upstream.
async fn await_link(cx: &Context, route: usize, period: usize) {
    let deadline = cx.deadline();
    while let Err(error) = declare::upstream(cx, route).await {
        deadline.pause(format!("route {route}: {error}")).await;
    }
    cx.history().absences[period].until_ms = cx.now();
}
