//! Checks a connection's consumers, and applies `consumer-timeout-action` as its protocol can.

use leveret_topology::TimeoutAction;

use super::{ClientProtocol, Notice, Reaction, fail_channels};
use crate::clients::outbox::ConsumerCheck;
use crate::session::channel::deadlines::Late;
use crate::session::channels::{each, find_mut};
use crate::session::flow::backpressure::{is_blocked, is_suspended};
use crate::session::{Encoder, Ending, Fault, SessionChannel, generations};

#[cold]
pub(super) fn check(protocol: &mut impl ClientProtocol) {
    if is_suspended(protocol) {
        return;
    }
    let is_output_full = protocol.split().2.is_full();
    let (client, channels, _) = protocol.split();
    (
        client.driver.is_consumer_check_due,
        client.checks.is_cancelling,
    ) = (false, false);
    let check = client.begin_check();
    if check.is_some() {
        client.begin_poll();
        client.note_stall(is_output_full);
    }
    let open = each(channels).filter(|channel| !channel.is_closing());
    for number in Vec::from_iter(open.map(SessionChannel::number)) {
        if let Some(check) = check
            && let Err(fault) = check_channel(protocol, number, check)
        {
            fail_channels(protocol, vec![(number, fault)]);
        }
        let cancelled = {
            let (client, channels, mut encoder) = protocol.split();
            find_mut(channels, number).map(|it| it.finish_cancels(client, &mut encoder))
        };
        for (handle, reason) in cancelled.into_iter().flatten() {
            protocol.notify(Notice::ConsumerFailed(handle, reason));
        }
    }
}

/// An error must close the channel.
fn check_channel(
    protocol: &mut impl ClientProtocol,
    number: u16,
    check: ConsumerCheck,
) -> Result<(), Fault> {
    let can_cancel = protocol.timeout_reaction(true, &[]) != Reaction::Close;
    let (client, channels, _) = protocol.split();
    let Some(channel) = find_mut(channels, number) else {
        return Ok(());
    };
    for (index, fault) in channel.forbidden_consumers(client) {
        let ending = if can_cancel {
            Ending::Consumer
        } else {
            Ending::Channel
        };
        client.log(channel.refused_consumer(client, index, ending, &fault.text));
        if !can_cancel {
            return Err(fault);
        }
        channel.begin_cancel(client, index, fault);
    }
    if check == ConsumerCheck::AutomaticAcks {
        return Ok(());
    }
    channel.check_stall(client)?;
    let all = channel.find_late(client);
    if all.is_empty() {
        return Ok(());
    }
    let result = (all.into_iter()).try_for_each(|late| take_back(protocol, number, late));
    // The requeues are submitted after all late consumers have stopped, so none of those gets them.
    let (client, channels, _) = protocol.split();
    client.flush(generations(channels));
    client.outbox.wake();
    result
}

fn take_back(protocol: &mut impl ClientProtocol, number: u16, late: Late) -> Result<(), Fault> {
    let channel = find_mut(protocol.split().1, number);
    let tag = channel.and_then(|it| Some(it.consumer_tag(late.consumer?)?.to_vec()));
    let reaction = match (late.action, tag) {
        (TimeoutAction::Close, _) => Reaction::Close,
        // The client takes no messages, and would get this one after its requeue.
        _ if protocol.has_unsent(number, &late.tags) => Reaction::Close,
        (_, None) => Reaction::Requeue,
        // No ack was admitted behind the client's publish, so each redelivery could fail too.
        (TimeoutAction::Requeue, _) if is_blocked(protocol) => Reaction::Close,
        (action, Some(tag)) => protocol.timeout_reaction(action == TimeoutAction::Cancel, &tag),
    };
    let (client, channels, _) = protocol.split();
    let (Some(channel), Some(&oldest)) = (find_mut(channels, number), late.tags.first()) else {
        return Ok(());
    };
    let holder = channel.holder_names(client, oldest, late.consumer);
    if reaction == Reaction::Close {
        return Err(client.timeout_fault(Ending::Channel, &holder, number, late.timeout_ms));
    }
    channel.mark_late(client, &late);
    match (reaction, late.consumer) {
        (Reaction::Cancel, Some(index)) if !channel.is_cancelling(index) => {
            let reason = client.timeout_fault(Ending::Consumer, &holder, number, late.timeout_ms);
            channel.begin_cancel(client, index, reason);
        }
        _ => client.warn_of_requeue(&holder, late.tags.len(), late.timeout_ms),
    }
    channel.requeue_late(client, &late);
    protocol.forget_late(number, &late.tags, reaction);
    Ok(())
}
