//! Changes the routes while messages flow: policies, bindings and purges.

use leveret_protocol::method::QueuePurge;

use super::connection::{Connection, Result};
use super::features::Feature;
use super::methods::{bind, short, unbind};
use super::topology::{Inlet, Outlet, QueueId, VHOST, queue_name};
use super::{Context, declare};
use crate::checks::Gap;

pub(super) async fn run(cx: Context) {
    while !cx.world.has_faults_ended() {
        cx.world.sleep(cx.between(1, cx.longest_pause_ms())).await;
        let id = cx.between(0, cx.topology().queues.len() as u64 - 1) as usize;
        let result = change(&cx, id).await;
        cx.recover(cx.topology().locate(id).0, result).await;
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
