//! The broker's responses to requests.

use crate::field::{Field, Malformed, Reader, put_fields, wire_struct};
use crate::frame::{Header, end_frame};
use crate::numbers::{Code, Key};
use crate::request::{CommandVersion, OffsetSpec};

wire_struct! {
    /// An address that a client may dial.
    Broker {
        reference: u16,
        host: String,
        port: u32,
    }
}

wire_struct! {
    /// The brokers that serve a stream, by their [`Broker::reference`].
    StreamMetadata {
        stream: String,
        code: Code,
        /// `u16::MAX` if the stream has no leader.
        leader: u16,
        replicas: Vec<u16>,
    }
}

/// The fields of a response after its code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResponseBody {
    Empty,
    /// For PeerProperties and Open.
    Properties(Vec<(String, String)>),
    /// The mechanisms of SaslHandshake, or the streams of Route and Partitions.
    Names(Vec<String>),
    /// For QueryPublisherSequence, QueryOffset and ResolveOffsetSpec.
    Number(u64),
    Versions(Vec<CommandVersion>),
    Stats(Vec<(String, i64)>),
    Metadata {
        brokers: Vec<Broker>,
        streams: Vec<StreamMetadata>,
    },
}

impl ResponseBody {
    /// The body that accompanies an error code. Clients parse the fields whatever the code is.
    pub fn of_error(key: Key) -> ResponseBody {
        match key {
            Key::PEER_PROPERTIES => Self::Properties(Vec::new()),
            Key::SASL_HANDSHAKE | Key::ROUTE | Key::PARTITIONS => Self::Names(Vec::new()),
            Key::QUERY_PUBLISHER_SEQUENCE | Key::QUERY_OFFSET | Key::RESOLVE_OFFSET_SPEC => {
                Self::Number(0)
            }
            Key::EXCHANGE_COMMAND_VERSIONS => Self::Versions(Vec::new()),
            Key::STREAM_STATS => Self::Stats(Vec::new()),
            Key::METADATA => Self::Metadata {
                brokers: Vec::new(),
                streams: Vec::new(),
            },
            _ => Self::Empty,
        }
    }

    fn read(key: Key, reader: &mut Reader<'_>) -> Result<ResponseBody, Malformed> {
        Ok(match key {
            _ if reader.0.is_empty() => Self::of_error(key),
            Key::PEER_PROPERTIES | Key::OPEN => Self::Properties(reader.read()?),
            Key::SASL_HANDSHAKE | Key::ROUTE | Key::PARTITIONS => Self::Names(reader.read()?),
            Key::QUERY_PUBLISHER_SEQUENCE | Key::QUERY_OFFSET => Self::Number(reader.read()?),
            Key::RESOLVE_OFFSET_SPEC => Self::Number(reader.read::<(u16, u64)>()?.1),
            Key::EXCHANGE_COMMAND_VERSIONS => Self::Versions(reader.read()?),
            Key::STREAM_STATS => Self::Stats(reader.read()?),
            Key::METADATA => Self::Metadata {
                brokers: reader.read()?,
                streams: reader.read()?,
            },
            _ => Self::Empty,
        })
    }
}

/// The response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    pub key: Key,
    pub correlation: u32,
    /// Metadata has no code on the wire, and is read as [`Code::OK`].
    pub code: Code,
    pub body: ResponseBody,
}

impl Response {
    pub(crate) fn read(key: Key, reader: &mut Reader<'_>) -> Result<Response, Malformed> {
        Ok(Response {
            key,
            correlation: reader.read()?,
            code: match key {
                Key::METADATA => Code::OK,
                _ => reader.read()?,
            },
            body: ResponseBody::read(key, reader)?,
        })
    }

    /// Appends the response as a complete frame.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = Header::Response(self.key).begin(out);
        self.correlation.put(out);
        if self.key != Key::METADATA {
            self.code.put(out);
        }
        match &self.body {
            ResponseBody::Empty => {}
            ResponseBody::Properties(properties) => properties.put(out),
            ResponseBody::Names(names) => names.put(out),
            ResponseBody::Number(offset) if self.key == Key::RESOLVE_OFFSET_SPEC => {
                OffsetSpec::Offset(*offset).put(out);
            }
            ResponseBody::Number(number) => number.put(out),
            ResponseBody::Versions(versions) => versions.put(out),
            ResponseBody::Stats(stats) => stats.put(out),
            ResponseBody::Metadata { brokers, streams } => put_fields!(out, brokers, streams),
        }
        end_frame(out, start);
    }
}
