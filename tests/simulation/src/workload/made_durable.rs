//! A service of oslo.messaging declares a non-durable queue as durable, while its clients work.
//!
//! Once that declare is answered, the queue's messages must survive what durable ones do.

use std::cell::RefCell;

use leveret_amqp_codec::method::{BasicGet, QueueDeclare};
use leveret_client::amqp::Content;

use super::connection::{Connection, Result};
use super::methods::short;
use super::topology::{Address, VHOST};
use super::{Context, content};
use crate::checks::Check;
use crate::world::Stored;

const OSLO_NAME: &str = "nova:1:0e5f4c0c-8a3b-4f6e-9d41-1f2a3b4c5d6e";
/// A declare that takes this long may have stopped waiting for its queue.
const DECLARE_TIMEOUT_MS: u64 = 4500;
const QUEUES_MAX: usize = 4;

/// The queues that have become durable, each with the bodies that it must have.
#[derive(Default)]
pub(super) struct MadeDurable(RefCell<Vec<(String, Vec<Vec<u8>>)>>);

fn stored(cx: &Context, durable: bool) -> Stored {
    Stored {
        durable,
        replicas: cx.topology().default_replicas,
    }
}

fn declare(name: &str, durable: bool) -> QueueDeclare {
    QueueDeclare {
        queue: short(name),
        durable,
        ..Default::default()
    }
}

fn get(name: &str) -> BasicGet {
    BasicGet {
        queue: short(name),
        ..Default::default()
    }
}

pub(super) async fn run(cx: Context) {
    for number in 0..QUEUES_MAX {
        cx.world.sleep(cx.between(1, cx.longest_pause_ms())).await;
        if !cx.world.has_faults_ended() {
            // A lost connection ends the round.
            let _ = make_durable(&cx, format!("made-durable{number}")).await;
        }
    }
}

async fn make_durable(cx: &Context, name: String) -> Result<()> {
    let begun_ms = cx.now();
    let mut old = Connection::open(cx, cx.any_node(), VHOST).await?;
    let mut new = Connection::open_as(cx, cx.any_node(), VHOST, OSLO_NAME, None).await?;
    old.call(declare(&name, false)).await?;
    let mut confirmed = Vec::new();
    publish(cx, &mut old, &name, cx.skewed(1, 40), &mut confirmed).await?;
    // These stay unacknowledged.
    for _ in 0..cx.between(0, 2) {
        old.call(get(&name)).await?;
    }
    let declared = async {
        let asked_ms = cx.now();
        let is_answered = new.call(declare(&name, true)).await.is_ok();
        is_answered
            && cx.now() - asked_ms < DECLARE_TIMEOUT_MS
            && !cx.world.may_have_lost(stored(cx, false), begun_ms)
    };
    let published = publish(cx, &mut old, &name, cx.between(0, 20), &mut confirmed);
    let (is_kept, _) = tokio::join!(biased; declared, published);
    if is_kept {
        let mut queues = cx.workload.made_durable.0.borrow_mut();
        queues.push((name, confirmed));
    }
    Ok(())
}

async fn publish(
    cx: &Context,
    connection: &mut Connection,
    queue: &str,
    count: u64,
    confirmed: &mut Vec<Vec<u8>>,
) -> Result<()> {
    for _ in 0..count {
        let message = Content {
            body: format!("#{} at {}", confirmed.len(), cx.now()).into_bytes(),
            ..content::probe()
        };
        let address = Address::queue(queue.to_owned());
        if connection.confirm(&address, &message).await? == Some(true) {
            confirmed.push(message.body);
        }
        cx.world.sleep(cx.skewed(1, 50)).await;
    }
    Ok(())
}

/// Gets the messages of a queue. Their acks are left out, so a further attempt finds them again.
async fn read(cx: &Context, name: &str) -> Result<Vec<Vec<u8>>> {
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    // Another client gets 406 unless the queue is durable.
    connection.call(declare(name, true)).await?;
    let mut bodies = Vec::new();
    while let Some(got) = connection.call(get(name)).await?.content {
        bodies.push(got.body);
    }
    connection.close().await.map(|()| bodies)
}

pub(super) async fn verify(cx: &Context) {
    for (name, confirmed) in cx.workload.made_durable.0.take() {
        if cx.world.may_have_lost(stored(cx, true), 0) {
            continue;
        }
        let deadline = cx.deadline();
        loop {
            // A connection that a fault has cut off may still hold a message.
            let missing = read(cx, &name).await.map(|bodies| {
                let missing = confirmed.iter().filter(|body| !bodies.contains(body));
                Vec::from_iter(missing.map(|body| String::from_utf8_lossy(body)))
            });
            let is_whole = missing.as_ref().is_ok_and(Vec::is_empty);
            let detail = format!("{name} lacks {missing:?}");
            if is_whole || deadline.is_over() {
                Check::MadeDurableKept.enforce(is_whole, || &detail);
                break;
            }
            cx.world.sleep(1000).await;
        }
    }
}
