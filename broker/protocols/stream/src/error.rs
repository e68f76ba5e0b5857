//! Why the handling of a frame has not succeeded.

use leveret_amqp_codec::ReplyCode;
use leveret_node::session::Fault;
use leveret_stream_codec::{BatchError, Code};
use leveret_topology::Refusal;

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Debug)]
pub(crate) enum Error {
    /// The frame stays in the input, and is handled again after a wakeup.
    Waits,
    /// An answer that is part of normal use, such as that no offset is stored.
    Routine(Code),
    /// The client gets only a code, so the log and `doctor` get the reason.
    Refused(Fault),
    /// The client gets the code, and the connection ends for this reason.
    Fatal(Code, String),
}

impl Error {
    pub fn precondition(reason: impl Into<String>) -> Error {
        Error::Refused(Fault::precondition(reason))
    }

    /// Ends the connection with `code`, unless the fault only waits.
    pub fn fatal(code: Code, fault: Fault) -> Error {
        if fault.waits {
            Error::Waits
        } else {
            Error::Fatal(code, fault.text)
        }
    }
}

/// The response code for a fault of the session.
pub(crate) fn code_of(fault: &Fault) -> Code {
    match fault.code {
        ReplyCode::NotFound => Code::STREAM_DOES_NOT_EXIST,
        ReplyCode::AccessRefused => Code::ACCESS_REFUSED,
        ReplyCode::InternalError | ReplyCode::ResourceError => Code::STREAM_NOT_AVAILABLE,
        _ => Code::PRECONDITION_FAILED,
    }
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

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        Error::Refused(refusal.into())
    }
}

impl From<BatchError> for Error {
    fn from(error: BatchError) -> Error {
        Error::precondition(error.to_string())
    }
}
