//! The commands of a client that have a correlation id and get a response.

use crate::field::{Field, Malformed, Reader, put_fields, wire_struct};
use crate::frame::{Header, UNKNOWN_COMMAND, put_frame};
use crate::numbers::{Code, Key};

/// Properties or arguments, as names with values.
pub(crate) type Pairs<'a> = Vec<(&'a str, &'a str)>;

/// Where a subscription starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetSpec {
    First,
    Last,
    Next,
    Offset(u64),
    /// Milliseconds since the Unix epoch.
    Timestamp(i64),
}

const UNKNOWN_OFFSET_TYPE: Malformed = Malformed("the offset type is unknown");

impl Field<'_> for Option<OffsetSpec> {
    fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Some(match reader.read::<u16>()? {
            0 => return Ok(None),
            1 => OffsetSpec::First,
            2 => OffsetSpec::Last,
            3 => OffsetSpec::Next,
            4 => OffsetSpec::Offset(reader.read()?),
            5 => OffsetSpec::Timestamp(reader.read()?),
            _ => return Err(UNKNOWN_OFFSET_TYPE),
        }))
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            None => 0u16.put(out),
            Some(OffsetSpec::First) => 1u16.put(out),
            Some(OffsetSpec::Last) => 2u16.put(out),
            Some(OffsetSpec::Next) => 3u16.put(out),
            Some(OffsetSpec::Offset(offset)) => put_fields!(out, 4u16, offset),
            Some(OffsetSpec::Timestamp(time_ms)) => put_fields!(out, 5u16, time_ms),
        }
    }
}

impl Field<'_> for OffsetSpec {
    fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        reader.read::<Option<Self>>()?.ok_or(UNKNOWN_OFFSET_TYPE)
    }

    fn put(&self, out: &mut Vec<u8>) {
        Some(*self).put(out);
    }
}

wire_struct! {
    /// The versions of a command that one side understands.
    CommandVersion {
        key: Key,
        min: u16,
        max: u16,
    }
}

/// Defines [`Request`] from each command's key and its fields in wire order.
macro_rules! requests {
    ($($key:ident => $name:ident $({ $($field:ident: $type:ty),* })?,)*) => {
        /// A client's request. An empty `reference` means that a publisher has no name.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Request<'a> {
            $($name $({ $($field: $type),* })?,)*
        }

        impl<'a> Request<'a> {
            pub fn key(&self) -> Key {
                match self {
                    $(Request::$name { .. } => Key::$key,)*
                }
            }

            pub(crate) fn read(key: Key, reader: &mut Reader<'a>) -> Result<Self, Malformed> {
                match key {
                    $(Key::$key => Ok(Request::$name $({ $($field: reader.read()?),* })?),)*
                    _ => Err(UNKNOWN_COMMAND),
                }
            }

            /// Appends the request as a complete frame.
            pub fn encode(&self, correlation: u32, out: &mut Vec<u8>) {
                let header = Header::Command(self.key(), 1);
                match self {
                    $(Request::$name $({ $($field),* })? => {
                        put_frame!(out, header, correlation $($(, $field)*)?)
                    })*
                }
            }
        }
    };
}

requests! {
    PEER_PROPERTIES => PeerProperties { properties: Pairs<'a> },
    SASL_HANDSHAKE => SaslHandshake,
    SASL_AUTHENTICATE => SaslAuthenticate { mechanism: &'a str, data: &'a [u8] },
    OPEN => Open { vhost: &'a str },
    CLOSE => Close { code: Code, reason: &'a str },
    EXCHANGE_COMMAND_VERSIONS => ExchangeCommandVersions { versions: Vec<CommandVersion> },
    DECLARE_PUBLISHER => DeclarePublisher { publisher: u8, reference: &'a str, stream: &'a str },
    QUERY_PUBLISHER_SEQUENCE => QueryPublisherSequence { reference: &'a str, stream: &'a str },
    DELETE_PUBLISHER => DeletePublisher { publisher: u8 },
    SUBSCRIBE => Subscribe {
        subscription: u8, stream: &'a str, start: OffsetSpec, credit: u16, properties: Pairs<'a>
    },
    UNSUBSCRIBE => Unsubscribe { subscription: u8 },
    QUERY_OFFSET => QueryOffset { reference: &'a str, stream: &'a str },
    STREAM_STATS => StreamStats { stream: &'a str },
    RESOLVE_OFFSET_SPEC => ResolveOffsetSpec {
        stream: &'a str, start: OffsetSpec, properties: Pairs<'a>
    },
    CREATE => Create { stream: &'a str, arguments: Pairs<'a> },
    DELETE => Delete { stream: &'a str },
    METADATA => Metadata { streams: Vec<&'a str> },
    ROUTE => Route { routing_key: &'a str, super_stream: &'a str },
    PARTITIONS => Partitions { super_stream: &'a str },
    CREATE_SUPER_STREAM => CreateSuperStream {
        name: &'a str, partitions: Vec<&'a str>, binding_keys: Vec<&'a str>, arguments: Pairs<'a>
    },
    DELETE_SUPER_STREAM => DeleteSuperStream { name: &'a str },
}
