//! Tells a peer that is still starting from one whose cookie, TLS settings or cluster differ.
//!
//! A handshake carries its reason as text, and earlier releases send these texts too.

use std::io::ErrorKind;
use std::time::Duration;

use tokio::time::Instant;

use super::DialError;
use crate::wire::handshake::HandshakeError;

/// Handshakes that fail for less than this can be those of a node that exits, starts, or has yet to
/// learn of a change of the members.
pub(super) const REJECTION_MIN: Duration = Duration::from_secs(3);

/// Why a node refuses a handshake while it is starting or catching up.
#[derive(Clone, Copy)]
pub(super) enum NotReady {
    /// It has not found its cluster.
    NoCluster,
    /// It has not read the list of members.
    NoMembers,
    /// It has not learned of this member. It has checked the cookie and the cluster's id by then,
    /// and a removed member gets another reason.
    UnknownMember,
}

impl NotReady {
    /// The words that follow the node's name in its refusal.
    pub(super) fn text(self) -> &'static str {
        match self {
            NotReady::NoCluster => "is not a member of a cluster yet",
            NotReady::NoMembers => "has not read the list of members yet",
            NotReady::UnknownMember => "has no member with node id",
        }
    }

    /// Parses a peer's refusal, or this node's rejection of a peer without a cluster.
    pub(super) fn of(error: &DialError) -> Option<NotReady> {
        use NotReady::{NoCluster, NoMembers, UnknownMember};
        let (reason, possible): (_, &[NotReady]) = match error {
            DialError::Handshake(HandshakeError::Refused { reason, .. }) => {
                (reason, &[NoCluster, NoMembers, UnknownMember])
            }
            DialError::Handshake(HandshakeError::Unfit { reason, .. }) => (reason, &[NoCluster]),
            _ => return None,
        };
        let mut possible = possible.iter().copied();
        possible.find(|it| reason.contains(it.text()))
    }
}

/// Whether a handshake can fail like this while a node exits or starts, or the members change. Such
/// a failure is a warning only once it has lasted for [`REJECTION_MIN`].
pub(super) fn may_pass(error: &HandshakeError) -> bool {
    match error {
        HandshakeError::Unfit { .. } | HandshakeError::Refused { .. } => true,
        HandshakeError::Stream(error) => matches!(
            error.kind(),
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
        ),
        _ => false,
    }
}

/// The outcome of the latest handshakes with a peer.
#[derive(Default)]
pub(super) enum Rejection {
    /// The latest one succeeded, or the peer did not answer.
    #[default]
    None,
    /// The peer is starting.
    Starting,
    /// All have failed from `first` to `last`.
    Failing {
        first: Instant,
        last: Instant,
        reason: String,
    },
}

impl Rejection {
    /// Records an attempt to connect, with its error if it failed.
    pub(super) fn record(&mut self, error: Option<&DialError>) {
        let last = Instant::now();
        let first = match self {
            Rejection::Failing { first, .. } => *first,
            _ => last,
        };
        *self = match error {
            Some(error) if NotReady::of(error).is_some() => Rejection::Starting,
            Some(DialError::Handshake(error)) if !matches!(error, HandshakeError::TimedOut) => {
                Rejection::Failing {
                    first,
                    last,
                    reason: error.to_string(),
                }
            }
            _ => Rejection::None,
        };
    }

    /// The latest reason, if handshakes keep failing.
    pub(super) fn lasting_reason(&self) -> Option<String> {
        match self {
            Rejection::Failing {
                first,
                last,
                reason,
            } if *last - *first >= REJECTION_MIN => Some(reason.clone()),
            _ => None,
        }
    }
}
