//! Shovels post messages to a server that fails, refuses, stalls and hangs up until the faults end.
//!
//! The server must accept every confirmed message at least once. The first shovel runs for ever.
//! Each later one has a backlog, and must not end before it has posted all of it.

use std::cell::RefCell;
use std::collections::BTreeSet;

use leveret_amqp_codec::method::QueueDeclare;
use leveret_client::amqp::Content;
use serde_json::json;

use super::connection::{Connection, Result};
use super::features::Feature;
use super::methods::short;
use super::topology::{Address, VHOST};
use super::{Context, content};
use crate::checks::Check;
use crate::operator::ctl;
use crate::web_server;
use crate::world::Stored;

const LASTING: &str = "hook";
const BACKLOGS_MAX: usize = 3;
/// The most messages of a run, which bounds its cost.
const MESSAGES_MAX: usize = 100;
const TIMEOUT_S: u64 = 2;

/// The bodies of the messages. Each is unique.
#[derive(Default)]
pub(super) struct Webhooks {
    sent: RefCell<BTreeSet<Vec<u8>>>,
    /// The confirmed messages of the queues that have a shovel.
    owed: RefCell<BTreeSet<Vec<u8>>>,
    accepted: RefCell<BTreeSet<Vec<u8>>>,
}

pub(super) async fn run(cx: Context) {
    let server = cx.clone();
    web_server::start(&cx.world, async move |body| answer(&server, body).await);
    let mut has_lasting_shovel = false;
    let mut backlogs = 0..BACKLOGS_MAX;
    while !cx.world.has_faults_ended() {
        if !has_lasting_shovel {
            has_lasting_shovel = set_shovel(&cx, LASTING, "never").await;
        } else if cx.uses(Feature::BacklogShovels, 3)
            && let Some(number) = backlogs.next()
        {
            let queue = format!("{LASTING}{number}");
            let confirmed = publish(&cx, &queue).await;
            if set_shovel(&cx, &queue, "queue-length").await {
                cx.workload.webhooks.owed.borrow_mut().extend(confirmed);
            }
        } else if cx.workload.webhooks.sent.borrow().len() < MESSAGES_MAX {
            let confirmed = publish(&cx, LASTING).await;
            cx.workload.webhooks.owed.borrow_mut().extend(confirmed);
        }
        cx.world.sleep(cx.between(1, cx.longest_pause_ms())).await;
    }
}

/// Returns whether the shovel is certainly set. A cluster refuses it before its finalize.
async fn set_shovel(cx: &Context, queue: &str, delete_after: &str) -> bool {
    let keys = json!({
        "src-uri": "amqp://", "src-queue": queue, "src-prefetch-count": cx.skewed(1, 50),
        "src-delete-after": delete_after, "dest-uri": web_server::url(),
        "dest-timeout": TIMEOUT_S, "reconnect-delay": 1,
    });
    let words = ["set_parameter", "shovel", queue, &keys.to_string()];
    ctl(&cx.world, cx.any_node(), &words).await.is_ok()
}

/// Publishes a few messages, and returns those that are confirmed.
async fn publish(cx: &Context, queue: &str) -> Vec<Vec<u8>> {
    let mut confirmed = Vec::new();
    let mut publish_all = async || -> Result<()> {
        let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
        let declare = QueueDeclare {
            queue: short(queue),
            durable: true,
            ..Default::default()
        };
        connection.call(declare).await?;
        let sent = &cx.workload.webhooks.sent;
        for _ in 0..cx.skewed(1, 12) {
            let message = Content {
                body: format!("#{} of {queue}", sent.borrow().len()).into_bytes(),
                ..content::probe()
            };
            sent.borrow_mut().insert(message.body.clone());
            let address = Address::queue(queue.to_owned());
            if connection.confirm(&address, &message).await? == Some(true) {
                confirmed.push(message.body);
            }
        }
        connection.close().await
    };
    // A lost connection ends the round.
    let _ = publish_all().await;
    confirmed
}

async fn answer(cx: &Context, body: Vec<u8>) -> Option<u16> {
    let webhooks = &cx.workload.webhooks;
    let is_known = webhooks.sent.borrow().contains(&body);
    Check::Intact.enforce(is_known, || String::from_utf8_lossy(&body));
    if !cx.world.has_faults_ended() && cx.one_in(3) {
        cx.world.sleep(cx.skewed(1, 2000 * TIMEOUT_S)).await;
        return [None, Some(302), Some(422), Some(500)][cx.between(0, 3) as usize];
    }
    webhooks.accepted.borrow_mut().insert(body);
    Some(204)
}

pub(super) async fn verify(cx: &Context) {
    let webhooks = &cx.workload.webhooks;
    let stored = Stored {
        durable: true,
        replicas: cx.topology().default_replicas,
    };
    let may_have_lost = cx.world.may_have_lost(stored, 0) || cx.may_have_lost_metadata(true);
    if may_have_lost || webhooks.owed.borrow().is_empty() {
        return;
    }
    let deadline = cx.deadline();
    loop {
        let missing = &*webhooks.owed.borrow() - &*webhooks.accepted.borrow();
        if missing.is_empty() || deadline.is_over() {
            return Check::WebhookGetsAll.enforce(missing.is_empty(), || {
                let bodies = missing.iter().map(|body| String::from_utf8_lossy(body));
                Vec::from_iter(bodies).join(", ")
            });
        }
        cx.world.sleep(500).await;
    }
}
