//! Moves queues between groups while their clients work. A move is no disturbance, so every check
//! of a calm period applies to it.

use leveret_amqp_codec::method::QueueDeclare;

use super::Context;
use super::connection::{Connection, Result};
use super::methods::short;
use super::topology::{Address, Inlet, VHOST, queue_name};
use crate::checks::Check;
use crate::operator::ctl;
use crate::world::Stored;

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
        4..=6 => return change_policy(&cx).await,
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

/// Uses an operator policy, which leaves the queue's other rules alone.
async fn change_policy(cx: &Context) {
    let (name, count) = draw_count(cx);
    let (pattern, keys) = (
        format!("^{name}$"),
        format!(r#"{{"target-group-size":{count}}}"#),
    );
    let words = match count.as_str() {
        "all" => vec!["clear_operator_policy", "-p", VHOST, &name],
        _ => vec![
            "set_operator_policy",
            "-p",
            VHOST,
            &name,
            &pattern,
            &keys,
            "--apply-to",
            "queues",
        ],
    };
    let _ = ctl(&cx.world, cx.any_node(), &words).await;
}

/// Moves a queue by its mirroring policy, and keeps a request for it in flight at each switch.
pub(super) async fn count_during_moves(cx: Context) {
    for keys in [
        r#"{"ha-mode":"exactly","ha-params":3}"#,
        r#"{"ha-mode":"all"}"#,
    ] {
        cx.world.sleep(cx.between(1, cx.longest_pause_ms())).await;
        if !cx.world.has_faults_ended() {
            // A lost connection ends the round.
            let _ = count_during_move(&cx, keys).await;
        }
    }
}

async fn count_during_move(cx: &Context, keys: &str) -> Result<()> {
    const QUEUE: &str = "counted";
    const REQUESTS_MAX: usize = 500;
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    connection
        .call(QueueDeclare {
            queue: short(QUEUE),
            durable: true,
            ..Default::default()
        })
        .await?;
    if connection.probe(&Address::queue(QUEUE.to_owned())).await? != Some(true) {
        return Ok(());
    }
    let node = connection.node;
    let moved = async {
        ctl(
            &cx.world,
            node,
            &["set_policy", "-p", VHOST, QUEUE, "^counted$", keys],
        )
        .await?;
        ctl(&cx.world, node, &["sync_queue", "-p", VHOST, QUEUE]).await
    };
    let may_be_lost = || {
        let mut counts = [None, Some(3), cx.world.plan().default_replicas()].into_iter();
        counts.any(|replicas| {
            cx.world.may_have_lost(
                Stored {
                    durable: true,
                    replicas,
                },
                0,
            )
        })
    };
    let counted = async {
        for _ in 0..REQUESTS_MAX {
            let counts = connection.counts(QUEUE).await?;
            Check::CountedInMove.enforce(counts.message_count > 0 || may_be_lost(), || QUEUE);
            cx.world.sleep(2).await;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        result = counted => result,
        _ = moved => Ok(()),
    }
}

/// Draws a queue of the topology or its delay queue, and its new replicas.
fn draw_count(cx: &Context) -> (String, String) {
    let id = cx.between(0, cx.topology().queues.len() as u64 - 1) as usize;
    let name = if cx.topology().queues[id].inlet == Inlet::Delayed && cx.one_in(2) {
        cx.topology().delay_queue_name(id)
    } else {
        queue_name(id)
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
