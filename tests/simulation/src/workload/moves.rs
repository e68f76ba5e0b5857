//! Moves queues between groups while their clients work. A move is no disturbance, so every check
//! of a calm period applies to it.

use super::Context;
use super::topology::{Inlet, VHOST, queue_name};
use crate::operator::ctl;

pub(super) async fn run(cx: Context) {
    let longest_ms = cx.longest_pause_ms();
    while !cx.world.has_faults_ended() {
        cx.world.sleep(cx.between(1, longest_ms)).await;
        // Commands overlap, so that a request can cancel the move of an earlier one.
        let command = cx.world.spawn(request(cx.clone()));
        tokio::select! {
            biased;
            () = command => {}
            () = cx.world.sleep(cx.skewed(10, 2000)) => {}
        }
    }
}

async fn request(cx: Context) {
    let run = async |words: &[&str]| ctl(&cx.world, cx.any_node(), words).await;
    let (name, choice) = match cx.between(0, 9) {
        0 => return drop(run(&["rebalance", "all", "--timeout", "5", "--move-queues"]).await),
        // These choices leave any queue as safe as its client assumes.
        1 => return drop(run(&["grow_to_count", "9", "--timeout", "5"]).await),
        2 | 3 => {
            let listed = run(&["list_queues", "-p", VHOST, "name"])
                .await
                .unwrap_or_default();
            let at = cx.between(0, listed.lines().count() as u64) as usize;
            let Some(name) = listed.lines().nth(at) else {
                return;
            };
            (
                name.to_owned(),
                if cx.one_in(2) { "all" } else { "policy" }.to_owned(),
            )
        }
        _ => draw_count(&cx),
    };
    let _ = run(&[
        "set_replicas",
        "-p",
        VHOST,
        &name,
        &choice,
        "--timeout",
        "5",
    ])
    .await;
}

/// Draws a queue of the topology or its delay queue, and its new replicas.
fn draw_count(cx: &Context) -> (String, String) {
    let id = cx.between(0, cx.topology().queues.len() as u64 - 1) as usize;
    let name = match cx.topology().queues[id].inlet == Inlet::Delayed && cx.one_in(2) {
        true => cx.topology().delay_queue_name(id),
        false => queue_name(id),
    };
    let count = match cx.between(0, 3) {
        0 => return (name, "all".to_owned()),
        1 if cx.world.plan().has_single_replicas => 1,
        2 => 5,
        _ => 3,
    };
    let mut history = cx.history();
    let fewest = history.fewest_replicas.entry(id).or_insert(count);
    *fewest = count.min(*fewest);
    (name, count.to_string())
}

/// Every requested move must finish once the faults have ended.
pub(super) async fn await_moves(cx: &Context) {
    let deadline = cx.deadline();
    loop {
        match ctl(
            &cx.world,
            cx.any_node(),
            &["list_queues", "-p", VHOST, "replica_move"],
        )
        .await
        {
            Ok(moves) if moves.trim().is_empty() => return,
            Ok(obstacle) | Err(obstacle) => {
                deadline
                    .pause(format!("queues still move: {}", obstacle.trim()))
                    .await
            }
        }
    }
}
