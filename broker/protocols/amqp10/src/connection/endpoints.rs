//! Begins and ends sessions, and detaches links.

use leveret_amqp10_codec::Value::{self, Bool, Encoded, Uint, Ushort};
use leveret_amqp10_codec::descriptor::{BEGIN, DETACH, END};
use leveret_node::session::{Ending, Fault, SessionChannel};
use leveret_topology::QueueInfo;

use super::{Connection, channel_of};
use crate::error::{Error, FRAMING_ERROR, ILLEGAL_STATE, RESOURCE_DELETED, Result};
use crate::link::{Incoming, Link, consumer_tag, handle_of};
use crate::session::{OUTGOING_WINDOW, Session, channel_number};

pub(super) fn queue_deleted() -> Error {
    Error::link(RESOURCE_DELETED, "the link's queue was deleted")
}

fn insert<T>(slots: &mut Vec<Option<Box<T>>>, index: u16, value: T) {
    slots.resize_with(slots.len().max(usize::from(index) + 1), || None);
    slots[usize::from(index)] = Some(Box::new(value));
}

impl Connection {
    pub(super) fn begin(&mut self, channel: u16, performative: Value<'_>) -> Result {
        let [
            remote_channel,
            next_outgoing_id,
            incoming_window,
            outgoing_window,
        ] = performative.fields()?;
        let settings = &self.client.protocols().amqp10;
        if channel >= settings.session_max {
            let text = format!(
                "channel {channel} exceeds the limit of {} sessions",
                settings.session_max
            );
            return Err(Error::connection(FRAMING_ERROR, text));
        }
        if !remote_channel.is_null() || self.wire.session(channel).is_ok() {
            return Err(Error::connection(
                ILLEGAL_STATE,
                format!("unexpected begin on channel {channel}"),
            ));
        }
        let session = Session {
            channel,
            frame_max: self.remote_frame_max,
            window: settings.incoming_window,
            next_incoming_id: next_outgoing_id.number()?,
            remote_outgoing: (outgoing_window.number_or(0)?, next_outgoing_id.number()?),
            remote_window: incoming_window.number()?,
            ..Session::default()
        };
        let handle_max = settings.link_max.saturating_sub(1);
        let mut opened = self.client.open_channel(channel_number(channel))?;
        opened.select_confirms()?;
        let fields = [
            Ushort(channel),
            Uint(0),
            Uint(session.window),
            Uint(OUTGOING_WINDOW),
            Uint(handle_max),
        ];
        self.wire.send(channel, BEGIN, &fields);
        insert(&mut self.channels, channel_number(channel), opened);
        insert(&mut self.wire.sessions, channel, session);
        Ok(())
    }

    /// Handles the client's end.
    pub(super) fn end(&mut self, channel: u16) -> Result {
        self.release_session(channel);
        while let Some((&handle, _)) = self.wire.session(channel)?.0.temporary.first_key_value() {
            self.delete_temporary(channel, handle)?;
        }
        if self.wire.sessions[usize::from(channel)]
            .take()
            .is_some_and(|it| !it.is_ended)
        {
            self.wire.send(channel, END, &[]);
        }
        Ok(())
    }

    /// Ends a session with an error.
    pub(super) fn end_session(&mut self, channel: u16, error: &Error) {
        error.log(&self.client, Ending::Channel, channel, None);
        self.flush();
        self.release_session(channel);
        if self
            .wire
            .session(channel)
            .is_ok_and(|(it, _)| !std::mem::replace(&mut it.is_ended, true))
        {
            self.wire.send(channel, END, &[Encoded(&error.encode())]);
        }
    }

    /// Ends the sessions of the channels with these numbers. The log has the reasons.
    pub(super) fn end_sessions(&mut self, failed: Vec<(u16, Fault)>) {
        for (number, fault) in failed {
            self.end_session(number - 1, &Error::from(fault).logged());
        }
    }

    /// Drops a session's links, and requeues its unsettled deliveries.
    fn release_session(&mut self, channel: u16) {
        let number = channel_number(channel);
        if let Some(mut open) = self
            .channels
            .get_mut(usize::from(number))
            .and_then(Option::take)
        {
            open.release(&mut self.client);
            self.client.remove_channel(number);
        }
        if let Ok((session, _)) = self.wire.session(channel) {
            self.intake
                .shrink(session.links.values().map(Link::partial_bytes).sum());
            let temporary = std::mem::take(&mut session.temporary);
            *session = Session {
                channel,
                temporary,
                is_ended: session.is_ended,
                ..Session::default()
            };
        }
    }

    /// Handles the client's detach.
    pub(super) fn detach(&mut self, channel: u16, performative: Value<'_>) -> Result {
        let [handle, closed] = performative.fields()?;
        let (handle, closed) = (handle.number()?, closed.flag()?);
        let (session, _) = self.wire.session(channel)?;
        session.keep_settled(handle);
        let link = session.link(handle)?;
        let is_answer = matches!(link, Link::Detached);
        if matches!(link, Link::Incoming(_) | Link::Outgoing(_)) {
            self.release_link(channel, handle, Link::Detaching);
        }
        self.delete_temporary(channel, handle)?;
        let (session, _) = self.wire.session(channel)?;
        session.links.remove(&handle);
        session.labels.remove(&handle);
        if !is_answer {
            self.wire
                .send(channel, DETACH, &[Uint(handle), Bool(closed)]);
        }
        Ok(())
    }

    /// Closes a link with an error.
    pub(super) fn detach_link(&mut self, channel: u16, handle: u32, error: &Error) {
        self.detach_for_message(channel, handle, error, None);
    }

    /// Like [`Self::detach_link`]. `tag` names the settled message that has caused the error.
    pub(super) fn detach_for_message(
        &mut self,
        channel: u16,
        handle: u32,
        error: &Error,
        tag: Option<&[u8]>,
    ) {
        let link = self.incoming(channel, handle);
        let queue = link.and_then(|link| Some(link.queue.as_ref()?.name.to_string()));
        error.log(&self.client, Ending::Link, channel, queue);
        self.flush();
        self.release_link(channel, handle, Link::Detached);
        let error = tag.map_or_else(|| error.encode(), |tag| error.encode_for(tag));
        let fields = [Uint(handle), Bool(true), Encoded(&error)];
        self.wire.send(channel, DETACH, &fields);
    }

    /// Closes the sending links whose queues are deleted. It waits while a frame is suspended,
    /// because that frame may be a transfer of such a link.
    #[inline]
    pub(super) fn detach_lost_senders(&mut self) {
        if self.is_suspended || !self.client.take_lost_target() {
            return;
        }
        let is_deleted = |queue: &QueueInfo| self.client.is_deleted(queue);
        let lost = self.incoming_links(|link| link.queue.as_deref().is_some_and(is_deleted));
        for (channel, handle) in lost {
            self.detach_link(channel, handle, &queue_deleted());
        }
    }

    /// The channel and handle of each incoming link that passes `test`.
    pub(super) fn incoming_links(&self, test: impl Fn(&Incoming) -> bool) -> Vec<(u16, u32)> {
        let mut found = Vec::new();
        for session in self.wire.sessions.iter().flatten() {
            for (handle, link) in &session.links {
                if matches!(link, Link::Incoming(link) if test(link)) {
                    found.push((session.channel, *handle));
                }
            }
        }
        found
    }

    /// Stops a link, and requeues its unsettled deliveries.
    fn release_link(&mut self, channel: u16, handle: u32, state: Link) {
        if let Ok(open) = channel_of(&mut self.channels, channel) {
            open.release_consumer(&mut self.client, &consumer_tag(handle));
        }
        if let Ok((session, _)) = self.wire.session(channel) {
            self.intake
                .shrink(session.links.get(&handle).map_or(0, Link::partial_bytes));
            session.retire(handle, state);
            // The link's deliveries may have stalled the others, and its release took the outbox.
            self.client.outbox().wake();
        }
    }

    fn delete_temporary(&mut self, channel: u16, handle: u32) -> Result {
        let temporary = &mut self.wire.session(channel)?.0.temporary;
        let Some(queue) = temporary.get(&handle) else {
            return Ok(());
        };
        // The queue is exclusive, so after a refusal it ends with the connection.
        if self
            .client
            .delete_queue(queue, false, false)
            .is_err_and(|fault| fault.waits)
        {
            return Err(Error::wait());
        }
        temporary.remove(&handle);
        self.end_step(None)
    }

    pub(super) fn consumer_cancelled(&mut self, consumer: u64, reason: Option<Error>) {
        let (number, generation, index) = SessionChannel::split_handle(consumer);
        if let Ok(open) = channel_of(&mut self.channels, number - 1)
            && open.generation() as u16 == generation
            && let Some(handle) = open.consumer_tag(index).map(handle_of)
        {
            let text = "the link's queue was deleted or has cancelled it";
            let error = reason.unwrap_or_else(|| Error::link(RESOURCE_DELETED, text));
            // The detach would requeue the pre-settled deliveries that were just sent.
            self.acknowledge_presettled();
            self.detach_link(number - 1, handle, &error.logged());
        }
    }
}
