//! The end of a run: every route serves through every node, all messages arrive, the queues empty,
//! the replicas are equal and the accounts balance, each in bounded time.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;

use super::connection::{Connection, Result};
use super::context::RECOVERY_MS;
use super::publisher::Publisher;
use super::topology::{VHOST, queue_name};
use super::{Context, changes, consumer};
use crate::checks::{Check, Checker, Faults, ledger, raft};
use crate::logs::filled_replicas;
use crate::operator::{check_mirrors, ctl};
use crate::world::{NodeIndex, Role};

/// How long a queue has to empty by its TTL, if [`may_expire_late`], before it gets a consumer.
const LATE_EXPIRY_MS: u64 = 30_000;

pub(super) async fn verify(cx: &Context) {
    let (topology, members) = (cx.topology(), cx.world.members());
    super::moves::await_moves(cx).await;
    if let Some(backlogs) = &cx.workload.backlogs {
        backlogs.verify(cx).await;
    }
    // Empty queues are equal more easily, so the first comparison precedes the consumers.
    await_equal_replicas(cx).await;
    changes::set_last_policies(cx).await;
    for id in (0..topology.queues.len()).filter(|&id| topology.is_drained(id)) {
        cx.world.spawn(consumer::run(cx.clone(), id, true));
    }
    if may_expire_late(cx) {
        cx.world.spawn(drain_expiring_queues(cx.clone()));
    }
    for route in 0..topology.routes.len() {
        await_route(cx, route).await;
    }
    await_messages(cx).await;
    let pairs = members
        .iter()
        .flat_map(|&node| (0..topology.routes.len()).map(move |route| (node, route)));
    join_all(pairs.map(|(node, route)| await_confirm(cx, node, route))).await;
    await_messages(cx).await;
    cx.workload.metadata.verify(cx).await;
    cx.workload.transfers.verify(cx).await;
    super::made_durable::verify(cx).await;
    super::webhooks::verify(cx).await;
    cx.workload.mqtt.verify(cx).await;
    cx.workload.device.verify(cx).await;
    super::stream_protocol::verify(cx).await;
    let lengths = await_delay_queues(cx).await;
    judge(cx, |checker| {
        checker
            .check()
            .and_then(|()| checker.check_delay_queues(&lengths))
            .and_then(|()| raft::check_sessions())
    });
    await_equal_replicas(cx).await;
    let deadline = cx.deadline();
    for node in members {
        while let Err(error) = check_accounts(cx, node).await {
            deadline.pause(error).await;
        }
    }
    for outcome in cx.history().outcomes() {
        cx.world.reached(outcome);
    }
}

/// Whether messages may be dated by a wrong clock that a later start did not continue. A single
/// node that trusts its clock at once saves the time before it dates a message.
fn may_expire_late(cx: &Context) -> bool {
    let plan = cx.world.plan();
    let mut settings = plan.settings.iter();
    let trusts_clock = settings.any(|it| it.0 == "leveret.clock_settle_ms" && it.1 == "0");
    let saves_first = trusts_clock && plan.nodes == 1 && plan.spares == 0;
    cx.world.may_have_wrong_time() && !saves_first
}

async fn drain_expiring_queues(cx: Context) {
    cx.world.sleep(LATE_EXPIRY_MS).await;
    for (id, queue) in cx.topology().queues.iter().enumerate() {
        if queue.has_dead_letters() && !cx.topology().is_drained(id) {
            cx.world.spawn(consumer::run(cx.clone(), id, true));
        }
    }
}

/// Compares replicas and accounts during the faults, before a restart or a snapshot can hide a
/// difference. A node may be unable to answer then.
pub(super) async fn monitor(cx: Context) {
    while !cx.world.has_faults_ended() {
        let _ = compare_replicas(&cx, "3").await;
        // A standalone node locks its queues while it converts them, and only a thread can wait.
        if !cx.world.is_standalone() || cx.world.with_roles(&[Role::Joining]).is_empty() {
            let _ = check_accounts(&cx, cx.any_node()).await;
        }
        cx.world.sleep(cx.between(500, 3000)).await;
    }
}

/// The bound starts again with the first snapshot of each replica, because a new node gets its
/// replicas one at a time, at a limited rate.
async fn await_equal_replicas(cx: &Context) {
    let (mut deadline, mut filled) = (cx.deadline(), filled_replicas());
    // Shovels that retry can fill a link, and keep a healthy follower a few seconds behind.
    while let Err(error) = compare_replicas(cx, "9").await {
        if filled_replicas() > filled {
            (deadline, filled) = (cx.deadline(), filled_replicas());
        }
        deadline.pause(error).await;
    }
}

async fn compare_replicas(cx: &Context, timeout_s: &str) -> std::result::Result<String, String> {
    let result = check_mirrors(&cx.world, cx.any_node(), timeout_s).await;
    judge_report(Check::ReplicasEqual, &result, "Mirrors differ");
    result
}

async fn check_accounts(cx: &Context, node: NodeIndex) -> std::result::Result<String, String> {
    let result = ctl(&cx.world, node, &["check_message_accounts"]).await;
    judge_report(Check::AccountsBalance, &result, "do not balance");
    result
}

/// Judges the result of a command that checks the broker, unless it could not finish.
fn judge_report(check: Check, result: &std::result::Result<String, String>, finding: &str) {
    match result {
        Err(error) if !error.contains(finding) => {}
        _ => check.enforce(result.is_ok(), || format!("{result:?}")),
    }
}

fn with_checker<T>(cx: &Context, work: impl FnOnce(&Checker) -> T) -> T {
    ledger::with(|ledger| {
        work(&Checker {
            topology: cx.topology(),
            history: &cx.history(),
            faults: &Faults::of(&cx.world),
            ledger,
        })
    })
}

fn judge(cx: &Context, check: impl FnOnce(&Checker) -> crate::checks::Checked) {
    if let Err(violation) = with_checker(cx, check) {
        cx.world.fail(violation.check, violation.detail);
    }
}

/// Waits until each queue of `route` answers and is bound.
async fn await_route(cx: &Context, route: usize) {
    let attempt = async || -> Result<()> {
        let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
        for id in cx.topology().routes[route].queues() {
            connection.counts(&queue_name(id)).await?;
        }
        Ok(())
    };
    let deadline = cx.deadline();
    while let Err(error) = attempt().await {
        deadline.pause(format!("route {route}: {error}")).await;
        cx.recover(route, Err(error)).await;
    }
}

/// A full queue refuses until the repeats of earlier messages have drained, so the bound starts
/// again when a refusal finds fewer of them.
async fn await_confirm(cx: &Context, node: NodeIndex, route: usize) {
    let since_ms = cx.now();
    let backlog = || with_checker(cx, |checker| checker.route_backlog(route, since_ms));
    let (mut deadline, mut fewest) = (cx.deadline(), backlog());
    loop {
        let result = Publisher::new(cx.clone(), route).publish_one(node).await;
        if result == Ok(true) {
            return;
        }
        if result == Ok(false) && backlog() < fewest {
            (deadline, fewest) = (cx.deadline(), backlog());
        }
        deadline
            .pause(format!(
                "node {node} confirms nothing on route {route}: {result:?}"
            ))
            .await;
        cx.recover(route, result.map(drop)).await;
    }
}

/// Waits for the messages that the broker owes. The bound starts again with each one that arrives,
/// because a short queue lets few messages through at a time. It also starts again when another
/// message first arrives from a queue or leaves one ahead of them, because owed messages can wait
/// behind those that are not. A shovel or link that works off its deliveries makes progress too.
async fn await_messages(cx: &Context) {
    let (mut fewest, mut progress_ms) = (usize::MAX, cx.now());
    let (mut arrived, mut seen, mut last_backlog) = (BTreeSet::new(), 0, 0);
    let mut last_moved = 0;
    loop {
        for delivery in cx.history().deliveries.iter().skip(seen) {
            if arrived.insert((delivery.message, delivery.queue)) {
                progress_ms = cx.now();
            }
        }
        seen = cx.history().deliveries.len();
        let missing = with_checker(cx, |checker| checker.missing());
        let backlog = with_checker(cx, |checker| checker.backlog(&missing));
        if backlog < std::mem::replace(&mut last_backlog, backlog) {
            progress_ms = cx.now();
        }
        let moved = with_checker(cx, |checker| checker.moved(&missing));
        if moved > std::mem::replace(&mut last_moved, moved) {
            progress_ms = cx.now();
        }
        match missing.len() {
            0 => return,
            count if count < fewest => (fewest, progress_ms) = (count, cx.now()),
            _ if cx.now() > progress_ms + RECOVERY_MS => {
                return judge(cx, |checker| checker.check());
            }
            _ => {}
        }
        cx.world.sleep(250 + (cx.now() - progress_ms) / 4).await;
    }
}

/// Like [`await_empty_queues`], but also gives the delay queues time to show their messages. A
/// shovel or link may still carry one, and a queue is listed without a length while its leader moves.
async fn await_delay_queues(cx: &Context) -> BTreeMap<String, usize> {
    let mut lengths = await_empty_queues(cx).await;
    let until_ms = cx.now() + RECOVERY_MS;
    while cx.now() < until_ms && with_checker(cx, |it| it.check_delay_queues(&lengths).is_err()) {
        cx.world.sleep(1000).await;
        lengths = await_empty_queues(cx).await;
    }
    lengths
}

/// Waits until the queues are empty and the temporary ones are deleted. Returns all queue lengths.
async fn await_empty_queues(cx: &Context) -> BTreeMap<String, usize> {
    let (mut deadline, mut fewest) = (cx.deadline(), usize::MAX);
    let mut earliest_fewest = vec![usize::MAX];
    loop {
        let args = ["list_queues", "name", "messages"];
        let table = match ctl(&cx.world, cx.any_node(), &args).await {
            Ok(table) => table,
            Err(error) => {
                deadline.pause(error).await;
                continue;
            }
        };
        let rows = table.lines().filter_map(|line| line.split_once('\t'));
        let lengths = BTreeMap::from_iter(
            rows.filter_map(|(name, count)| Some((name.to_owned(), count.parse().ok()?))),
        );
        let queues = cx
            .topology()
            .queues
            .iter()
            .enumerate()
            .filter(|(_, queue)| !queue.is_stream());
        let mut left = Vec::from_iter(
            queues
                .map(|(id, _)| queue_name(id))
                .filter(|name| lengths.get(name) != Some(&0)),
        );
        for (name, stored) in cx.workload.temporary_queues.borrow().iter() {
            if lengths.contains_key(name) && !stored.is_some_and(|it| cx.world.may_have_lost(it, 0))
            {
                left.push(name.clone());
            }
        }
        if left.is_empty() && with_checker(cx, |checker| checker.missing().is_empty()) {
            return lengths;
        }
        // Streams keep what they receive, so their growth would hide that the queues drain.
        let is_stream = |name: &String| {
            let mut queues = cx.topology().queues.iter().enumerate();
            queues.any(|(id, queue)| queue.is_stream() && queue_name(id) == *name)
        };
        let draining = lengths.iter().filter(|(name, _)| !is_stream(name));
        let total = draining.map(|(_, length)| length).sum();
        if total < fewest {
            (deadline, fewest) = (cx.deadline(), total);
            let lowest = &cx.workload.lowest_backlog;
            lowest.set(lowest.get().min(total));
        }
        // Each refused attempt of a shovel can add a dead letter further on, so the total can grow
        // while an earlier queue drains.
        let names = (0..cx.topology().queues.len()).map(queue_name);
        let in_order = names
            .filter(|it| !is_stream(it))
            .map(|it| lengths.get(&it).copied());
        if let Some(in_order) = in_order.collect::<Option<Vec<_>>>()
            && in_order < earliest_fewest
        {
            (deadline, earliest_fewest) = (cx.deadline(), in_order);
        }
        await_messages(cx).await;
        deadline
            .pause(format!("{left:?} should be empty or deleted: {lengths:?}"))
            .await;
    }
}
