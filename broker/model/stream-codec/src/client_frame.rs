//! The frames that a client sends.

use crate::entry::{Publish, put_publish};
use crate::field::{Field, Malformed, Reader};
use crate::frame::Header::{self, Command, Response};
use crate::frame::{UNKNOWN_COMMAND, put_frame};
use crate::numbers::{Code, Key};
use crate::request::{OffsetSpec, Request};

/// A frame from a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientFrame<'a> {
    Request {
        correlation: u32,
        request: Request<'a>,
    },
    /// A client writes this frame with [`put_publish`].
    Publish(Publish<'a>),
    Credit {
        subscription: u8,
        credit: u16,
    },
    StoreOffset {
        reference: &'a str,
        stream: &'a str,
        offset: u64,
    },
    Tune {
        frame_max: u32,
        heartbeat_s: u32,
    },
    Heartbeat,
    /// Without `start`, the subscription starts where Subscribe said.
    ConsumerUpdateResponse {
        correlation: u32,
        code: Code,
        start: Option<OffsetSpec>,
    },
    CloseResponse {
        correlation: u32,
    },
}

impl<'a> ClientFrame<'a> {
    /// Parses a frame without its size field.
    pub fn parse(frame: &'a [u8]) -> Result<Self, Malformed> {
        let reader = &mut Reader(frame);
        let header = Header::read(reader)?;
        let parsed = match header {
            Command(Key::PUBLISH, version @ (1 | 2)) => {
                Self::Publish(Publish::read(version == 2, reader)?)
            }
            Command(Key::CREDIT, 1) => Self::Credit {
                subscription: reader.read()?,
                credit: reader.read()?,
            },
            Command(Key::STORE_OFFSET, 1) => Self::StoreOffset {
                reference: reader.read()?,
                stream: reader.read()?,
                offset: reader.read()?,
            },
            // Clients differ in which of the two keys they use.
            Command(Key::TUNE, 1) | Response(Key::TUNE) => Self::Tune {
                frame_max: reader.read()?,
                heartbeat_s: reader.read()?,
            },
            Command(Key::HEARTBEAT, 1) => Self::Heartbeat,
            Command(key, 1) => Self::Request {
                correlation: reader.read()?,
                request: Request::read(key, reader)?,
            },
            Response(Key::CONSUMER_UPDATE) => Self::ConsumerUpdateResponse {
                correlation: reader.read()?,
                code: reader.read()?,
                start: reader.read()?,
            },
            Response(Key::CLOSE) => Self::CloseResponse {
                correlation: reader.read()?,
            },
            _ => return Err(UNKNOWN_COMMAND),
        };
        // Some clients answer ConsumerUpdate with an offset field whatever the offset type is.
        if matches!(header, Command(..)) {
            reader.finish()?;
        }
        Ok(parsed)
    }

    /// Appends the frame with its size field.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Request {
                correlation,
                request,
            } => request.encode(*correlation, out),
            Self::Publish(publish) => put_publish(
                out,
                publish.publisher,
                publish.has_filters,
                publish.entries(),
            ),
            Self::Credit {
                subscription,
                credit,
            } => put_frame!(out, Command(Key::CREDIT, 1), subscription, credit),
            Self::StoreOffset {
                reference,
                stream,
                offset,
            } => put_frame!(
                out,
                Command(Key::STORE_OFFSET, 1),
                reference,
                stream,
                offset
            ),
            Self::Tune {
                frame_max,
                heartbeat_s,
            } => put_frame!(out, Response(Key::TUNE), frame_max, heartbeat_s),
            Self::Heartbeat => put_frame!(out, Command(Key::HEARTBEAT, 1)),
            Self::ConsumerUpdateResponse {
                correlation,
                code,
                start,
            } => put_frame!(
                out,
                Response(Key::CONSUMER_UPDATE),
                correlation,
                code,
                start
            ),
            Self::CloseResponse { correlation } => {
                put_frame!(out, Response(Key::CLOSE), correlation, Code::OK)
            }
        }
    }
}
