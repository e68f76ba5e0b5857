//! The error of every request of a session.

use leveret_amqp_codec::ReplyCode;
use leveret_storage::AppendError;
use leveret_topology::{Refusal, RefusalCause, SESSION_TAKEN_OVER};

use crate::base::serving_state::DRAINED;
use crate::clients::pending_reply::Answer;

/// The text with which a connection is closed when its token expires.
pub(super) const CREDENTIAL_EXPIRED: &str = "credential expired";
/// The start of the text of [`FaultCause::ForeignUserId`].
const FOREIGN_USER_ID: &str = "user_id property set to";

/// A cause that a protocol decides by, and that the reply code does not show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultCause {
    /// The topology has refused the request.
    Refused(RefusalCause),
    /// A message's `user_id` names another user than its publisher.
    ForeignUserId,
    /// Another connection has claimed the stored session.
    TakenOver,
    /// The node stops, or is drained.
    Shutdown,
    /// The client's token has expired.
    CredentialExpired,
}

/// The reason why a request failed, as an AMQP 0-9-1 exception that other protocols translate. The
/// reply code decides whether the channel or the whole connection is closed.
#[derive(Debug, Clone)]
pub struct Fault {
    /// The reply code.
    pub code: ReplyCode,
    /// The reply text, without the name of the code.
    pub text: String,
    /// Whether the connection is closed. True for hard codes, and for soft codes passed to
    /// [`Fault::hard`].
    pub hard: bool,
    /// Set if this is not an error: the method waits for an answer, and its handler runs again when
    /// the answer arrives.
    pub waits: bool,
}

impl Fault {
    /// Creates a channel or connection exception, as `code` requires.
    pub fn new(code: ReplyCode, text: impl Into<String>) -> Fault {
        Fault {
            code,
            text: text.into(),
            hard: code.is_hard(),
            waits: false,
        }
    }

    /// Creates a connection exception, even if `code` is a soft one.
    pub fn hard(code: ReplyCode, text: impl Into<String>) -> Fault {
        Fault {
            code,
            text: text.into(),
            hard: true,
            waits: false,
        }
    }

    /// Suspends the handler until an answer arrives.
    pub(super) fn wait() -> Fault {
        Fault {
            code: ReplyCode::InternalError,
            text: String::new(),
            hard: false,
            waits: true,
        }
    }

    /// Logs an answer whose type does not match the question, which means a bug or a faulty peer,
    /// and returns 541 INTERNAL_ERROR.
    pub(crate) fn unexpected_answer(answer: &Answer) -> Fault {
        tracing::error!(
            ?answer,
            "a pending request got a reply of the wrong type; closing with 541 INTERNAL_ERROR. \
             Check that all nodes run the same version, or report a bug"
        );
        Fault::new(
            ReplyCode::InternalError,
            "a request within the broker got a reply of the wrong type",
        )
    }

    /// Creates a 406 PRECONDITION_FAILED channel exception.
    pub fn precondition(text: impl Into<String>) -> Fault {
        Fault::new(ReplyCode::PreconditionFailed, text)
    }

    pub(super) fn foreign_user_id(user_id: &[u8], user: &str) -> Fault {
        let user_id = String::from_utf8_lossy(user_id);
        Fault::precondition(format!(
            "{FOREIGN_USER_ID} '{user_id}' but authenticated user was '{user}'"
        ))
    }

    /// The cause, if it is one that callers tell apart. Other nodes send a refusal as a code and
    /// a text alone, so this is the one place that parses the text.
    pub fn cause(&self) -> Option<FaultCause> {
        match (self.code, self.text.as_str()) {
            (ReplyCode::ConnectionForced, SESSION_TAKEN_OVER) => Some(FaultCause::TakenOver),
            (ReplyCode::ConnectionForced, crate::STOPPED | DRAINED) => Some(FaultCause::Shutdown),
            (ReplyCode::ConnectionForced, CREDENTIAL_EXPIRED) => {
                Some(FaultCause::CredentialExpired)
            }
            // An operator has chosen the text.
            (ReplyCode::ConnectionForced, _) => None,
            (_, text) if text.starts_with(FOREIGN_USER_ID) => Some(FaultCause::ForeignUserId),
            (_, text) => RefusalCause::of(text).map(FaultCause::Refused),
        }
    }
}

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        Fault::new(refusal.reply_code, refusal.text)
    }
}

impl From<AppendError> for Fault {
    fn from(error: AppendError) -> Self {
        Fault::new(ReplyCode::InternalError, error.to_string())
    }
}
