//! Switches the view of calls on, and checks that it blames no service that has answered in time.

use leveret_amqp_codec::BasicProperties;
use leveret_amqp_codec::method::{BasicConsume, QueueDeclare};
use leveret_client::amqp::Content;
use serde_json::Value;

use super::connection::{Connection, Result};
use super::methods::short;
use super::topology::{Address, VHOST};
use super::{Context, content};
use crate::operator::ctl;

pub(super) const PAIRED: &str = "client: call paired with its reply";
const TIMEOUT_MS: u64 = 2000;

pub(super) async fn run(cx: Context) {
    // Each call has a queue of its own, and therefore a row.
    let (mut answered, mut is_on) = (Vec::new(), false);
    while !cx.world.has_faults_ended() {
        // The command fails during a fault.
        is_on = is_on || ctl(&cx.world, cx.any_node(), &["calls_on"]).await.is_ok();
        if is_on && let Ok(Some(queue)) = call(&cx).await {
            answered.push(queue);
            check(&cx, &answered).await;
        }
        cx.world.sleep(cx.between(200, TIMEOUT_MS)).await;
    }
}

async fn check(cx: &Context, answered: &[String]) {
    let Ok(text) = ctl(&cx.world, cx.any_node(), &["calls", "--formatter", "json"]).await else {
        return;
    };
    let summary: Value = serde_json::from_str(&text).expect("`calls` prints JSON");
    for row in summary["rows"].as_array().expect("the summary has rows") {
        if answered.iter().any(|queue| row["queue"] == *queue) {
            if row["unanswered"] != 0 {
                cx.world
                    .fail("an answered call counts as unanswered", row.to_string());
            } else if row["replies"] == 1 {
                cx.world.reached(PAIRED);
            }
        }
    }
}

async fn listen(cx: &Context) -> Result<(Connection, String)> {
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    let name = format!("calls{}", connection.id);
    let declare = QueueDeclare {
        queue: short(&name),
        exclusive: true,
        ..Default::default()
    };
    connection.call(declare).await?;
    let consume = BasicConsume {
        queue: short(&name),
        no_ack: true,
        ..Default::default()
    };
    connection.call(consume).await?;
    Ok((connection, name))
}

/// Makes one call. Returns the service's queue if the reply arrived well within the timeout.
async fn call(cx: &Context) -> Result<Option<String>> {
    let (mut caller, replies) = listen(cx).await?;
    let (mut service, requests) = listen(cx).await?;
    let reply = BasicProperties {
        correlation_id: Some(short(&requests)),
        ..Default::default()
    };
    let request = BasicProperties {
        reply_to: Some(short(&replies)),
        expiration: Some(short(&TIMEOUT_MS.to_string())),
        ..reply.clone()
    };
    let until_ms = cx.now() + TIMEOUT_MS / 2;
    let is_answered = pass(&mut caller, &mut service, &requests, &request, until_ms).await?
        && pass(&mut service, &mut caller, &replies, &reply, until_ms).await?;
    Ok((is_answered && cx.now() <= until_ms).then_some(requests))
}

/// Publishes a message to `queue`, and returns whether its consumer got it.
async fn pass(
    publisher: &mut Connection,
    consumer: &mut Connection,
    queue: &str,
    properties: &BasicProperties,
    until_ms: u64,
) -> Result<bool> {
    let message = Content {
        properties: properties.to_bytes(),
        ..content::probe()
    };
    publisher
        .confirm(&Address::queue(queue.to_owned()), &message)
        .await?;
    let received = consumer.receive(until_ms).await?;
    Ok(received.is_some_and(|incoming| incoming.content.is_some()))
}
