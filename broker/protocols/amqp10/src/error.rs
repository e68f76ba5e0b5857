//! Errors, and the endpoint that each one ends.

use leveret_amqp_codec::ReplyCode;
use leveret_amqp10_codec::{Malformed, Value, descriptor, encode};
use leveret_node::session::{ClientSession, Ending, Fault, FaultCause, Refused};

pub const DECODE_ERROR: &str = "amqp:decode-error";
const FORCED: &str = "amqp:connection:forced";
pub const FRAMING_ERROR: &str = "amqp:connection:framing-error";
pub const HANDLE_IN_USE: &str = "amqp:session:handle-in-use";
pub const ILLEGAL_STATE: &str = "amqp:illegal-state";
pub const INVALID_FIELD: &str = "amqp:invalid-field";
pub const LIMIT_EXCEEDED: &str = "amqp:resource-limit-exceeded";
pub const NOT_ALLOWED: &str = "amqp:not-allowed";
pub const NOT_IMPLEMENTED: &str = "amqp:not-implemented";
pub const PRECONDITION_FAILED: &str = "amqp:precondition-failed";
pub const RESOURCE_DELETED: &str = "amqp:resource-deleted";
pub const SIZE_EXCEEDED: &str = "amqp:link:message-size-exceeded";
pub const UNATTACHED_HANDLE: &str = "amqp:session:unattached-handle";
pub const UNAUTHORIZED: &str = "amqp:unauthorized-access";

/// A description of this size fits into the smallest frame that a client may ask for.
const TEXT_BYTES_MAX: usize = 400;
/// The same beside a delivery tag.
const TAGGED_TEXT_BYTES_MAX: usize = 340;

pub type Result<T = ()> = std::result::Result<T, Error>;

/// The endpoint that an error ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// None: the frame waits for the node, and is then handled again.
    Wait,
    Link,
    Session,
    Connection,
}

#[derive(Debug)]
pub struct Error {
    pub scope: Scope,
    pub condition: &'static str,
    pub text: String,
    /// The reply code, if the node has refused a request.
    code: Option<ReplyCode>,
    /// The session has logged the reason.
    is_logged: bool,
}

impl Error {
    pub fn link(condition: &'static str, text: impl Into<String>) -> Error {
        let mut text = text.into();
        let end = (0..=TEXT_BYTES_MAX).rfind(|at| text.is_char_boundary(*at));
        text.truncate(end.unwrap_or(0));
        Error {
            scope: Scope::Link,
            condition,
            text,
            code: None,
            is_logged: false,
        }
    }

    pub fn session(condition: &'static str, text: impl Into<String>) -> Error {
        Error::link(condition, text).ending(Scope::Session)
    }

    pub fn connection(condition: &'static str, text: impl Into<String>) -> Error {
        Error::link(condition, text).ending(Scope::Connection)
    }

    pub fn wait() -> Error {
        Error {
            scope: Scope::Wait,
            condition: "",
            text: String::new(),
            code: None,
            is_logged: false,
        }
    }

    /// Changes the scope of an error that does not wait.
    pub fn ending(self, scope: Scope) -> Error {
        if self.scope == Scope::Wait {
            self
        } else {
            Error { scope, ..self }
        }
    }

    /// Records a refused request for `doctor`.
    pub fn note(&self, client: &ClientSession) {
        let code = self.code.unwrap_or(ReplyCode::PreconditionFailed);
        client.note_refusal(&Fault::new(code, &self.text));
    }

    /// Marks an error whose reason the session has logged.
    pub fn logged(self) -> Error {
        Error {
            is_logged: true,
            ..self
        }
    }

    /// The error for the log: its condition and its text.
    pub fn described(&self) -> String {
        format!("{} - {}", self.condition, self.text)
    }

    /// Logs the end of the session on `channel`, or of one of its links.
    pub fn log(&self, client: &ClientSession, ending: Ending, channel: u16, queue: Option<String>) {
        if !self.is_logged {
            client.log(Refused {
                channel: Some(channel),
                queue,
                ..client.refused(ending, &self.described())
            });
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(&self.text, &[])
    }

    /// Encodes the error with the tag of the message that has caused it, as AMQP's anonymous
    /// terminus requires for a settled message.
    pub fn encode_for(&self, tag: &[u8]) -> Vec<u8> {
        let info = encode::map([(Value::Symbol(b"delivery-tag"), Value::Binary(tag))]);
        let end = (0..=TAGGED_TEXT_BYTES_MAX).rfind(|at| self.text.is_char_boundary(*at));
        self.encode_with(&self.text[..end.unwrap_or(0)], &[Value::Encoded(&info)])
    }

    fn encode_with(&self, text: &str, info: &[Value<'_>]) -> Vec<u8> {
        let condition = Value::Symbol(self.condition.as_bytes());
        let fields = [&[condition, text.into()], info].concat();
        encode::composite(descriptor::ERROR, &fields)
    }
}

impl From<Malformed> for Error {
    fn from(malformed: Malformed) -> Error {
        Error::connection(DECODE_ERROR, malformed.0)
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Error {
        let (scope, condition) = match fault.code {
            _ if fault.waits => return Error::wait(),
            ReplyCode::ConnectionForced => (Scope::Connection, FORCED),
            ReplyCode::InternalError => (Scope::Connection, "amqp:internal-error"),
            ReplyCode::AccessRefused => (Scope::Link, UNAUTHORIZED),
            ReplyCode::NotFound => (Scope::Link, "amqp:not-found"),
            ReplyCode::ResourceLocked => (Scope::Link, "amqp:resource-locked"),
            ReplyCode::NotAllowed => (Scope::Link, NOT_ALLOWED),
            ReplyCode::NotImplemented => (Scope::Link, NOT_IMPLEMENTED),
            _ if fault.cause() == Some(FaultCause::ForeignUserId) => (Scope::Link, UNAUTHORIZED),
            _ => (Scope::Link, PRECONDITION_FAILED),
        };
        Error {
            scope,
            code: Some(fault.code),
            ..Error::link(condition, fault.text)
        }
    }
}
