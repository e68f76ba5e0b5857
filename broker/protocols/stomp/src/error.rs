//! The content of an ERROR frame. Clients match on the texts, so they are RabbitMQ's.

use leveret_node::session::Fault;

/// Why a frame or a step has not succeeded.
#[derive(Debug, Clone)]
pub(crate) enum Error {
    /// The step waits for the node, and runs again.
    Waits,
    /// The connection ends with this `message` header and this body.
    Fatal(String, String),
    /// The session has refused a request, and the connection ends.
    Refused(Fault),
}

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

pub(crate) fn fatal(message: &str, detail: impl Into<String>) -> Error {
    Error::Fatal(message.to_owned(), detail.into())
}

/// A client's bytes, cut short for an error.
pub(crate) fn shown(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.get(..300).unwrap_or(bytes)).into_owned()
}

pub(crate) fn invalid_header(name: &str, expected: &str) -> Error {
    fatal("Invalid header", format!("'{name}' must be {expected}.\n"))
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Error {
        if fault.waits {
            Error::Waits
        } else {
            Error::Refused(fault)
        }
    }
}
