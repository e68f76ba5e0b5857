//! State that the channels of a connection share: the session and the output buffer.

use std::ops::RangeInclusive;

use leveret_amqp_codec::{Method, encode};
use leveret_bytes::Location;
use leveret_node::session::{ClientSession, WriteProgress};

use super::frames::Frames;

/// Replies that must not be sent until a journal record is durable. The connection processes no
/// input in the meantime.
#[derive(Debug)]
pub struct Hold {
    /// The journal record to wait for.
    pub at: Location,
    /// The encoded frames to send once the record is durable.
    pub reply: Vec<u8>,
}

/// State that the channels of one connection share. The connection passes it to every channel
/// handler.
#[derive(Debug)]
pub struct Core {
    pub(crate) client: ClientSession,
    /// Encoded frames waiting to be written to the socket.
    pub out: Vec<u8>,
    /// How much of `out` is written, and the large bodies that belong between its frames.
    pub(crate) progress: WriteProgress,
    /// Replies that wait for the journal.
    pub hold: Option<Hold>,
    /// The negotiated maximum frame size in bytes, including the frame overhead; 0 means unlimited.
    pub frame_max: u32,
    /// The client has tried to publish since the current alarm began, so the connection is blocked.
    pub published: bool,
    /// Bytes by which an incoming frame may exceed `frame_max`. A mover needs them for the headers
    /// that brokers have added to a message.
    pub(super) frame_slack: u32,
    /// See [`Frames::properties_max`].
    pub(super) properties_max: u32,
}

impl Core {
    pub(crate) fn of(mut client: ClientSession, frame_max: u32) -> Core {
        client.publisher.order_returns();
        Core {
            client,
            out: Vec::new(),
            progress: WriteProgress::default(),
            hold: None,
            frame_max,
            published: false,
            frame_slack: 0,
            properties_max: u32::MAX,
        }
    }

    /// The session, and the encoder of what it sends.
    #[inline]
    pub(crate) fn split(&mut self) -> (&mut ClientSession, Frames<'_>) {
        let frames = Frames {
            out: &mut self.out,
            progress: &mut self.progress,
            frame_max: self.frame_max,
            properties_max: self.properties_max,
        };
        (&mut self.client, frames)
    }

    /// Appends a method frame to the output.
    pub fn send(&mut self, channel: u16, method: impl Into<Method>) {
        encode::put_method(&mut self.out, channel, &method.into());
    }

    /// Appends a method frame to the output once the journal record at `at` is durable. Until then
    /// the connection processes no input.
    pub(crate) fn send_durably(
        &mut self,
        channel: u16,
        method: Option<Method>,
        at: Option<Location>,
    ) {
        let waits = at.filter(|at| !self.client.is_durable(*at));
        match (waits, method) {
            (None, None) => {}
            (None, Some(method)) => encode::put_method(&mut self.out, channel, &method),
            (Some(at), method) => {
                let mut reply = Vec::new();
                if let Some(method) = method {
                    encode::put_method(&mut reply, channel, &method);
                }
                match &mut self.hold {
                    // Several replies in one poll wait for the latest of their records.
                    Some(hold) => {
                        hold.at = hold.at.max(at);
                        hold.reply.extend_from_slice(&reply);
                    }
                    None => self.hold = Some(Hold { at, reply }),
                }
            }
        }
    }

    /// Sends the waiting returns of channels that are closing.
    pub(crate) fn send_waiting_returns(&mut self, channels: RangeInclusive<u16>) {
        let (client, mut frames) = self.split();
        client.publisher.send_waiting_returns(channels, &mut frames);
    }

    /// Sends the held replies if their record has become durable.
    #[inline]
    pub(super) fn send_held(&mut self) {
        if let Some(hold) = self.hold.take_if(|hold| self.client.is_durable(hold.at)) {
            self.out.extend_from_slice(&hold.reply);
        }
    }
}
