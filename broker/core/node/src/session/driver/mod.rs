//! The driver: the one [`ProtocolConnection`], for every [`ClientProtocol`].
//!
//! It owns the order of the session's calls, the writing of the output and the connection's part of
//! the memory breakdown. [`FlowControl`](super::FlowControl) decides when the input waits.
//!
//! | call | order |
//! |---|---|
//! | `input` | `parse` for each frame until one must wait; `after_input`; submit the batch; confirms |
//! | `poll` | confirms; `resume`; the check of consumers; revoked permissions; deliveries; `after_deliveries`; `max-bytes`; events; journal wakeup |
//! | `tick` | a close without a quorum; the timer for the check of consumers; empty buffers |

pub(super) mod connection;
mod consumers;
pub(super) mod output;
mod protocol;
pub(super) mod write_progress;

use std::io::IoSlice;

use leveret_amqp_codec::ReplyCode;
use leveret_queue::memory::{Area, Charge};
use leveret_stats::Flow;

use super::channels::{each, find_mut};
use super::flow::backpressure::{is_blocked, is_suspended, stops_frames};
use super::flow::read_ahead::Search;
use super::flow::{backpressure, hang_up, read_ahead, vhost_block};
use super::{
    ClientSession, Fault, Heartbeats, Lifecycle, ProtocolConnection, Reading, SessionChannel,
};
use crate::clients::outbox::Event;

pub use super::flow::backpressure::RESERVED_BYTES_MIN;
pub use protocol::{ClientProtocol, Notice, OutputRef, Parsed, Reaction, Skimmed, Status};

/// The driver's state of one connection. The session stores it.
#[derive(Debug)]
pub(super) struct DriverState {
    /// The last input left a complete frame.
    is_input_deferred: bool,
    /// The last input published a request or a reply, and added a confirm to the output.
    has_confirmed_rpc: bool,
    /// The last poll left the deliveries in the outbox, if there were any.
    has_skipped_outbox: bool,
    /// It did so although the output was empty, so the deliveries may wait for acks.
    pub(super) awaits_acks: bool,
    /// The consumers must be checked as soon as no frame is unfinished.
    is_consumer_check_due: bool,
    /// Counts the connection's buffers in the memory breakdown.
    charge: Charge,
}

impl DriverState {
    pub(super) fn new() -> DriverState {
        DriverState {
            is_input_deferred: false,
            has_confirmed_rpc: false,
            has_skipped_outbox: false,
            awaits_acks: false,
            is_consumer_check_due: false,
            charge: Charge::new(Area::Connections, 0),
        }
    }
}

impl<P: ClientProtocol> ProtocolConnection for P {
    fn client(&self) -> &ClientSession {
        self.parts().0
    }

    fn client_mut(&mut self) -> &mut ClientSession {
        self.split().0
    }

    fn input(&mut self, bytes: &[u8]) -> usize {
        self.client_mut().begin_read();
        self.client_mut().flow.begin_input();
        let mut rest = bytes;
        while !rest.is_empty() && self.lifecycle() != Lifecycle::Closed {
            let parsed = if stops_frames(self) || self.client().should_yield() {
                Parsed::Deferred
            } else {
                self.parse(rest)
            };
            let Parsed::Consumed(size) = parsed else {
                if parsed == Parsed::Blocked && read_ahead::search(self, rest) == Search::Admitted {
                    continue;
                }
                let client = self.client_mut();
                client.driver.is_input_deferred |= parsed != Parsed::Incomplete;
                if parsed == Parsed::Blocked {
                    client.flow.set_blocked(true);
                }
                break;
            };
            rest = rest.get(size..).unwrap_or_default();
            self.client_mut().flow.note_parsed(size);
            check_consumers_if_due(self);
        }
        self.after_input();
        let (client, channels, mut encoder) = self.split();
        client.end_read(channels);
        client.send_confirms(channels, &mut encoder);
        client.driver.has_confirmed_rpc = client.has_confirmed_rpc();
        client.flow.end_input();
        client.end_poll(channels);
        bytes.len() - rest.len()
    }

    fn read_ahead(&mut self, unparsed: &[u8]) -> bool {
        if !is_blocked(self) {
            return false;
        }
        let search = read_ahead::search(self, unparsed);
        if search == Search::Admitted {
            let client = self.client_mut();
            client.flow.set_blocked(false);
            client.driver.is_input_deferred = true;
        }
        search == Search::NeedsInput
    }

    fn admit_rest(&mut self, unparsed: &[u8]) -> usize {
        hang_up::admit(self, unparsed)
    }

    fn drop_rest(&mut self, unparsed: &[u8]) {
        hang_up::drop_all(self, unparsed);
    }

    fn take_input_deferred(&mut self) -> bool {
        std::mem::take(&mut self.client_mut().driver.is_input_deferred)
    }

    fn frame_size(&self, partial: &[u8]) -> Option<usize> {
        self.announced_size(partial)
    }

    fn poll(&mut self) {
        let was_stopped = self.client().driver.is_input_deferred && self.reading() == Reading::No;
        // Resumed steps publish as input does.
        self.client_mut().begin_read();
        self.client_mut().flow.retry_awaited_body();
        let client = self.client_mut();
        client.driver.is_consumer_check_due |=
            client.outbox.has_consumer_check() || client.checks.is_cancelling;
        loop {
            advance(self);
            let may_deliver = self.resume() && !self.client().flow.has_hung_up();
            check_consumers_if_due(self);
            if self.client().has_rechecks() {
                recheck_permissions(self);
            }
            deliver(self, may_deliver);
            self.after_deliveries();
            vhost_block::follow(self);
            if self.client().deliveries.has_events() {
                handle_events(self);
            }
            let record = self.status().awaited_record;
            // A record that is durable already wakes nobody.
            if !self.client_mut().await_journal(record) {
                break;
            }
        }
        if was_stopped && self.reading() == Reading::Yes {
            // No new bytes may arrive that would make the task pass the deferred input.
            self.client().outbox().wake();
        }
        let (client, channels, _) = self.split();
        client.end_poll(channels);
    }

    /// Usually nothing is left to do, and this takes no lock and reads no clock.
    fn poll_unwoken(&mut self) {
        let client = self.client();
        if P::POLLS_AFTER_INPUT
            || client.deliveries.has_pending()
            || client.deliveries.has_events()
            || client.driver.has_skipped_outbox
            || self.reading() != Reading::Yes
            || self.client_mut().await_journal(None)
        {
            self.poll();
        }
    }

    fn reading(&self) -> Reading {
        backpressure::reading(self)
    }

    fn lifecycle(&self) -> Lifecycle {
        self.status().lifecycle
    }

    fn flow(&self) -> Flow {
        backpressure::flow(self)
    }

    fn is_blocked_and_idle(&self) -> bool {
        is_blocked(self) && !each(self.parts().1).any(SessionChannel::has_consumers_or_unacked)
    }

    fn watches_for_hang_up(&self) -> bool {
        self.status().watches_for_hang_up
    }

    fn note_hang_up(&mut self, unread_bytes: usize) {
        self.notify(Notice::HungUp(unread_bytes));
    }

    fn has_confirmed_rpc(&self) -> bool {
        self.client().driver.has_confirmed_rpc
    }

    fn mark_lost_deliveries(&mut self) {
        self.mark_redeliveries();
    }

    fn has_output(&self) -> bool {
        let (buffer, progress) = self.parts().2;
        progress.held_bytes(buffer) > 0 && !self.status().holds_output
    }

    fn output_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let (buffer, progress) = self.parts().2;
        progress.slices(buffer, usize::MAX, slices)
    }

    fn advance_output(&mut self, count: usize) {
        let (buffer, progress) = self.output();
        progress.advance(buffer, count);
        self.client_mut().checks.stalled_since_ms = None;
    }

    fn discard_output(&mut self) {
        let (buffer, progress) = self.output();
        progress.discard(buffer);
    }

    fn heartbeats(&self) -> Heartbeats {
        self.status().heartbeats
    }

    fn send_heartbeat(&mut self) {
        self.notify(Notice::HeartbeatDue);
    }

    fn tick(&mut self) -> bool {
        if self.lifecycle() == Lifecycle::Finishing && !self.client().has_quorum() {
            self.notify(Notice::NoQuorum);
        }
        self.notify(Notice::Tick);
        self.client_mut().start_check_timer();
        free_buffers(self);
        self.has_output() || self.lifecycle() != Lifecycle::Open
    }

    fn account(&mut self, input_bytes: usize) {
        // A memory alarm wakes every connection.
        if self.client().alarms().memory() {
            free_buffers(self);
        }
        let buffers = input_bytes + self.output().0.capacity() + self.own_bytes();
        let client = self.client_mut();
        let bytes = size_of::<P>() + buffers + client.deliveries.buffer_bytes();
        client.driver.charge.set(bytes);
    }

    fn close_for_timeout(&mut self, why: &str) -> bool {
        self.notify(Notice::TimedOut(why.to_owned()));
        self.lifecycle() == Lifecycle::Closed
    }

    fn abort(&mut self, why: &str) {
        if self.lifecycle() == Lifecycle::Open {
            self.client().log_hang_up(why);
        }
        if !self.status().outlives_client {
            self.terminate();
        }
    }

    fn release(&mut self) {
        self.terminate();
    }
}

/// Continues a large message, and sends the confirms that are ready.
#[inline]
fn advance(protocol: &mut impl ClientProtocol) {
    let (client, channels, mut encoder) = protocol.split();
    client.advance(channels, &mut encoder);
}

#[inline]
fn deliver(protocol: &mut impl ClientProtocol, may_deliver: bool) {
    let is_written = protocol.output().0.is_empty();
    let (client, channels, mut encoder) = protocol.split();
    if !may_deliver {
        client.deliveries.take_urgent();
    }
    client.driver.has_skipped_outbox = !(may_deliver && client.deliver(channels, &mut encoder));
    client.driver.awaits_acks = client.driver.has_skipped_outbox && is_written;
}

fn handle_events(protocol: &mut impl ClientProtocol) {
    // A cancellation follows the reply to the frame that caused it, and the consumer's deliveries.
    let only_urgent = is_suspended(protocol) || protocol.client().deliveries.has_pending();
    let mut events = Vec::new();
    protocol
        .client_mut()
        .deliveries
        .take_events(&mut events, only_urgent);
    if !events.iter().all(Event::is_urgent) {
        withhold_cancellations(protocol, &mut events);
    }
    for event in events {
        if !protocol.client().is_open() {
            break;
        }
        let notice = match event {
            Event::ConsumerCancelled { handle } => {
                let (client, channels, _) = protocol.split();
                let (number, _, _) = SessionChannel::split_handle(handle);
                if let Some(channel) = find_mut(channels, number) {
                    channel.log_cancellation(client, handle);
                }
                Notice::ConsumerCancelled(handle)
            }
            Event::Close(text, cause) => {
                let lifecycle = protocol.lifecycle();
                protocol
                    .client_mut()
                    .log_forced_close(lifecycle, &text, cause);
                Notice::Close(Fault::hard(ReplyCode::ConnectionForced, text))
            }
            Event::Blocked(reason) => {
                let client = protocol.client_mut();
                client.flow.set_alarm(&client.principal, reason);
                Notice::Alarm
            }
            Event::Report(requester) => {
                protocol.before_report();
                let (client, channels, _) = protocol.parts();
                client.report(channels, &requester);
                continue;
            }
        };
        protocol.notify(notice);
    }
}

/// Returns the cancellations that must wait to the session, and drops all of them if the
/// connection is about to be closed.
#[cold]
fn withhold_cancellations(protocol: &mut impl ClientProtocol, events: &mut Vec<Event>) {
    let (client, channels, _) = protocol.split();
    let waiting = Vec::from_iter(events.extract_if(.., |event| {
        let Event::ConsumerCancelled { handle } = *event else {
            return false;
        };
        let (number, _, index) = SessionChannel::split_handle(handle);
        find_mut(channels, number)
            .is_some_and(|channel| channel.withholds_cancellation(client, index))
    }));
    if waiting.is_empty() {
        client.deliveries.withheld.cancellations_sent();
    }
    client.deliveries.events.extend(waiting);
    // The node queues the close before its metadata let a cancellation pass.
    client.outbox.take_urgent(events);
    if events.iter().any(|event| matches!(event, Event::Close(..))) {
        events.retain(Event::is_urgent);
    }
}

/// Closes what the user may no longer use.
fn recheck_permissions(protocol: &mut impl ClientProtocol) {
    let postpones = is_suspended(protocol);
    let (client, channels, _) = protocol.split();
    let rechecked = client.poll_rechecks(channels, postpones);
    // That check also runs between frames, and repeats this one.
    client.driver.is_consumer_check_due |= client.login.has_postponed_recheck();
    match rechecked {
        Ok(refused) => fail_channels(protocol, refused),
        Err(fault) => protocol.notify(Notice::Close(fault)),
    }
}

/// Runs after each frame too, because a client that pipelines requests is suspended at every poll.
#[inline]
fn check_consumers_if_due(protocol: &mut impl ClientProtocol) {
    if protocol.client().driver.is_consumer_check_due {
        consumers::check(protocol);
        if protocol.client().has_rechecks() {
            recheck_permissions(protocol);
        }
    }
}

fn fail_channels(protocol: &mut impl ClientProtocol, failed: Vec<(u16, Fault)>) {
    for (number, fault) in failed {
        // The awaited body may be this channel's. That of another channel asks again.
        protocol.client_mut().flow.give_up_body();
        protocol.notify(Notice::ChannelFailed(number, fault));
    }
}

/// Frees the buffers that are empty. They grow again with the next traffic.
pub(crate) fn free_buffers(protocol: &mut impl ClientProtocol) {
    let (buffer, progress) = protocol.output();
    progress.free(buffer);
    protocol.client_mut().free_buffers();
    protocol.notify(Notice::FreeBuffers);
}
