//! Presents a [`Connection`] to the driver.

use leveret_amqp_codec::encode::put_heartbeat;
use leveret_amqp_codec::frame::{BODY, FRAME_HEAD, HEADER, METHOD, frame_size};
use leveret_amqp_codec::method::{BasicAck, BasicNack, BasicPublish, BasicReject, TxCommit};
use leveret_node::session::driver::{
    ClientProtocol, Notice, OutputRef, Parsed, Reaction, Skimmed, Status,
};
use leveret_node::session::{
    Channels, ClientSession, Encoder, Heartbeats, Lifecycle, WriteProgress,
};

use super::frames::set_redelivered;
use super::{Connection, Phase};
use crate::channel::Channel;

impl ClientProtocol for Connection {
    type Channel = Channel;

    const POLLS_AFTER_INPUT: bool = false;

    #[inline]
    fn parts(&self) -> (&ClientSession, &Channels<Channel>, OutputRef<'_>) {
        let core = &self.core;
        (&core.client, &self.channels, (&core.out, &core.progress))
    }

    #[inline]
    fn split(&mut self) -> (&mut ClientSession, &mut Channels<Channel>, impl Encoder) {
        let (client, frames) = self.core.split();
        (client, &mut self.channels, frames)
    }

    #[inline]
    fn output(&mut self) -> (&mut Vec<u8>, &mut WriteProgress) {
        (&mut self.core.out, &mut self.core.progress)
    }

    #[inline(always)]
    fn status(&self) -> Status {
        let send_ms = u64::from(self.heartbeat_s) * 1000;
        Status {
            lifecycle: match self.phase {
                Phase::Header | Phase::Start | Phase::Tune | Phase::Open => Lifecycle::Handshake,
                Phase::Running if self.core.client.is_open() => Lifecycle::Open,
                Phase::Running => Lifecycle::Finishing,
                Phase::Closing => Lifecycle::Closing,
                Phase::Closed => Lifecycle::Closed,
            },
            heartbeats: Heartbeats {
                send_ms,
                timeout_ms: send_ms * 2,
            },
            awaited_record: self.core.hold.as_ref().map(|hold| hold.at),
            ..Status::default()
        }
    }

    fn parse(&mut self, bytes: &[u8]) -> Parsed {
        self.next_frames(bytes)
    }

    fn skim(&mut self, bytes: &[u8], is_first: bool) -> Option<(usize, Skimmed)> {
        let size = frame_size(bytes)?;
        let kind = match *bytes.first()? {
            METHOD => match (bytes.get(FRAME_HEAD..size)?.first_chunk())
                .map(|id| u32::from_be_bytes(*id))
            {
                Some(BasicPublish::ID) => Skimmed::Publishes(1),
                // In a transaction, only the commit settles.
                Some(BasicAck::ID | BasicNack::ID | BasicReject::ID | TxCommit::ID) => {
                    Skimmed::Settlement
                }
                _ => Skimmed::Other,
            },
            // The method of this publish is handled already.
            HEADER | BODY if is_first => Skimmed::Publishes(1),
            _ => Skimmed::Other,
        };
        Some((size, kind))
    }

    #[inline]
    fn resume(&mut self) -> bool {
        self.core.send_held();
        true
    }

    fn notify(&mut self, notice: Notice) {
        match notice {
            Notice::Alarm => self.alarm_changed(),
            Notice::ConsumerCancelled(handle) | Notice::ConsumerFailed(handle, _) => {
                self.consumer_cancelled(handle)
            }
            Notice::ChannelFailed(number, fault) => self.close_channel(number, &fault, 0, 0),
            Notice::Close(fault) => self.close(fault, 0, 0),
            Notice::NoQuorum => self.finish_close(),
            Notice::HeartbeatDue => put_heartbeat(&mut self.core.out),
            Notice::HungUp(_) | Notice::TimedOut(_) | Notice::Tick | Notice::FreeBuffers => {}
        }
    }

    #[inline]
    fn mark_redeliveries(&mut self) {
        let (client, frames) = self.core.split();
        if client
            .deliveries
            .take_lost(frames.progress.has_first_deliveries())
        {
            (frames.progress).mark_first_deliveries(frames.out, set_redelivered);
        }
    }

    fn timeout_reaction(&self, cancels: bool, _: &[u8]) -> Reaction {
        match (cancels, self.core.client.principal().cancel_notify) {
            (false, _) => Reaction::Requeue,
            (true, true) => Reaction::Cancel,
            // The client would not learn that its consumer has ended.
            (true, false) => Reaction::Close,
        }
    }

    fn terminate(&mut self) {
        self.release();
        self.phase = Phase::Closed;
    }

    #[inline]
    fn announced_size(&self, partial: &[u8]) -> Option<usize> {
        frame_size(partial)
    }
}
