//! The keys of the commands, and the response codes.

use std::fmt;

use crate::field::{Field, Malformed, Reader};

/// Defines a 16-bit number with named values. A peer may also send values that have no name.
macro_rules! named_numbers {
    ($(#[$doc:meta])* $type:ident { $($name:ident = $value:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash)]
        pub struct $type(pub u16);

        impl $type {
            $(pub const $name: $type = $type($value);)*
        }

        impl fmt::Display for $type {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self.0 {
                    $($value => formatter.write_str(stringify!($name)),)*
                    other => write!(formatter, "{other:#06x}"),
                }
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, formatter)
            }
        }

        impl Field<'_> for $type {
            fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
                reader.read().map($type)
            }

            fn put(&self, out: &mut Vec<u8>) {
                self.0.put(out);
            }
        }
    };
}

named_numbers! {
    /// The number of a command, without the bit that marks a response.
    Key {
        DECLARE_PUBLISHER = 1,
        PUBLISH = 2,
        PUBLISH_CONFIRM = 3,
        PUBLISH_ERROR = 4,
        QUERY_PUBLISHER_SEQUENCE = 5,
        DELETE_PUBLISHER = 6,
        SUBSCRIBE = 7,
        DELIVER = 8,
        CREDIT = 9,
        STORE_OFFSET = 10,
        QUERY_OFFSET = 11,
        UNSUBSCRIBE = 12,
        CREATE = 13,
        DELETE = 14,
        METADATA = 15,
        METADATA_UPDATE = 16,
        PEER_PROPERTIES = 17,
        SASL_HANDSHAKE = 18,
        SASL_AUTHENTICATE = 19,
        TUNE = 20,
        OPEN = 21,
        CLOSE = 22,
        HEARTBEAT = 23,
        ROUTE = 24,
        PARTITIONS = 25,
        CONSUMER_UPDATE = 26,
        EXCHANGE_COMMAND_VERSIONS = 27,
        STREAM_STATS = 28,
        CREATE_SUPER_STREAM = 29,
        DELETE_SUPER_STREAM = 30,
        RESOLVE_OFFSET_SPEC = 31,
    }
}

named_numbers! {
    /// A response code.
    Code {
        OK = 1,
        STREAM_DOES_NOT_EXIST = 2,
        SUBSCRIPTION_ID_ALREADY_EXISTS = 3,
        SUBSCRIPTION_ID_DOES_NOT_EXIST = 4,
        STREAM_ALREADY_EXISTS = 5,
        STREAM_NOT_AVAILABLE = 6,
        SASL_MECHANISM_NOT_SUPPORTED = 7,
        AUTHENTICATION_FAILURE = 8,
        SASL_ERROR = 9,
        SASL_CHALLENGE = 10,
        AUTHENTICATION_FAILURE_LOOPBACK = 11,
        VIRTUAL_HOST_ACCESS_FAILURE = 12,
        UNKNOWN_FRAME = 13,
        FRAME_TOO_LARGE = 14,
        INTERNAL_ERROR = 15,
        ACCESS_REFUSED = 16,
        PRECONDITION_FAILED = 17,
        PUBLISHER_DOES_NOT_EXIST = 18,
        NO_OFFSET = 19,
        SASL_CANNOT_CHANGE_MECHANISM = 20,
        SASL_CANNOT_CHANGE_USERNAME = 21,
    }
}
