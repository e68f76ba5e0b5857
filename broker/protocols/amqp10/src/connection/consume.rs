//! Flow control and settlement of outgoing links (parts 2.6.7 and 3.4).

use leveret_amqp10_codec::Value::{self, Bool, Uint};
use leveret_amqp10_codec::descriptor::{
    ACCEPTED, DISPOSITION, MODIFIED, RECEIVED, REJECTED, RELEASED,
};
use leveret_amqp10_codec::message::added::may_annotate;
use leveret_node::session::{ClientSession, Modified, Output, SessionChannel};
use leveret_queue::Settle;
use leveret_queue::amendment::put_annotation;

use super::{Connection, channel_of};
use crate::error::{Error, NOT_IMPLEMENTED, Result};
use crate::link::{Link, consumer_tag};
use crate::session::Session;

/// What is left of a window or credit that the client `granted` when it had `seen` so many of the
/// frames or deliveries that the broker has `sent`.
fn remaining(granted: u32, seen: u32, sent: u32) -> u32 {
    granted.saturating_add_signed(seen.wrapping_sub(sent).cast_signed())
}

/// The annotations of a `modified` outcome that a consumer may set, in the form that a queue takes.
fn annotations_of(map: Value<'_>) -> Result<Vec<u8>> {
    map.check()?;
    let mut annotations = Vec::new();
    if let Value::Map(mut items) = map {
        while let (Some(key), Some(Value::Encoded(value))) = (items.next(), items.next_encoded()) {
            if let Some(name) = key.bytes().filter(|name| may_annotate(name)) {
                put_annotation(&mut annotations, name, value);
            }
        }
    }
    Ok(annotations)
}

impl Connection {
    /// Handles the client's flow.
    pub(super) fn update_flow(&mut self, channel: u16, performative: Value<'_>) -> Result {
        let [
            next_incoming_id,
            window,
            _,
            outgoing_window,
            handle,
            count,
            credit,
            _,
            drain,
            echo,
        ] = performative.fields()?;
        let (drain, echo) = (drain.flag()?, echo.flag()?);
        // New credit must find the messages that the client has released before.
        if std::mem::take(&mut self.has_requeued) {
            self.flush();
        }
        let (session, out) = self.wire.session(channel)?;
        session.remote_outgoing = (outgoing_window.number_or(0)?, session.next_incoming_id);
        session.remote_window = remaining(
            window.number()?,
            next_incoming_id.number_or(0)?,
            session.next_outgoing_id,
        );
        if handle.is_null() {
            session.send_backlog(out);
            if echo {
                session.put_flow(out, &[]);
            }
            return Ok(());
        }
        let handle = handle.number()?;
        let is_stalled = session.backlog.stalls(handle);
        match session.link(handle)? {
            Link::Outgoing(link) => {
                let before = link.credit;
                if !credit.is_null() {
                    link.credit =
                        remaining(credit.number()?, count.number_or(0)?, link.delivery_count);
                }
                let asks_for_more = drain || link.credit > before;
                link.drains = drain;
                link.owes_flow |= drain || echo;
                let ready = link.waiting.len().min(link.credit as usize);
                link.use_credit(ready as u32);
                link.is_stalled = is_stalled;
                channel_of(&mut self.channels, channel)?.set_credit(
                    &self.client,
                    &consumer_tag(handle),
                    link.queue_credit(),
                );
                for held in Vec::from_iter(link.waiting.drain(..ready)) {
                    session.backlog.push(held);
                }
                session.has_link_work |= drain || echo;
                // A client need not send an outcome for a delivery that the broker has settled.
                if asks_for_more && let Some((_, tag)) = session.last_late.remove(&handle) {
                    channel_of(&mut self.channels, channel)?.note_response(
                        &self.client,
                        tag,
                        false,
                    );
                }
            }
            Link::Incoming(link) if echo => {
                let credit = link.credit;
                session.grant(out, handle, credit);
            }
            _ => {}
        }
        session.send_backlog(out);
        Ok(())
    }

    /// Handles the client's disposition.
    pub(super) fn disposition(&mut self, channel: u16, performative: Value<'_>) -> Result {
        let [role, first, last, settled, state] = performative.fields()?;
        let (first, is_settled) = (first.number()?, settled.flag()?);
        let last = last.number_or(first)?;
        if !role.flag()? {
            // The broker settles a client's delivery itself, with its outcome.
            return Ok(());
        }
        let annotations;
        let mut modified = None;
        let how = match state
            .composite()
            .or(state.is_null().then_some((RECEIVED, state)))
        {
            Some((ACCEPTED, _)) => Settle::Ack,
            Some((REJECTED, _)) => Settle::Drop,
            Some((RECEIVED, _)) if !is_settled => return Ok(()),
            // A settlement without an outcome gets the source's default.
            Some((RELEASED | RECEIVED, _)) => Settle::Requeue,
            Some((MODIFIED, fields)) => {
                let [failed, undeliverable, map] = fields.fields()?;
                annotations = annotations_of(map)?;
                modified = Some(Modified {
                    has_failed: failed.flag()?,
                    is_undeliverable: undeliverable.flag()?,
                    annotations: &annotations,
                });
                Settle::Requeue
            }
            _ => {
                return Err(Error::session(
                    NOT_IMPLEMENTED,
                    "unsupported delivery state",
                ));
            }
        };
        self.has_requeued |= how == Settle::Requeue;
        let (session, _) = self.wire.session(channel)?;
        let open = channel_of(&mut self.channels, channel)?;
        while let Some(tag) = session.take_unsettled(first, last) {
            match modified {
                Some(outcome) => open.modify(&mut self.client, tag, outcome)?,
                None => open.settle(&mut self.client, tag, false, how)?,
            }
        }
        if !session.last_late.is_empty() {
            super::late::note_disposition(session, open, &self.client, (first, last));
        }
        if session.has_suspended {
            super::late::resume(session, open, &self.client);
        }
        if !is_settled {
            state.check()?;
            self.wire.send(
                channel,
                DISPOSITION,
                &[Bool(false), Uint(first), Uint(last), Bool(true), state],
            );
        }
        Ok(())
    }

    /// Adds the acks of sent pre-settled deliveries to the batch. Returns whether there were any.
    pub(super) fn acknowledge_presettled(&mut self) -> bool {
        let mut has_any = false;
        for channel in &self.wire.active {
            let Some(Some(session)) = self.wire.sessions.get_mut(usize::from(*channel)) else {
                continue;
            };
            if !session.presettled.is_empty()
                && let Ok(open) = channel_of(&mut self.channels, session.channel)
            {
                for tag in session.presettled.drain(..) {
                    has_any |= open
                        .settle(&mut self.client, tag, false, Settle::Ack)
                        .is_ok();
                }
            }
        }
        self.wire.deactivate_idle();
        has_any
    }

    /// Follows the sessions' windows, answers drains and echoes, and detaches failed links.
    pub(super) fn serve_links(&mut self) {
        let mut failed = Vec::new();
        for channel in &self.wire.active {
            let Some(Some(session)) = self.wire.sessions.get_mut(usize::from(*channel)) else {
                continue;
            };
            if !session.has_link_work && !session.backlog.has_changed {
                continue;
            }
            if let Ok(open) = channel_of(&mut self.channels, session.channel) {
                follow_window(session, open, &self.client);
                session.has_link_work = true;
                if !self.is_suspended {
                    answer_flows(session, open, &self.client, &mut self.wire.output);
                    failed.extend(session.links.iter_mut().filter_map(
                        |(handle, link)| match link {
                            Link::Outgoing(link) => {
                                Some((session.channel, *handle, link.failure.take()?))
                            }
                            _ => None,
                        },
                    ));
                }
            }
        }
        for (channel, handle, error) in failed {
            self.detach_link(channel, handle, &error);
        }
    }
}

/// Withholds the credit of stalled links from their queues, and returns it to the others.
fn follow_window(session: &mut Session, open: &mut SessionChannel, client: &ClientSession) {
    if !std::mem::take(&mut session.backlog.has_changed) {
        return;
    }
    let mut changed = Vec::new();
    for (&handle, link) in &mut session.links {
        if let Link::Outgoing(link) = link
            && link.is_stalled != session.backlog.stalls(handle)
        {
            link.is_stalled = !link.is_stalled;
            changed.push((handle, link.queue_credit()));
        }
    }
    // The first link can fill the backlog again, so another one begins each time.
    let first = changed.partition_point(|it| it.0 < session.next_turn);
    changed.rotate_left(first);
    if let Some((handle, _)) = changed.iter().find(|it| it.1 > 0) {
        session.next_turn = handle.wrapping_add(1);
    }
    for (handle, credit) in changed {
        open.set_credit(client, &consumer_tag(handle), credit);
    }
}

/// Sends the flows that the links owe, each after the deliveries that it counts.
fn answer_flows(
    session: &mut Session,
    open: &mut SessionChannel,
    client: &ClientSession,
    out: &mut Output,
) {
    let mut flows = Vec::new();
    session.has_link_work = false;
    for (&handle, link) in &mut session.links {
        let Link::Outgoing(link) = link else { continue };
        if !link.owes_flow || link.is_stalled {
            continue;
        }
        let Some(backlog) = open.poll_credit(client, &consumer_tag(handle), link.drains) else {
            session.has_link_work = true;
            continue;
        };
        if link.drains {
            link.use_credit(link.credit);
        }
        link.owes_flow = false;
        let available = u32::try_from(backlog + link.waiting.len() as u64).unwrap_or(u32::MAX);
        flows.push([
            Uint(handle),
            Uint(link.delivery_count),
            Uint(link.credit),
            Uint(available),
            Bool(link.drains),
        ]);
    }
    for fields in flows {
        session.put_flow(out, &fields);
    }
}
