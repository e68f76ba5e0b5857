//! Changes the routes while messages flow: policies, bindings, purges and the message tools.

use leveret_protocol::method::QueuePurge;
use serde_json::json;

use super::connection::{Connection, Result};
use super::features::Feature;
use super::methods::{bind, short, unbind};
use super::topology::{Inlet, Outlet, QueueId, VHOST, queue_name};
use super::{Context, declare};
use crate::checks::Gap;
use crate::operator::message_tool;

pub(super) async fn run(cx: Context) {
    while !cx.world.has_faults_ended() {
        cx.world.sleep(cx.between(1, cx.longest_pause_ms())).await;
        let id = cx.between(0, cx.topology().queues.len() as u64 - 1) as usize;
        use_message_tools(&cx, id).await;
        let result = change(&cx, id).await;
        cx.recover(cx.topology().locate(id).0, result).await;
    }
}

/// Searches a queue or its delays, which must change nothing, and deletes a few messages. A fault
/// may fail any request.
async fn use_message_tools(cx: &Context, id: QueueId) {
    let (queue, node) = (&cx.topology().queues[id], cx.any_node());
    let name = match queue.inlet == Inlet::Delayed && cx.between(0, 1) == 0 {
        true => format!("amq.delayed.{}", cx.topology().inlet_address(id).exchange),
        false => queue_name(id),
    };
    let call = async |operation, data| {
        message_tool(&cx.world, node, (VHOST, &name), operation, data)
            .await
            .ok()
    };
    if cx.uses(Feature::MessageSearches, 2) {
        let operation = ["search", "summary", "unacked"][cx.between(0, 2) as usize];
        call(operation, json!({"limit": 5, "truncate": 16})).await;
    }
    if !queue.is_stream() && cx.uses(Feature::MessageDeletes, 8) {
        let gap = cx.history().gaps.len();
        cx.history().gaps.push(Gap {
            queue: id,
            until_ms: u64::MAX,
        });
        cx.history().reserved.insert(id);
        let filter = json!({"newer_than_ms": cx.skewed(10, 10_000)});
        let order = json!({"action": "delete", "limit": cx.between(1, 9), "filter": filter});
        let Some(job) = call("start", order).await else {
            return;
        };
        cx.world.sleep(200).await;
        if call("job", job["id"].clone())
            .await
            .is_some_and(|job| job["state"] == "done")
        {
            cx.history().gaps[gap].until_ms = cx.now();
        }
    }
}

async fn change(cx: &Context, id: QueueId) -> Result<()> {
    let queue = &cx.topology().queues[id];
    let waits_for_binding = matches!(queue.inlet, Inlet::Exchange(_))
        && matches!(
            cx.topology().fed_by(id),
            Some(
                Outlet::DeadLetters {
                    at_least_once: true
                } | Outlet::Shovel { .. }
            )
        );
    if waits_for_binding && cx.uses(Feature::Rebinding, 1) {
        cx.history().unbound.insert(id);
        let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
        connection
            .call(unbind(
                &queue_name(id),
                &cx.topology().inlet_address(id).exchange,
            ))
            .await?;
        cx.world.sleep(cx.skewed(10, 3000)).await;
        rebind(cx, id).await
    } else if queue.uses_policy && cx.uses(Feature::PolicyChanges, 1) {
        declare::set_policy(cx, id, cx.between(1, 3)).await
    } else if !queue.is_stream() && cx.uses(Feature::Purges, 10) {
        let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
        let purged = connection
            .call(QueuePurge {
                queue: short(&queue_name(id)),
                ..Default::default()
            })
            .await;
        // A purge without a reply can take effect at any later time.
        let until_ms = if purged.is_ok() { cx.now() } else { u64::MAX };
        cx.history().gaps.push(Gap {
            queue: id,
            until_ms,
        });
        purged.map(drop)
    } else {
        Ok(())
    }
}

pub(super) async fn rebind(cx: &Context, id: QueueId) -> Result<()> {
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    connection
        .call(bind(
            &queue_name(id),
            &cx.topology().inlet_address(id).exchange,
        ))
        .await?;
    connection.close().await
}
