//! The frames that a broker sends.

use crate::chunk::Chunk;
use crate::field::{Field, Malformed, Reader};
use crate::frame::Header::{self, Command};
use crate::frame::{UNKNOWN_COMMAND, put_frame};
use crate::numbers::{Code, Key};
use crate::response::Response;

/// A frame from a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerFrame<'a> {
    Response(Response),
    PublishConfirm {
        publisher: u8,
        ids: Vec<u64>,
    },
    PublishError {
        publisher: u8,
        errors: Vec<(u64, Code)>,
    },
    /// A broker writes this frame with a `ChunkWriter`. Only version 2 has `committed`.
    Deliver {
        subscription: u8,
        committed: Option<u64>,
        chunk: Chunk<'a>,
    },
    /// The response to Credit, which is sent only on an error.
    CreditError {
        code: Code,
        subscription: u8,
    },
    MetadataUpdate {
        code: Code,
        stream: &'a str,
    },
    ConsumerUpdate {
        correlation: u32,
        subscription: u8,
        active: bool,
    },
    Tune {
        frame_max: u32,
        heartbeat_s: u32,
    },
    Close {
        correlation: u32,
        code: Code,
        reason: &'a str,
    },
    Heartbeat,
}

impl<'a> ServerFrame<'a> {
    /// Parses a frame without its size field. Further fields of a later broker are ignored.
    pub fn parse(frame: &'a [u8]) -> Result<Self, Malformed> {
        let reader = &mut Reader(frame);
        Ok(match Header::read(reader)? {
            Command(Key::PUBLISH_CONFIRM, 1) => Self::PublishConfirm {
                publisher: reader.read()?,
                ids: reader.long_array()?,
            },
            Command(Key::PUBLISH_ERROR, 1) => Self::PublishError {
                publisher: reader.read()?,
                errors: reader.long_array()?,
            },
            Command(Key::DELIVER, version @ (1 | 2)) => Self::Deliver {
                subscription: reader.read()?,
                committed: (version == 2).then(|| reader.read()).transpose()?,
                chunk: reader.read()?,
            },
            Command(Key::METADATA_UPDATE, 1) => Self::MetadataUpdate {
                code: reader.read()?,
                stream: reader.read()?,
            },
            Command(Key::CONSUMER_UPDATE, 1) => Self::ConsumerUpdate {
                correlation: reader.read()?,
                subscription: reader.read()?,
                active: reader.read::<u8>()? != 0,
            },
            Command(Key::TUNE, 1) => Self::Tune {
                frame_max: reader.read()?,
                heartbeat_s: reader.read()?,
            },
            Command(Key::CLOSE, 1) => Self::Close {
                correlation: reader.read()?,
                code: reader.read()?,
                reason: reader.read()?,
            },
            Command(Key::HEARTBEAT, 1) => Self::Heartbeat,
            Command(..) => return Err(UNKNOWN_COMMAND),
            Header::Response(Key::CREDIT) => Self::CreditError {
                code: reader.read()?,
                subscription: reader.read()?,
            },
            Header::Response(key) => Self::Response(Response::read(key, reader)?),
        })
    }

    /// Appends the frame with its size field.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Response(response) => response.encode(out),
            Self::PublishConfirm { publisher, ids } => {
                put_frame!(out, Command(Key::PUBLISH_CONFIRM, 1), publisher, ids)
            }
            Self::PublishError { publisher, errors } => {
                put_frame!(out, Command(Key::PUBLISH_ERROR, 1), publisher, errors)
            }
            Self::Deliver {
                subscription,
                committed,
                chunk,
            } => match committed {
                None => put_frame!(out, Command(Key::DELIVER, 1), subscription, chunk),
                Some(id) => put_frame!(out, Command(Key::DELIVER, 2), subscription, id, chunk),
            },
            Self::CreditError { code, subscription } => {
                put_frame!(out, Header::Response(Key::CREDIT), code, subscription)
            }
            Self::MetadataUpdate { code, stream } => {
                put_frame!(out, Command(Key::METADATA_UPDATE, 1), code, stream)
            }
            Self::ConsumerUpdate {
                correlation,
                subscription,
                active,
            } => {
                let header = Command(Key::CONSUMER_UPDATE, 1);
                put_frame!(out, header, correlation, subscription, u8::from(*active));
            }
            Self::Tune {
                frame_max,
                heartbeat_s,
            } => put_frame!(out, Command(Key::TUNE, 1), frame_max, heartbeat_s),
            Self::Close {
                correlation,
                code,
                reason,
            } => put_frame!(out, Command(Key::CLOSE, 1), correlation, code, reason),
            Self::Heartbeat => put_frame!(out, Command(Key::HEARTBEAT, 1)),
        }
    }
}
