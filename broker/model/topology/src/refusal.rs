//! The error type of commands and checks.

use std::fmt;

use leveret_amqp_codec::ReplyCode;

use crate::model::Resource;

/// An AMQP reply code with RabbitMQ's error text. The caller adds the failing method's class and
/// method ids for channel.close or connection.close. [`ReplyCode::is_hard`] says whether the
/// connection closes.
///
/// Changes without an AMQP method, such as those of users and policies, use the same type:
/// `NotFound` for a missing object, and `PreconditionFailed` for invalid input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The reply code.
    pub reply_code: ReplyCode,
    /// The explanation, without the code's name as a prefix. The reply text on the wire is
    /// `reply_code.text(&text)`.
    pub text: String,
}

impl Refusal {
    /// A refusal with this code and explanation.
    pub fn new(reply_code: ReplyCode, text: impl Into<String>) -> Refusal {
        Refusal {
            reply_code,
            text: text.into(),
        }
    }

    /// 406 PRECONDITION_FAILED.
    pub fn precondition(text: impl Into<String>) -> Refusal {
        Refusal::new(ReplyCode::PreconditionFailed, text)
    }

    /// 403 ACCESS_REFUSED.
    pub fn access(text: impl Into<String>) -> Refusal {
        Refusal::new(ReplyCode::AccessRefused, text)
    }

    /// 404 NOT_FOUND for a queue or exchange that does not exist.
    pub fn not_found(resource: Resource<'_>) -> Refusal {
        Refusal::new(ReplyCode::NotFound, format!("no {resource}"))
    }

    /// 530 NOT_ALLOWED for a missing vhost, the reply to connection.open.
    pub(crate) fn no_vhost(vhost: &str) -> Refusal {
        Refusal::new(ReplyCode::NotAllowed, format!("vhost {vhost} not found"))
    }

    /// 405 RESOURCE_LOCKED for a queue that is exclusive to another connection.
    pub fn locked(queue: Resource<'_>) -> Refusal {
        Refusal::new(
            ReplyCode::ResourceLocked,
            format!(
                "cannot obtain exclusive access to locked {queue}. It could be originally \
                 declared on another connection or the exclusive property value does not match \
                 that of the original declaration."
            ),
        )
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} - {}", self.reply_code.name(), self.text)
    }
}

impl std::error::Error for Refusal {}

/// A cause that a caller decides by, and that the reply code does not show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalCause {
    /// The user lacks a permission on a queue, an exchange or a topic.
    MissingPermission,
    /// The queue or exchange exists with another durability.
    OtherDurability,
    /// The vhost has reached `max-connections`.
    VhostConnectionLimit,
    /// The vhost has reached `max-queues`.
    VhostQueueLimit,
    /// The user has reached `max-connections`.
    UserConnectionLimit,
    /// The user has reached `max-channels`.
    UserChannelLimit,
    /// The cluster has reached `cluster_queue_limit`.
    ClusterQueueLimit,
    /// A flag of a new queue, such as auto-delete, does not fit its type.
    InvalidProperty,
}

impl RefusalCause {
    /// Parses the text of a [`Refusal`]. A refusal travels between nodes, also those of earlier
    /// releases, as a code and RabbitMQ's text, so it cannot carry its cause.
    ///
    /// Each text is recognised by its start, which precedes the names that a client has chosen.
    pub fn of(text: &str) -> Option<RefusalCause> {
        use RefusalCause::*;
        // The start of a text, a later part of it, and its cause. The first match decides.
        let known = [
            (
                "access to vhost '",
                "': connection limit (",
                Some(VhostConnectionLimit),
            ),
            ("access to vhost '", "", None),
            ("access to ", " refused for user ", Some(MissingPermission)),
            ("configure access to ", "", Some(MissingPermission)),
            ("write access to ", "", Some(MissingPermission)),
            ("read access to ", "", Some(MissingPermission)),
            ("inequivalent arg 'durable'", "", Some(OtherDurability)),
            (
                "cannot declare queue '",
                "': queue limit in vhost '",
                Some(VhostQueueLimit),
            ),
            (
                "cannot declare queue '",
                "': queue limit in cluster (",
                Some(ClusterQueueLimit),
            ),
            ("invalid property '", "", Some(InvalidProperty)),
            (
                "connection refused for user '",
                "': user connection limit (",
                Some(UserConnectionLimit),
            ),
            (
                "number of channels opened for user '",
                "",
                Some(UserChannelLimit),
            ),
        ];
        let mut rows = known.into_iter();
        rows.find(|(start, part, _)| text.starts_with(start) && text.contains(part))?
            .2
    }
}
