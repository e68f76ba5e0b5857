//! Publishes through a JMS exchange to a recent-history exchange, and checks what new bindings get.

use leveret_amqp_codec::method::{
    BasicGet, ExchangeBind, ExchangeDeclare, Method, QueueDeclare, QueueDelete,
};
use leveret_client::amqp::Content;

use super::connection::{Connection, Result};
use super::methods::{bind, short};
use super::topology::{Address, VHOST};
use super::{Context, content};
use crate::world::Stored;

const SELECTING: &str = "selecting";
const RECENT: &str = "recent";
const LENGTH: usize = 4;
const BIND_ATTEMPTS: usize = 3;

#[derive(Default)]
struct Published {
    confirmed: Vec<Vec<u8>>,
    /// The publishes without a confirm. Each may displace a confirmed message at any time.
    doubtful: usize,
}

pub(super) async fn run(cx: Context) {
    let (pause_ms, mut published, mut round) = (2 * cx.longest_pause_ms(), Published::default(), 0);
    while !cx.world.has_faults_ended() {
        round += 1;
        if publish(&cx, &mut published).await.is_ok() {
            cx.world.sleep(cx.between(1, pause_ms)).await;
            // Two clients make the binding at once, and each repeats a bind that has failed.
            let name = format!("{RECENT}{round}");
            let (first, second) = tokio::join!(subscribe(&cx, &name), subscribe(&cx, &name));
            if first || second {
                // The next round starts again after a lost connection.
                let _ = check(&cx, &name, &published).await;
            }
        }
        cx.world.sleep(cx.between(1, pause_ms)).await;
    }
}

async fn publish(cx: &Context, published: &mut Published) -> Result<()> {
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    for (name, kind) in [(SELECTING, "x-jms-topic"), (RECENT, "x-recent-history")] {
        let mut declare = ExchangeDeclare {
            exchange: short(name),
            kind: short(kind),
            durable: true,
            ..Default::default()
        };
        declare
            .arguments
            .insert("x-recent-history-length", LENGTH as i64);
        connection.call(declare).await?;
    }
    let mut chain = ExchangeBind {
        source: short(SELECTING),
        destination: short(RECENT),
        ..Default::default()
    };
    chain
        .arguments
        .insert("rjms_erlang_selector", r#"{is_null,{ident,<<"a">>}}."#);
    connection.call(chain).await?;
    for _ in 0..cx.between(1, 3) {
        let body = format!("#{}", published.confirmed.len() + published.doubtful).into_bytes();
        let message = Content {
            body,
            ..content::probe()
        };
        published.doubtful += 1;
        if connection
            .confirm(&Address::exchange(SELECTING.to_owned()), &message)
            .await?
            .is_some()
        {
            published.doubtful -= 1;
            published.confirmed.push(message.body);
        }
    }
    Ok(())
}

/// Returns whether the binding exists.
async fn subscribe(cx: &Context, name: &str) -> bool {
    for _ in 0..BIND_ATTEMPTS {
        if declare_and_bind(cx, name).await.is_ok() {
            return true;
        }
        cx.world.sleep(cx.between(1, 500)).await;
    }
    false
}

async fn declare_and_bind(cx: &Context, name: &str) -> Result<()> {
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    connection
        .call(QueueDeclare {
            queue: short(name),
            durable: true,
            ..Default::default()
        })
        .await?;
    connection.call(bind(name, RECENT)).await.map(drop)
}

async fn check(cx: &Context, name: &str, published: &Published) -> Result<()> {
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    let queue = || short(name);
    let mut bodies = Vec::new();
    loop {
        let get = BasicGet {
            queue: queue(),
            ..Default::default()
        };
        let reply = connection.call(get).await?;
        let Some(got) = reply.content else {
            break;
        };
        let is_flagged = matches!(reply.method, Method::BasicGetOk(ok) if ok.redelivered);
        if !bodies.contains(&got.body) {
            bodies.push(got.body);
        } else if !is_flagged {
            let detail = format!("{name} has {:?} again after {bodies:?}", got.body);
            cx.world.fail("a recent history repeats a message", detail);
        }
    }
    let Published {
        confirmed,
        doubtful,
    } = published;
    let expected = &confirmed[confirmed
        .len()
        .saturating_sub(LENGTH.saturating_sub(*doubtful))..];
    let is_right = match doubtful {
        0 => bodies == expected,
        _ => expected.iter().all(|body| bodies.contains(body)),
    };
    let stored = Stored {
        durable: true,
        replicas: cx.topology().default_replicas,
    };
    if !is_right && !cx.world.may_have_lost(stored, 0) {
        cx.world.fail(
            "a binding does not get the recent history",
            format!("{name} has {bodies:?}, not {expected:?}"),
        );
    }
    connection
        .call(QueueDelete {
            queue: queue(),
            ..Default::default()
        })
        .await
        .map(drop)
}
