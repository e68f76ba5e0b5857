//! Opens and closes the channels of a session, and ends the session.

use std::borrow::BorrowMut;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

use leveret_amqp_codec::ReplyCode;
use leveret_host::blocking::run_blocking;
use leveret_topology::OwnerId;

use super::diagnostics::events;
use super::{ClientSession, Fault, SessionChannel};
use crate::clients::outbox::ChannelReport;
use crate::clients::pending_reply::Question;

/// A session's channels, indexed by their numbers. The protocol owns them, so `C` can add its state.
pub type Channels<C> = [Option<Box<C>>];

pub(super) fn each<C: BorrowMut<SessionChannel>>(
    channels: &Channels<C>,
) -> impl Iterator<Item = &SessionChannel> {
    channels.iter().flatten().map(|channel| C::borrow(channel))
}

#[inline]
pub(super) fn find_mut<C: BorrowMut<SessionChannel>>(
    channels: &mut Channels<C>,
    number: u16,
) -> Option<&mut SessionChannel> {
    channels
        .get_mut(usize::from(number))?
        .as_deref_mut()
        .map(C::borrow_mut)
}

/// Returns a lookup of each channel's generation. It yields 0 for a channel that is not open,
/// because nothing may be sent on it.
pub fn generations<C: BorrowMut<SessionChannel>>(
    channels: &Channels<C>,
) -> impl Fn(u16) -> u32 + '_ {
    |number| {
        let channel = channels.get(usize::from(number)).and_then(Option::as_deref);
        let open = channel.map(C::borrow).filter(|it| !it.is_closing());
        open.map_or(0, SessionChannel::generation)
    }
}

impl ClientSession {
    /// Opens a channel under a number that is not in use. A protocol without channels opens one.
    ///
    /// # Errors
    /// 530 beyond the channel limit of the connection, the node or the user.
    pub fn open_channel(&mut self, number: u16) -> Result<SessionChannel, Fault> {
        let Some(info) = self.info.clone() else {
            return Err(Fault::hard(
                ReplyCode::NotAllowed,
                "no virtual host is open",
            ));
        };
        let (open, max) = (info.channels.load(Ordering::Relaxed), info.channel_max);
        if max > 0 && open >= usize::from(max) {
            let text = format!(
                "number of channels opened ({open}) has reached the negotiated channel_max ({max})"
            );
            return Err(Fault::hard(ReplyCode::NotAllowed, text));
        }
        self.parts.rules.check_node_channel_limit(&self.base)?;
        self.check_channel_share()?;
        let (user, vhost) = (&info.user, &info.vhost);
        let limit = self
            .base
            .topology()
            .user(user)
            .and_then(|it| it.limits.max_channels);
        if limit.is_some_and(|limit| limit >= 0) {
            let all =
                self.in_use_elsewhere(user, vhost)? + self.base.connections().in_use(user, vhost);
            self.base
                .topology()
                .check_channel_limit(user, all.channels)?;
        }
        let channel = SessionChannel::new(number, self.next_generation());
        let totals = Arc::clone(channel.stats().totals());
        totals.set_active(self.now_ms);
        info.flows.lock().insert(number, totals);
        events::channel_created(&self.base, &info, number);
        self.base.connections().set_channels(&info, open + 1);
        self.stats.counts.channels_opened += 1;
        self.flow.count_request();
        Ok(channel)
    }

    /// Gives a new AMQP 0-9-1 channel the `default_consumer_prefetch`. The broker's own clients
    /// choose their prefetch themselves.
    pub fn set_default_prefetch(&mut self, channel: &mut SessionChannel) {
        let prefetch = self.config.queues.default_prefetch;
        let is_own = self
            .info
            .as_ref()
            .is_some_and(|info| info.traffic.is_in_process);
        if prefetch.count > 0 && !is_own {
            channel.set_prefetch(self, prefetch.count, false);
            if prefetch.is_global {
                channel.set_prefetch(self, prefetch.count, true);
            }
        }
    }

    /// Returns the generation for the next channel that is opened.
    pub(crate) fn next_generation(&mut self) -> u32 {
        self.generation = self.generation.wrapping_add(1);
        self.generation
    }

    /// Frees the number of a channel that is [released](SessionChannel::release).
    pub fn remove_channel(&mut self, number: u16) {
        if let Some(info) = &self.info {
            let open = info.channels.load(Ordering::Relaxed).saturating_sub(1);
            self.base.connections().set_channels(info, open);
            self.base.connections().remove_channel(info, number);
            events::channel_closed(&self.base, info, number);
        }
        self.stats.counts.channels_closed += 1;
    }

    /// Answers an operator's query for the session's channels.
    pub fn report<C: BorrowMut<SessionChannel>>(
        &self,
        channels: &Channels<C>,
        requester: &Sender<(OwnerId, Vec<ChannelReport>)>,
    ) {
        for query in self.base.connections().unacked.open() {
            each(channels).for_each(|channel| channel.report_unacked(self.id, &query));
        }
        let open = each(channels).filter(|channel| !channel.is_closing());
        let reports = open.map(|it| {
            it.report(
                self.publisher
                    .confirms
                    .unconfirmed(it.number(), it.generation()),
            )
        });
        let reports: Vec<ChannelReport> = reports.collect();
        self.answer_survey(
            channels,
            reports.iter().any(|it| it.confirm && it.unconfirmed > 0),
        );
        // The send fails only if the requester has stopped waiting.
        let _ = requester.send((self.id, reports));
    }

    /// Ends the session: requeues its unacknowledged deliveries and deletes its exclusive queues.
    pub fn release<C: BorrowMut<SessionChannel>>(&mut self, channels: &mut Channels<C>) {
        self.release_with(channels, |_| {});
    }

    /// Like [`ClientSession::release`]. `before_removal` runs after the channels are released,
    /// while the connection is still in the registry.
    pub(super) fn release_with<C: BorrowMut<SessionChannel>>(
        &mut self,
        channels: &mut Channels<C>,
        before_removal: impl FnOnce(&ClientSession),
    ) {
        // A proposal in flight may declare one more exclusive queue.
        let proposed = self.request.asked.was_asked(Question::Proposal);
        if self.release_all_but_queues(channels, before_removal) {
            self.parts.metadata.close_owner(self.id, proposed);
        }
    }

    /// Like [`ClientSession::release`], but as a request that succeeds once the exclusive queues are
    /// deleted on every node. Without a [quorum](ClientSession::has_quorum) the protocol may give
    /// it up; the deletion completes without the client.
    pub fn close<C: BorrowMut<SessionChannel>>(
        &mut self,
        channels: &mut Channels<C>,
    ) -> Result<(), Fault> {
        if self.is_open() {
            self.release_all_but_queues(channels, |_| {});
        }
        let id = self.id;
        self.ask(Question::Proposal, |parts, reply| {
            parts.metadata.close_owner_for(id, reply)
        })?;
        Ok(())
    }

    /// Releases channels and consumers. Returns whether the session was open, and so may own
    /// exclusive queues.
    fn release_all_but_queues<C: BorrowMut<SessionChannel>>(
        &mut self,
        channels: &mut Channels<C>,
        before_removal: impl FnOnce(&ClientSession),
    ) -> bool {
        self.end_request();
        self.now_ms = self.base.now_ms();
        self.outbox.close();
        self.flow.give_up_body();
        self.checks = Default::default();
        run_blocking(
            each(channels).map(SessionChannel::release_bytes).sum(),
            || {
                // Stop all consumers first, so that requeued messages do not go to another consumer
                // of this connection.
                each(channels).for_each(|channel| channel.stop_deliveries(self));
                for mut channel in channels.iter_mut().filter_map(Option::take) {
                    C::borrow_mut(&mut channel).release(self);
                    self.stats.counts.channels_closed += 1;
                }
            },
        );
        self.flush(|_| 0);
        before_removal(self);
        if let Some(mut calls) = self.calls.take() {
            calls.closed();
        }
        let info = self.info.take();
        if let Some(info) = &info {
            self.base.connections().remove(info.id);
            events::connection_closed(&self.base, info);
            info.flows.lock().clear();
            self.stats.counts.connections_closed += 1;
        }
        self.end_poll(channels);
        info.is_some()
    }
}
