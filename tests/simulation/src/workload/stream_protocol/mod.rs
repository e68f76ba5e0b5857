//! Clients of the stream protocol on one stream: two named publishers, a reader that stores
//! offsets, a consumer group and an AMQP client. All change their nodes, and the stream moves between
//! groups.
//!
//! In the end, the stream must have each message of a publisher once and in order, unless retention
//! has removed it.

mod amqp;
mod group;
mod link;
mod publisher;
mod reader;

use std::cell::{Cell, RefCell};

use futures_util::future::join_all;
use leveret_stream_codec::Request;

use self::link::{Link, Result};
use super::Context;
use super::features::Feature;
use super::topology::VHOST;
use crate::checks::{Check, Faults};
use crate::operator::ctl;
use crate::world::Stored;

const STREAM: &str = "protocol-stream";
const PUBLISHERS: usize = 2;

/// The observations of all clients.
#[derive(Default)]
pub(super) struct StreamClients {
    is_created: Cell<bool>,
    /// The stream has a length limit.
    is_limited: Cell<bool>,
    publishers: [publisher::Progress; PUBLISHERS],
    readings: RefCell<reader::Readings>,
    group: group::Group,
    /// The first failed check. It counts only if no fault has voided its guarantee in the end.
    violation: RefCell<Option<(Check, String)>>,
}

fn require(cx: &Context, check: Check, holds: bool, detail: impl FnOnce() -> String) {
    if check.judge(holds).is_err() {
        let mut first = cx.workload.stream_clients.violation.borrow_mut();
        first.get_or_insert_with(|| {
            (
                check,
                format!("stream protocol, at {} ms: {}", cx.now(), detail()),
            )
        });
    }
}

/// Creates the stream, before any fault.
pub(super) async fn prepare(cx: &Context) {
    if let Err(error) = create(cx).await {
        cx.world
            .fail("a route cannot be declared", format!("{STREAM}: {error}"));
    }
    cx.workload.stream_clients.is_created.set(true);
}

/// Runs the clients until the faults end.
pub(super) async fn run(cx: Context) {
    let (cx, all) = (&cx, &cx.workload.stream_clients);
    if !all.is_created.get() {
        return;
    }
    all.group.is_partition.set(cx.one_in(2));
    let publishers = (0..PUBLISHERS).map(|index| {
        reconnect(cx, "publisher", async move |link| {
            publisher::serve(link, index).await
        })
    });
    let members = (0..cx.between(2, 3)).map(|_| reconnect(cx, "member", group::serve));
    tokio::join!(biased; join_all(publishers), join_all(members), reconnect(cx, "reader", reader::serve), amqp::run(cx), move_stream(cx));
}

async fn create(cx: &Context) -> Result<()> {
    let (mut link, name) = (Link::open(cx).await?, group::SUPER_STREAM);
    let (partitions, binding_keys) = (vec!["protocol-idle", STREAM], vec!["0", "1"]);
    let is_limited = cx.uses(Feature::LengthLimits, 2);
    cx.workload.stream_clients.is_limited.set(is_limited);
    link.call(Request::CreateSuperStream {
        name,
        partitions,
        binding_keys,
        arguments: Vec::from_iter(is_limited.then_some(("max-length-bytes", "4000"))),
    })
    .await
    .map(drop)
}

async fn reconnect(cx: &Context, role: &str, serve: impl AsyncFn(Link) -> Result<()>) {
    while !cx.world.has_faults_ended() {
        let opened_ms = cx.now();
        let result = async { serve(Link::open(cx).await?).await }.await;
        let ending = format!("the {role} of {STREAM} from {opened_ms} ms ends with {result:?}");
        cx.world.note(&ending);
        if Faults::of(&cx.world).is_calm(opened_ms, cx.now()) {
            require(cx, Check::ConnectionStays, result.is_ok(), || ending);
        }
        cx.world.sleep(cx.skewed(20, 500)).await;
    }
}

async fn move_stream(cx: &Context) {
    while !cx.world.has_faults_ended() && cx.uses(Feature::QueueMoves, 1) {
        cx.world
            .sleep(cx.between(1, 2 * cx.longest_pause_ms()))
            .await;
        let count = ["all", "3", "5"][cx.between(0, 2) as usize];
        let words = ["set_replicas", "-p", VHOST, STREAM, count, "--timeout", "5"];
        let _ = ctl(&cx.world, cx.any_node(), &words).await;
    }
}

/// Completes all publishes, reads the stream, and judges the observations.
pub(super) async fn verify(cx: &Context) {
    let all = &cx.workload.stream_clients;
    let replicas = Some(
        cx.topology()
            .default_replicas
            .map_or(3, |count| count.min(3)),
    );
    let may_have_lost = || {
        cx.may_have_lost_metadata(true)
            || cx.world.may_have_lost(
                Stored {
                    durable: true,
                    replicas,
                },
                0,
            )
    };
    let deadline = cx.deadline();
    while all.is_created.get() && !may_have_lost() {
        let result = finish(cx).await;
        match (all.violation.take(), result) {
            (Some((check, detail)), _) => return cx.world.fail(check.text(), detail),
            (None, Ok(())) => return,
            (None, Err(obstacle)) => deadline.pause(format!("{STREAM}: {obstacle}")).await,
        }
    }
}

async fn finish(cx: &Context) -> Result<()> {
    // The delivery of a new message also ends a member whose connection is half open.
    for index in 0..PUBLISHERS {
        publisher::serve(Link::open(cx).await?, index).await?;
    }
    let stored = reader::read_all(Link::open(cx).await?).await?;
    publisher::judge(cx, &stored);
    reader::judge(Link::open(cx).await?, &stored).await?;
    group::judge(cx);
    group::serve(Link::open(cx).await?).await
}
