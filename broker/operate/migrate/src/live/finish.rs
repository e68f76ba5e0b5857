//! The end of a live migration: moves the backlogs, then removes the objects of the bridge.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_amqp_codec::method::ExchangeDelete;
use leveret_client::amqp::{Closed, short};
use leveret_topology::PIN_EXCHANGE;
use tokio::time::{Instant, sleep};

use super::bridge::Bridge;
use super::broker::Broker;
use super::control::Counts;
use super::listing::{Listing, binding_method};
use super::{NEW, OLD, PAUSE};
use crate::leftovers::{ENDED, Survey};
use crate::mover::{Mover, Outcome};
use crate::progress::Progress;
use crate::queues::{self, OWN_PREFIX, Queue, SPARE_PREFIX, TAP_PREFIX};
use crate::state::{Created, State};
use crate::streams::Streams;
use crate::{Options, move_all, summary};

/// The time that the source may take to notice a dead connection of the bridge, and to report that.
const REQUEUE_TIMEOUT: Duration = Duration::from_secs(60);

/// Lists both sides once the source has no unacked messages. A dead connection of the bridge may
/// still hold some, and the counts of AMQP do not include them.
async fn list_settled(bridge: &Bridge) -> Result<[Listing; 2], String> {
    let deadline = Instant::now() + REQUEUE_TIMEOUT;
    loop {
        let sides = bridge.list().await?;
        let Some((name, _)) = sides[OLD].queues.iter().find(|(_, it)| it.has_unacked()) else {
            return Ok(sides);
        };
        let why = bridge.error(format!("queue {name:?} has unacked messages at the source"));
        if Instant::now() >= deadline {
            return Err(format!("{why}; run the command again"));
        }
        bridge
            .report
            .warn(format!("{why}; waiting for their requeue"));
        sleep(PAUSE[0]).await;
    }
}

/// Declares the queues that the destination lacks for the backlogs. Returns the source's queues
/// whose messages do not have to arrive.
async fn prepare(
    bridge: &Bridge,
    [old, new]: [Listing; 2],
    created: &Created,
) -> Result<BTreeSet<String>, Closed> {
    let mut exempt = BTreeSet::new();
    for (name, queue) in old.queues {
        let is_missing = !new.queues.contains_key(&name);
        let is_orphan = is_missing && queue.is_temporary() && created.queues[OLD].contains(&name);
        let is_exempt = if let Some(stream) = name.strip_prefix(TAP_PREFIX) {
            !new.queues.contains_key(stream)
        } else if is_orphan {
            // The twin of an expired queue may have got messages since.
            queue.flag("auto_delete")
                || queue.is_per_process()
                || bridge.controls[OLD]
                    .counts(&name)
                    .await?
                    .unwrap_or_default()
                    .ready
                    == 0
        } else {
            queue.is_stream()
                || queue.flag("exclusive")
                || name.starts_with(OWN_PREFIX)
                || name.starts_with("amq.")
        };
        if is_exempt {
            exempt.insert(name);
        } else if is_missing && !name.starts_with(TAP_PREFIX) {
            bridge.controls[NEW].call(queue.declare_queue()?).await?;
        }
    }
    Ok(exempt)
}

/// The links must have stopped. Nothing is removed unless all backlogs have arrived.
pub async fn finish(
    options: &Options,
    brokers: &[Rc<Broker>; 2],
    vhost: Option<&str>,
    bridges: &BTreeMap<String, Bridge>,
    state: &mut State,
) -> Result<ExitCode, String> {
    let mut exempt = BTreeMap::new();
    for (vhost, bridge) in bridges {
        let sides = list_settled(bridge).await?;
        let names = prepare(bridge, sides, &state.created(vhost)).await;
        exempt.insert(vhost, names.map_err(|why| bridge.error(why))?);
    }
    let covers = |queue: &Queue| {
        !exempt
            .get(&queue.vhost)
            .is_some_and(|names| names.contains(&queue.name))
    };
    let source = brokers[OLD].http();
    let mut listed = queues::list_current(&source, vhost).await?;
    listed.retain(|queue| !queue.name.starts_with(OWN_PREFIX));
    let (queues, mut skipped): (Vec<_>, Vec<_>) = listed.into_iter().partition(covers);
    // A copy that a binding has ended is still owed: no tap carries the messages of stream clients.
    let begun = bridges
        .keys()
        .map(|vhost| (vhost, state.created(vhost).copies));
    let begun = BTreeMap::from_iter(begun);
    let is_copied = |queue: &mut Queue| {
        begun
            .get(&queue.vhost)
            .is_some_and(|names| names.contains(&queue.name))
    };
    let (mut copied, destination) = (
        skipped.extract_if(.., is_copied).collect(),
        brokers[NEW].http(),
    );
    let streams = Streams::take(&source, &destination, &mut copied).await?;
    if let Some(stream) = copied.first() {
        return Err(format!(
            "the source no longer lets stream {stream} be copied; check its stream plugins"
        ));
    }
    for queue in &mut skipped {
        queue.why_not.get_or_insert(ENDED);
    }
    let (from, to) = (brokers[OLD].amqp().await?, brokers[NEW].amqp().await?);
    // The bridge's own queues and twins hold copies, and a copied stream is at the destination.
    let mut copies = BTreeSet::new();
    for vhost in bridges.keys() {
        let created = state.created(vhost);
        let names = created.queues[OLD].iter().chain(&created.copies);
        copies.extend(names.map(|name| (vhost.clone(), name.clone())));
    }
    let owes = |queue: &Queue| {
        let key = (queue.vhost.clone(), queue.name.clone());
        !options.leave_skipped && !queue.is_of_bridge() && !copies.contains(&key)
    };
    let mover = Mover::new(
        &source,
        (!options.allow_drops).then_some(&*destination),
        from,
        to,
        brokers[NEW].may_impersonate.get(),
        Progress::new(queues.iter().map(|queue| queue.messages).sum()),
        state,
    );
    let survey = Survey {
        source: &source,
        vhost,
        covers: &covers,
        owes: &owes,
    };
    let mut outcome = move_all(mover, &queues, &survey).await?;
    if let Some(streams) = streams {
        streams.finish(&mut outcome).await;
        explain_ended_copies(&streams, bridges, &mut outcome);
    }
    if let Some(queue) = outcome.served.keys().next() {
        return Err(format!(
            "queue {queue:?} has a consumer at the source again; run the command again"
        ));
    }
    if outcome.is_complete() {
        for bridge in bridges.values() {
            let sides = bridge.list().await?;
            remove(bridge, &sides, &state.created(&bridge.vhost))
                .await
                .map_err(|why| bridge.error(why))?;
            state.set_created(&bridge.vhost, &Created::default())?;
        }
        println!("The objects of the bridge are removed.");
    }
    Ok(summary(state, (&queues, &skipped), &outcome))
}

/// Adds the cause and the way out to the failure of each stream whose copy a binding has ended.
fn explain_ended_copies(
    streams: &Streams<'_>,
    bridges: &BTreeMap<String, Bridge>,
    outcome: &mut Outcome,
) {
    for stream in &streams.list {
        let bridge = bridges.get(&stream.vhost);
        if bridge.is_some_and(|bridge| !bridge.copier.copies(&stream.name))
            && let Some(failure) = outcome.failures.get_mut(&stream.to_string())
        {
            *failure = format!(
                "a binding has ended its copy, so messages and stored offsets may be missing: \
                 {failure}. To finish without them, delete the stream at the source instead"
            );
        }
    }
}

async fn remove(bridge: &Bridge, sides: &[Listing; 2], created: &Created) -> Result<(), Closed> {
    let [old, new] = &bridge.controls;
    remove_spares(bridge, sides).await?;
    for (name, queue) in &sides[OLD].queues {
        let stream = name.strip_prefix(TAP_PREFIX);
        if stream.is_none() && !created.queues[OLD].contains(name) {
            continue;
        }
        let is_needed = sides[NEW].queues.contains_key(stream.unwrap_or(name));
        let allows: fn(Counts) -> bool = if is_needed && !queue.is_stream() {
            |counts| counts == Counts::default()
        } else {
            |_| true
        };
        if !old.delete_if(name, allows).await? {
            return Err(Closed::Lost(format!(
                "queue {name:?} is still in use at the source; run the command again"
            )));
        }
    }
    for binding in created.bindings.intersection(&sides[OLD].bindings) {
        if !(binding.to_queue && created.queues[OLD].contains(&binding.destination)) {
            old.call(binding_method(binding, false)?).await?;
        }
    }
    for name in &created.exchanges {
        match old
            .call(ExchangeDelete {
                exchange: short(name)?,
                if_unused: true,
                ..Default::default()
            })
            .await
        {
            // An exchange stays if a client has bound to it since.
            Err(why) if !why.is(ReplyCode::PreconditionFailed) => return Err(why),
            _ => {}
        }
    }
    for (name, queue) in &sides[NEW].queues {
        let is_orphan = queue.flag("auto_delete") && !sides[OLD].queues.contains_key(name);
        if name.starts_with(TAP_PREFIX) {
            new.delete_if(name, |_| true).await?;
        } else if (is_orphan || queue.is_per_process()) && created.queues[NEW].contains(name) {
            new.delete_if(name, |counts| counts.consumers == 0).await?;
        }
    }
    for (control, side) in bridge.controls.iter().zip(sides) {
        if side.obeys_pins.is_some() {
            let exchange = short(PIN_EXCHANGE)?;
            control
                .call(ExchangeDelete {
                    exchange,
                    ..Default::default()
                })
                .await?;
        }
    }
    Ok(())
}

/// Fails if the source has deleted a queue since the last round, and its spare has messages.
async fn remove_spares(bridge: &Bridge, [old, new]: &[Listing; 2]) -> Result<(), Closed> {
    for spare in old.queues.keys() {
        let Some(name) = spare.strip_prefix(SPARE_PREFIX) else {
            continue;
        };
        let allows: fn(Counts) -> bool =
            if new.queues.contains_key(name) && !old.pinned.contains(name) {
                |counts| counts == Counts::default()
            } else {
                |_| true
            };
        if !bridge.controls[OLD].delete_if(spare, allows).await? {
            return Err(Closed::Lost(format!(
                "queue {spare:?} has messages at the source; run the command again"
            )));
        }
    }
    Ok(())
}
