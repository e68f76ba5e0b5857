//! One connection that a peer dialled: its frames, and the answers to them.

use std::io;
use std::pin::Pin;

use tokio::time::{Instant, Sleep};

use super::link::PeerId;
use super::{ContactRecorder, kind, pulse};
use crate::version::VersionRange;
use crate::wire::ReadHalf;
use crate::wire::frame::{Body, Frame, FrameReader, Header, OutFrame, flags};
use crate::wire::hello::Purpose;
use crate::wire::sender::{FrameSender, Lane, SendError};

/// A connection that a peer dialled, to be served.
pub struct Inbound {
    pub(crate) address: std::net::SocketAddr,
    pub(super) peer: PeerId,
    pub(super) purpose: Purpose,
    pub(super) versions: VersionRange,
    pub(super) reader: FrameReader<ReadHalf>,
    pub(super) answers: Answers,
    pub(super) contact: ContactRecorder,
    /// The timer for a connection without traffic. Postponing it costs less than a new one.
    pub(super) idle: Pin<Box<Sleep>>,
}

impl Inbound {
    /// The peer that dialled.
    pub fn peer(&self) -> &PeerId {
        &self.peer
    }

    /// The connection's purpose.
    pub fn purpose(&self) -> Purpose {
        self.purpose
    }

    /// Checks that the peer has a version in common with this node. The handshake does so only for
    /// members, so that an older CLI can still send commands.
    pub(crate) fn check_versions(&self) -> Result<(), String> {
        let inner = &self.contact.inner;
        let peer = (self.peer.name.as_str(), self.versions);
        inner
            .versions
            .own()
            .check(inner.me.read().name.as_str(), peer)
    }

    /// Whether a member connected before this node raised its data version beyond that member's
    /// range.
    fn is_outdated(&self) -> bool {
        self.purpose != Purpose::Founding
            && !self.contact.inner.versions.own().overlaps(self.versions)
    }

    /// The cloneable handle for sending replies.
    pub fn answers(&self) -> &Answers {
        &self.answers
    }

    /// The next frame, or `None` at the end. Within a lane, each group's frames arrive in order.
    /// Cancel safe.
    ///
    /// # Errors
    /// An I/O error, an invalid frame, or no traffic for [`super::Timing::idle`].
    pub async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            while let Some(frame) = self.reader.buffered()? {
                if frame.header.kind < kind::OF_CONNECTIONS {
                    return Ok(Some(frame));
                }
                if frame.header.kind == kind::PULSE
                    && let Some(echo) = pulse::echo(&frame.body)
                {
                    // The next pulse makes up for a lost echo.
                    let _ = self.answers.0.try_send(Lane::Urgent, echo);
                }
                self.contact.frame(frame);
            }
            let deadline = Instant::now() + self.contact.inner.timing.idle;
            self.idle.as_mut().reset(deadline);
            let has_input = tokio::select! {
                biased;
                has_input = self.reader.advance() => has_input?,
                () = &mut self.idle => return Err(io::ErrorKind::TimedOut.into()),
            };
            if !has_input || self.is_outdated() {
                return Ok(None);
            }
            self.contact.record();
        }
    }
}

/// Sends frames on an incoming connection. Clones share the connection.
#[derive(Clone)]
pub struct Answers(pub(super) FrameSender);

impl Answers {
    /// Replies to a request. If `body` is too long, the peer gets an error reply instead.
    ///
    /// # Errors
    /// The lane is full or the connection has ended.
    pub fn answer(
        &self,
        lane: Lane,
        request: &Header,
        body: impl Into<Body>,
    ) -> Result<(), SendError> {
        let header = Header {
            flags: flags::ANSWER,
            ..*request
        };
        match OutFrame::new(header, body) {
            Ok(frame) => self.0.try_send(lane, frame),
            Err(error) => self.fail(lane, request, &error.to_string()),
        }
    }

    /// Replies to a request with an error.
    ///
    /// # Errors
    /// The lane is full or the connection has ended.
    pub fn fail(&self, lane: Lane, request: &Header, reason: &str) -> Result<(), SendError> {
        let header = Header {
            flags: flags::ANSWER | flags::FAILED,
            ..*request
        };
        let reason: String = reason.chars().take(1024).collect();
        // 4 KiB at most.
        match OutFrame::new(header, reason.into_bytes()) {
            Ok(frame) => self.0.try_send(lane, frame),
            Err(_) => Ok(()),
        }
    }

    /// The sender, for frames that are not replies.
    pub fn sender(&self) -> &FrameSender {
        &self.0
    }
}
