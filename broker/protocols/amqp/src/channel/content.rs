//! Assembles a message that arrives in several reads or several body frames.

use leveret_amqp_codec::content::{ContentHeaderError, ContentHeaderRef};
use leveret_amqp_codec::frame::unknown_frame_text;
use leveret_amqp_codec::{BasicPublishRef, FrameKind, FrameRef, ReplyCode};
use leveret_node::Reservation;
use leveret_node::session::{Fault, Publish};
use leveret_queue::entry::BodyBuffer;

use super::Channel;
use crate::connection::Core;

/// The part of a message that has arrived so far.
#[derive(Debug)]
pub struct Incoming {
    exchange: Box<[u8]>,
    routing_key: Box<[u8]>,
    mandatory: bool,
    immediate: bool,
    properties: Vec<u8>,
    body: BodyBuffer,
    /// The body size, once the content header has arrived.
    size: Option<usize>,
    /// The memory for a large body.
    reservation: Option<Reservation>,
}

/// The error text for a content frame without a preceding basic.publish.
pub(crate) const METHOD_EXPECTED: &str = "expected method frame, got non method frame instead";

/// Maximum memory reserved for a body before its bytes arrive, so that announcing a large size
/// costs little.
const BODY_RESERVE_MAX: usize = 1 << 20;

impl Channel {
    /// Starts a basic.publish whose content frames have yet to arrive.
    pub(crate) fn begin_content(&mut self, publish: &BasicPublishRef<'_>) {
        self.incoming = Some(Box::new(Incoming {
            exchange: publish.exchange.into(),
            routing_key: publish.routing_key.into(),
            mandatory: publish.mandatory,
            immediate: publish.immediate,
            properties: Vec::new(),
            body: BodyBuffer::default(),
            size: None,
            reservation: None,
        }));
    }

    /// Whether a content frame is expected next.
    pub(crate) fn expects_content(&self) -> bool {
        self.incoming.is_some()
    }

    /// The exchange, the routing key and the properties of the message that is arriving.
    pub(crate) fn arriving(&self) -> Option<[&[u8]; 3]> {
        let incoming = self.incoming.as_ref()?;
        Some([
            &incoming.exchange,
            &incoming.routing_key,
            &incoming.properties,
        ])
    }

    /// The reservation of the large body that is arriving.
    pub(crate) fn reservation(&self) -> Option<&Reservation> {
        self.incoming.as_ref()?.reservation.as_ref()
    }

    /// Keeps a reservation until the message that is arriving is published or dropped.
    pub(crate) fn keep_reservation(&mut self, reservation: Reservation) {
        if let Some(incoming) = &mut self.incoming {
            incoming.reservation = Some(reservation);
        }
    }

    /// The error text for a frame other than the expected one.
    pub(crate) fn unexpected_text(&self) -> &'static str {
        match self.incoming.as_ref().map(|i| i.size) {
            None => METHOD_EXPECTED,
            Some(None) => {
                "expected content header for class 60, got non content header frame instead"
            }
            Some(Some(_)) => "expected content body, got non content body frame instead",
        }
    }

    /// Handles a content header or body frame.
    ///
    /// # Errors
    /// The frame is unexpected, or the message is too large or malformed.
    pub(crate) fn content_frame(
        &mut self,
        core: &mut Core,
        frame: &FrameRef<'_>,
    ) -> Result<(), Fault> {
        let unexpected = Fault::hard(ReplyCode::UnexpectedFrame, self.unexpected_text());
        let Some(incoming) = &mut self.incoming else {
            return Err(unexpected);
        };
        let payload = frame.payload;
        match (frame.kind, incoming.size) {
            (FrameKind::Header, None) => {
                let header = ContentHeaderRef::parse_from(
                    payload,
                    core.client.principal().carries_originals,
                );
                let header = header.map_err(|error| match error {
                    ContentHeaderError::TooShort => {
                        Fault::hard(ReplyCode::FrameError, unknown_frame_text(frame))
                    }
                    error => Fault::hard(error.reply_code(), error.to_string()),
                })?;
                Self::check_header(core, &header)?;
                let size = usize::try_from(header.body_size).unwrap_or(usize::MAX);
                incoming.properties = header.properties.to_vec();
                // A body whose memory is reserved gets it at once, because growing copies it.
                let reserved = incoming.reservation.as_ref();
                let capacity = if reserved.is_some_and(Reservation::is_within_limit) {
                    size
                } else {
                    size.min(BODY_RESERVE_MAX)
                };
                let head_bytes =
                    incoming.exchange.len() + incoming.routing_key.len() + header.properties.len();
                incoming.body = BodyBuffer::new(head_bytes, capacity);
                incoming.size = Some(size);
            }
            (FrameKind::Body, Some(size)) => {
                if incoming.body.len() + payload.len() > size {
                    return Err(Fault::hard(ReplyCode::UnexpectedFrame, METHOD_EXPECTED));
                }
                incoming.body.extend_from_slice(payload);
            }
            _ => return Err(unexpected),
        }
        if incoming.size == Some(incoming.body.len())
            && let Some(mut incoming) = self.incoming.take()
        {
            let (client, mut frames) = core.split();
            let published = self.state.publish_owned(
                client,
                &Publish {
                    exchange: &incoming.exchange,
                    routing_key: &incoming.routing_key,
                    mandatory: incoming.mandatory,
                    immediate: incoming.immediate,
                    properties: &incoming.properties,
                    body: &[],
                },
                &mut incoming.body,
                &mut frames,
            );
            if published.as_ref().is_err_and(|fault| fault.waits) {
                // Undo this frame, because it will be handled again.
                match frame.kind {
                    FrameKind::Header => incoming.size = None,
                    _ => {
                        let before = incoming.body.len() - payload.len();
                        incoming.body.truncate(before);
                    }
                }
                self.incoming = Some(incoming);
            }
            published?;
        }
        Ok(())
    }

    /// Checks the class id and the body size of a content header.
    pub(crate) fn check_header(core: &Core, header: &ContentHeaderRef<'_>) -> Result<(), Fault> {
        Self::check_class(header)?;
        core.client.check_body_size(header.body_size)
    }

    #[inline]
    pub(crate) fn check_class(header: &ContentHeaderRef<'_>) -> Result<(), Fault> {
        if header.class_id != 60 {
            return Err(Fault::hard(
                ReplyCode::UnexpectedFrame,
                format!(
                    "expected content header for class 60, got one for class {} instead",
                    header.class_id
                ),
            ));
        }
        Ok(())
    }
}
