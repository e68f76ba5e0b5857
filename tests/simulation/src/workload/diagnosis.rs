//! Checks that `doctor` has a serious finding whenever a client is refused or held for long.
//!
//! The client here has no timeouts and stays with its node, so it meets each outage in full.

use std::cell::Cell;
use std::time::Duration;

use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{BasicGet, BasicPublish, ConfirmSelect, QueueDeclare};
use leveret_client::amqp::{Client, Closed};
use serde_json::Value;

use super::connection::{Result, login};
use super::methods::short;
use super::{Context, content};
use crate::operator::ctl;
use crate::world::{DisturbanceKind, NodeIndex};

/// The coverage name of a check that found the outage reported.
pub(super) const REPORTED: &str = "doctor: reports an outage";
/// The time without progress from which `doctor` is asked. Its own threshold is 5 s.
const LONG_MS: u64 = 6000;
/// The answers in a row that may miss an outage, because one cause can give way to another.
const MISSES_MAX: u32 = 2;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// The furthest step that the client has completed, and when.
type Progress = Cell<(usize, u64)>;

pub(super) async fn run(cx: Context) {
    while !cx.world.has_faults_ended() {
        let (node, progress) = (cx.any_node(), Cell::new((0, cx.now())));
        let insist = async {
            while round_trip(&cx, node, &progress).await.is_err() {
                cx.world.sleep(250).await;
            }
            cx.world.sleep(cx.between(200, 1500)).await;
        };
        tokio::select! {
            () = insist => {}
            () = watch(&cx, node, &progress) => {}
            () = cx.world.faults_ended() => {}
        }
    }
}

async fn round_trip(cx: &Context, node: NodeIndex, progress: &Progress) -> Result<()> {
    let reach = |step| {
        if step > progress.get().0 {
            progress.set((step, cx.now()));
        }
    };
    let stream = cx.world.connect(node).await;
    let stream = stream.map_err(|error| Closed::Lost(error.to_string()))?;
    let mut client = Client::open(Box::new(stream), &login("/")).await?;
    client.call(ConfirmSelect::default()).await?;
    reach(1);
    let queue = short("diagnosis");
    client
        .call(QueueDeclare {
            queue: queue.clone(),
            durable: true,
            ..Default::default()
        })
        .await?;
    reach(2);
    let (publish, probe) = (
        BasicPublish {
            routing_key: queue.clone(),
            ..Default::default()
        },
        content::probe(),
    );
    client.publish(publish, &probe.properties, &probe.body);
    if !matches!(client.receive().await?.method, Method::BasicAck(_)) {
        return Err(Closed::Lost("the publish is refused".to_owned()));
    }
    reach(3);
    client.put(BasicGet {
        queue,
        no_ack: true,
        ..Default::default()
    });
    client.receive().await?;
    reach(4);
    Ok(())
}

/// Returns once the outage is reported, or is one that no node can know of.
async fn watch(cx: &Context, node: NodeIndex, progress: &Progress) {
    let mut misses = 0;
    loop {
        cx.world.sleep(1000).await;
        let (step, since_ms) = progress.get();
        if cx.now() - since_ms < LONG_MS {
            misses = 0;
            continue;
        }
        let asked = if cx.world.is_running(node) {
            node
        } else {
            cx.any_node()
        };
        let answer = ctl(&cx.world, asked, &["doctor", "--formatter", "json"]);
        // `leveret ctl doctor` fails as for a serious finding if the node does not answer.
        let Ok(Ok(text)) = tokio::time::timeout(ANSWER_TIMEOUT, answer).await else {
            return;
        };
        let diagnosis: Value = serde_json::from_str(&text).expect("JSON");
        if diagnosis["result"] == "serious" {
            return cx.world.reached(REPORTED);
        }
        let mut findings = diagnosis["findings"].as_array().into_iter().flatten();
        let is_drained = findings.any(|it| {
            it["node"] == cx.world.name(node)
                && (it["kind"] == "node_drained" || it["kind"] == "node_down")
        });
        // A client without heartbeats also waits for ever on the socket of a host that lost power.
        let is_cut_off = cx.world.disturbances().iter().any(|it| {
            let has_returned = it.kind == DisturbanceKind::Exit && it.until_ms <= cx.now();
            it.node == Some(node)
                && it.until_ms >= since_ms
                && (has_returned || it.kind == DisturbanceKind::ClientLink)
        });
        if is_drained || is_cut_off || cx.world.role(node) != crate::world::Role::Member {
            return;
        }
        misses += 1;
        if misses > MISSES_MAX && progress.get().0 == step {
            let detail = format!("n{node}, after step {step}, since {since_ms} ms: {text}");
            cx.world.fail("doctor misses an outage", detail);
        }
    }
}
