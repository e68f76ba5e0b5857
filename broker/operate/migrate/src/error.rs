//! Sorts the errors of a migration by how much of it they stop.

use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_client::amqp::Closed;
use leveret_transfer::Failure;

/// Timeout for a source queue that has messages but delivers none.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit on consecutive rounds without progress.
pub const SILENT_MAX: u32 = 10;

/// An error while moving a queue, by scope.
pub enum MoveError {
    /// Only this queue is affected.
    Queue(String),
    /// A connection was lost; a retry may succeed.
    Connection(String),
    /// The migration cannot continue.
    All(String),
}

impl MoveError {
    pub fn into_text(self) -> String {
        let (MoveError::Queue(text) | MoveError::Connection(text) | MoveError::All(text)) = self;
        text
    }
}

pub fn closed(side: &str, closed: Closed) -> MoveError {
    match closed {
        // The node is stopping or an operator closed the connection, so the queue is not at fault.
        _ if closed.is(ReplyCode::ConnectionForced) => {
            MoveError::Connection(format!("{side}: {closed}"))
        }
        Closed::Refused(..) => MoveError::Queue(format!("{side}: {closed}")),
        Closed::Lost(why) => MoveError::Connection(format!("{side}: {why}")),
    }
}

impl From<Failure> for MoveError {
    fn from(failure: Failure) -> MoveError {
        match failure {
            Failure::Source(why) => closed("source", why),
            Failure::Destination(why) => closed("destination", why),
            Failure::Cancelled => MoveError::Connection(failure.to_string()),
            Failure::Refused => MoveError::Queue(
                "the destination refuses a message: the queue has reached its length limit"
                    .to_owned(),
            ),
            Failure::Silent => MoveError::Queue(format!(
                "the source has messages and gave none out for {} s: a single active consumer, a message key or a delivery rate holds them back",
                IDLE_TIMEOUT.as_secs() * u64::from(SILENT_MAX)
            )),
            Failure::Unroutable(_) => MoveError::Queue(failure.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_close_is_a_connection_error() {
        let refused =
            |code: ReplyCode| closed("source", Closed::Refused(code.code(), "why".into()));
        assert!(matches!(
            refused(ReplyCode::ConnectionForced),
            MoveError::Connection(_)
        ));
        assert!(matches!(
            refused(ReplyCode::AccessRefused),
            MoveError::Queue(_)
        ));
    }
}
