//! Temporary queues, as RPC callers use them. Such a queue must exist and deliver while its caller
//! is connected, and must disappear afterwards.

use leveret_amqp_codec::BasicProperties;
use leveret_amqp_codec::method::{BasicConsume, BasicGet, QueueDeclare};
use leveret_client::amqp::Closed;

use super::connection::{Connection, REPLY_TIMEOUT_MS, Result};
use super::methods::short;
use super::topology::{Address, VHOST};
use super::{Context, content};
use crate::checks::{Check, Faults};
use crate::world::{NodeIndex, Stored};

const DIRECT: &str = "amq.rabbitmq.reply-to";
const EXPIRES_MS: u64 = 2000;
/// The time in which a node that was marked down disconnects its clients once it serves again.
const DISCONNECT_MS: u64 = 3000;
/// How often an idle caller checks whether it should end.
const POLL_MS: u64 = 500;
const MISSING: &str = "a temporary queue is missing while its consumer is connected";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ReplyKind {
    Exclusive,
    AutoDelete,
    Expiring,
    Direct,
}

impl ReplyKind {
    pub(super) const ALL: [ReplyKind; 4] = [
        Self::Exclusive,
        Self::AutoDelete,
        Self::Expiring,
        Self::Direct,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Exclusive => "feature: exclusive queues",
            Self::AutoDelete => "feature: auto-delete queues",
            Self::Expiring => "feature: expiring queues",
            Self::Direct => "feature: direct reply-to",
        }
    }
}

pub(super) async fn run(cx: Context) {
    while !cx.world.has_faults_ended() {
        // The connection has recorded the error, and the checks judge it.
        let _ = call(&cx, ReplyKind::ALL[cx.between(0, 3) as usize]).await;
        cx.world.sleep(cx.between(50, 300)).await;
    }
}

/// Keeps an idle caller on `node`. It awaits no reply, so it stays connected through long faults.
pub(super) async fn run_idle(cx: Context, node: NodeIndex) {
    while !cx.world.has_faults_ended() {
        // The connection has recorded the error, and the checks judge it.
        let _ = idle(&cx, node).await;
        cx.world.sleep(cx.between(200, 1000)).await;
    }
}

async fn idle(cx: &Context, node: NodeIndex) -> Result<()> {
    let mut caller = Connection::open(cx, node, VHOST).await?;
    let (name, kind) = (
        format!("reply{}", caller.id),
        ReplyKind::ALL[cx.between(0, 2) as usize],
    );
    let stored = Stored {
        durable: cx.one_in(2),
        replicas: cx.topology().default_replicas,
    };
    cx.world
        .note(format_args!("{name} is idle, {kind:?}, {stored:?}"));
    listen(cx, &mut caller, kind, &name, stored).await?;
    let detail = format!("{name} ({kind:?}) on node {node}, idle");
    while !cx.world.has_faults_ended() {
        // Nothing is published to the queue, so the only possible method is `basic.cancel`.
        let received = caller.receive(cx.now() + POLL_MS).await?;
        Check::OnlyDisconnected.enforce(received.is_none(), || detail.clone());
    }
    let exists = caller.has_queue(&name).await;
    Check::OnlyDisconnected.enforce(caller.deferred.is_empty(), || detail.clone());
    if !exists? {
        cx.world.sleep(DISCONNECT_MS).await;
        caller.has_queue(&name).await?;
        cx.world.fail(MISSING, detail);
    }
    caller.close().await
}

async fn call(cx: &Context, kind: ReplyKind) -> Result<()> {
    let mut caller = Connection::open(cx, cx.any_node(), VHOST).await?;
    let (name, since_ms) = (format!("reply{}", caller.id), cx.now());
    let stored = Stored {
        durable: cx.one_in(2),
        replicas: cx.topology().default_replicas,
    };
    cx.world.note(format_args!(
        "{name} is {kind:?}, durable: {}",
        stored.durable
    ));
    let address = listen(cx, &mut caller, kind, &name, stored).await?;
    let (until_ms, mut responder) = (cx.now() + cx.skewed(500, 20_000), None);
    while cx.now() < until_ms && !cx.world.has_faults_ended() {
        cx.world
            .sleep(cx.between(1, 2 * cx.longest_pause_ms()))
            .await;
        let Ok(Some(is_routed)) = respond(cx, &mut responder, &address).await else {
            // The reply may still arrive, which can only hide the loss of a later one.
            continue;
        };
        if is_routed
            && caller
                .receive(cx.now() + REPLY_TIMEOUT_MS)
                .await?
                .is_some_and(|it| it.content.is_some())
        {
            cx.world.reached(kind.name());
            continue;
        }
        cx.world.sleep(DISCONNECT_MS).await;
        let exists = caller.has_queue(&name).await?;
        let detail = format!(
            "{name} ({kind:?}) on node {}, routed: {is_routed}",
            caller.node
        );
        if !exists || (!is_routed && kind != ReplyKind::Direct) {
            cx.world.fail(MISSING, detail);
        } else if Faults::of(&cx.world).is_calm(since_ms, cx.now()) {
            cx.world.fail("a reply is lost", detail);
        }
        break;
    }
    if cx.one_in(2) {
        caller.close().await
    } else {
        Ok(())
    }
}

/// Declares and consumes the caller's queue. Returns the address for replies.
async fn listen(
    cx: &Context,
    caller: &mut Connection,
    kind: ReplyKind,
    name: &str,
    stored: Stored,
) -> Result<Address> {
    let mut declare = QueueDeclare {
        queue: short(name),
        durable: stored.durable,
        ..Default::default()
    };
    match kind {
        ReplyKind::Exclusive | ReplyKind::Direct => declare.exclusive = true,
        ReplyKind::AutoDelete => declare.auto_delete = true,
        ReplyKind::Expiring => declare.arguments.insert("x-expires", EXPIRES_MS as i64),
    }
    let temporary = &cx.workload.temporary_queues;
    if kind != ReplyKind::AutoDelete {
        temporary.borrow_mut().push((name.to_owned(), None));
    }
    caller.call(declare).await?;
    let queue = short(if kind == ReplyKind::Direct {
        DIRECT
    } else {
        name
    });
    caller
        .call(BasicConsume {
            queue,
            no_ack: true,
            ..Default::default()
        })
        .await?;
    if kind == ReplyKind::AutoDelete {
        // A cluster records in the queue's log that it has had a consumer. A standalone node keeps
        // that in memory, so after a restart the queue waits for its next consumer.
        let stored = Stored {
            durable: stored.durable && !cx.world.plan().standalone,
            ..stored
        };
        temporary.borrow_mut().push((name.to_owned(), Some(stored)));
    }
    let own = Address::queue(name.to_owned());
    if kind != ReplyKind::Direct {
        return Ok(own);
    }
    // The broker writes the caller's address into its request.
    let mut request = content::probe();
    request.properties = BasicProperties {
        reply_to: Some(short(DIRECT)),
        ..Default::default()
    }
    .to_bytes();
    caller.publish(&own, &request, false);
    let got = caller
        .call(BasicGet {
            ticket: 0,
            queue: short(name),
            no_ack: true,
        })
        .await?;
    let reply_to = got
        .content
        .and_then(|it| BasicProperties::decode(&it.properties).ok()?.reply_to);
    let reply_to = reply_to.ok_or_else(|| {
        caller.failed(Closed::Lost(
            "a get missed the channel's own publish".to_owned(),
        ))
    })?;
    Ok(Address::queue(reply_to.to_string()))
}

async fn respond(
    cx: &Context,
    responder: &mut Option<Connection>,
    to: &Address,
) -> Result<Option<bool>> {
    let mut connection = match responder.take() {
        Some(connection) => connection,
        None => Connection::open(cx, cx.any_node(), VHOST).await?,
    };
    let routed = connection.probe(to).await?;
    *responder = Some(connection);
    Ok(routed)
}
