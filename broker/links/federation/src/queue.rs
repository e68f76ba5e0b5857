//! Queue links: fetch from a queue on the upstream while the local queue's consumers wait.
//!
//! The link consumes with priority -1, so the upstream's own consumers come first. That priority
//! also keeps a link from counting as demand, so queues that are federated in a ring do not pass
//! messages around. The link runs on the leader of the local queue, which knows the demand.
//!
//! Other brokers delete an auto-delete queue when its last consumer is cancelled, so the link reads
//! such a queue there with `basic.get`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::method::{
    BasicCancel, BasicConsume, BasicGet, BasicPublish, QueueDeclare, QueueDelete,
};
use leveret_amqp_codec::{FieldTable, Method};
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Client, Closed, Delivery, short};
use leveret_node::Node;
use leveret_topology::QueueInfo;
use leveret_transfer::{AckMode, Failure, Forward, Transfer, Watch};
use tokio::time::{Instant, sleep};

use crate::headers::{add_queue_hop, forwarded_properties};
use crate::link::{Link, find};

/// The interval between checks of the demand right after it has changed.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
/// The interval doubles up to this while the demand stays the same.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// The demand is also checked after this many messages, or after a smaller prefetch count.
const MESSAGES_PER_CHECK: u16 = 64;

/// Runs a queue link over one connection to the upstream, until the link is retired.
pub(crate) async fn run(
    link: &Link,
    node: &Node,
    queue: &QueueInfo,
    uri: &Uri,
    mut source: Client,
) -> Result<(), Failure> {
    let (upstream, name) = (&link.spec.upstream, &link.spec.key.upstream_name);
    let declared = ensure_queue(&mut source, name, queue).await;
    let polls = declared.map_err(Failure::Source)?;
    let local = link.connect_downstream().await;
    let mut local = local.map_err(Failure::Destination)?;
    let mut arguments = FieldTable::new();
    arguments.insert("x-priority", -1_i64);
    let plan = link.transfer_plan(name, &arguments);
    let mut forwarder = Forwarder {
        link,
        hop: link.hop(uri),
        moved_since_check: 0,
        awaits_get: false,
        has_delivery: false,
    };
    let mut transfer = Transfer::open(&mut source, &mut local, &plan, &mut forwarder).await?;
    let consume = BasicConsume {
        no_wait: true,
        ..transfer.consume(&upstream.consumer_tag)?
    };
    let cancel = BasicCancel {
        consumer_tag: consume.consumer_tag.clone(),
        no_wait: true,
    };
    let get = BasicGet {
        queue: consume.queue.clone(),
        no_ack: consume.no_ack,
        ..Default::default()
    };
    link.set_running(uri);

    let messages_per_check = u64::from(match upstream.prefetch {
        0 => MESSAGES_PER_CHECK,
        prefetch => prefetch.min(MESSAGES_PER_CHECK),
    });
    let (mut is_consuming, mut interval) = (false, POLL_INTERVAL_MIN);
    let mut retired = pin!(link.retirement());
    let mut timer = pin!(sleep(Duration::ZERO));
    loop {
        tokio::select! {
            biased;
            () = &mut retired => break,
            () = &mut timer => {}
            stepped = transfer.step() => {
                stepped?;
                let forwarder = transfer.watch();
                if std::mem::take(&mut forwarder.has_delivery) && polls {
                    interval = POLL_INTERVAL_MIN;
                } else if forwarder.moved_since_check < messages_per_check {
                    continue;
                }
            }
        }
        transfer.watch().moved_since_check = 0;
        interval = (interval * 2).min(POLL_INTERVAL_MAX);
        // The queue may have moved to another group.
        let current = node.topology().queue_by_id(queue.id).cloned();
        let has_demand = current.is_some_and(|queue| node.queue_reports().has_demand(&queue));
        if polls {
            if has_demand && !std::mem::replace(&mut transfer.watch().awaits_get, true) {
                transfer.source().put(get.clone());
            }
        } else if has_demand != is_consuming {
            (is_consuming, interval) = (!is_consuming, POLL_INTERVAL_MIN);
            if is_consuming {
                transfer.source().put(consume.clone())
            } else {
                transfer.source().put(cancel.clone())
            }
        }
        timer.as_mut().reset(Instant::now() + interval);
    }
    if is_consuming {
        transfer.source().put(cancel);
    }
    transfer.wind_down().await?;
    source.close().await.map_err(Failure::Source)?;
    local.close().await.map_err(Failure::Destination)
}

fn declare_like(name: &str, local: &QueueInfo) -> Result<QueueDeclare, Closed> {
    Ok(QueueDeclare {
        queue: short(name)?,
        durable: local.durable,
        auto_delete: local.auto_delete,
        arguments: local.arguments.as_table().clone(),
        ..Default::default()
    })
}

async fn exists(source: &mut Client, name: &str) -> Result<bool, Closed> {
    let passive = QueueDeclare {
        queue: short(name)?,
        passive: true,
        ..Default::default()
    };
    Ok(find(source, passive).await?.is_some())
}

/// Declares the upstream's queue like the local one, unless it exists. Returns whether the upstream
/// would delete that queue when the link cancels its consumer.
async fn ensure_queue(source: &mut Client, name: &str, local: &QueueInfo) -> Result<bool, Closed> {
    let mut declare = declare_like(name, local)?;
    if !exists(source, name).await? {
        source.call(declare).await?;
        return Ok(local.auto_delete && !source.spares_auto_delete_queues());
    }
    if source.spares_auto_delete_queues() {
        return Ok(false);
    }
    // AMQP shows a queue's properties only by refusing a declare, which names the first difference.
    declare.auto_delete = false;
    for durable in [true, false] {
        declare.durable = durable;
        let text = match source.call(declare.clone()).await {
            Ok(_) => break,
            Err(Closed::Refused(_, text)) => text,
            Err(lost) => return Err(lost),
        };
        source.open_again().await?;
        if !text.contains("arg 'durable'") {
            return Ok(text.contains("arg 'auto_delete'"));
        }
    }
    Ok(false)
}

/// Deletes the auto-delete queue that a removed link has left on the upstream, unless that queue has
/// messages or consumers, or differs from the local one.
pub(crate) async fn clean_up(link: Arc<Link>, local: Arc<QueueInfo>) {
    let name = &link.spec.key.upstream_name;
    let delete = async {
        let (_, mut source) = link
            .connector()
            .first_of(&link.spec.upstream.uris, 0)
            .await?;
        if exists(&mut source, name).await? {
            source.call(declare_like(name, &local)?).await?;
            let delete = QueueDelete {
                queue: short(name)?,
                if_unused: true,
                if_empty: true,
                ..Default::default()
            };
            source.call(delete).await?;
        }
        source.close().await
    };
    if let Err(reason) = delete.await {
        tracing::debug!(queue = name, %reason, "the upstream keeps the queue of a removed link");
    }
}

struct Forwarder<'a> {
    link: &'a Link,
    hop: FieldTable,
    moved_since_check: u64,
    /// A `basic.get` has no reply yet.
    awaits_get: bool,
    /// The last step has taken a message.
    has_delivery: bool,
}

impl Watch for Forwarder<'_> {
    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed> {
        (self.awaits_get, self.has_delivery) = (false, true);
        let spec = &self.link.spec;
        let publish = BasicPublish {
            routing_key: short(&spec.key.name)?,
            // If the local queue was deleted, the message stays on the upstream.
            mandatory: spec.upstream.ack_mode == AckMode::OnConfirm,
            ..Default::default()
        };
        let properties = forwarded_properties(delivery, spec.upstream.trust_user_id, |headers| {
            add_queue_hop(headers, &self.hop, delivery);
        });
        Ok((publish, Some(properties)))
    }

    fn handles(&mut self, method: &Method) -> bool {
        let is_empty = matches!(method, Method::BasicGetEmpty(_));
        self.awaits_get &= !is_empty;
        is_empty
    }

    fn moved(&mut self, messages: u64) {
        self.moved_since_check += messages;
        self.link.report.lock().moved += messages;
    }

    fn blocked(&mut self, blocked: bool) {
        self.stalled(blocked.then_some("an alarm blocks local publishers"));
    }

    fn stalled(&mut self, reason: Option<&str>) {
        self.link.set_stalled(reason);
    }
}
