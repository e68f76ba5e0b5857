//! Tells a peer that is still starting from one whose cookie, TLS settings or cluster differ.
//!
//! A handshake carries its reason as text, and earlier releases send these texts too.

use std::time::Duration;

use tokio::time::Instant;

use super::DialError;
use crate::wire::handshake::HandshakeError;

/// The reason that a node gives before it has found its cluster.
pub(super) const NO_CLUSTER: &str = "is not a member of a cluster yet";
/// The reason that a node gives before it has read the list of members.
pub(super) const NO_MEMBERS: &str = "has not read the list of members yet";
/// The reason that a node gives before it has learned of a member. It has checked the cookie and
/// the cluster's id by then, and a removed member gets another reason.
pub(super) const UNKNOWN_MEMBER: &str = "has no member with node id";

/// Handshakes that fail for less than this can be those of an exiting process.
const REJECTION_MIN: Duration = Duration::from_secs(3);

/// Whether the peer refused only because it has not finished starting or catching up.
pub(super) fn is_from_starting_peer(error: &DialError) -> bool {
    let DialError::Handshake(HandshakeError::Refused { reason, .. }) = error else {
        return false;
    };
    [NO_CLUSTER, NO_MEMBERS, UNKNOWN_MEMBER]
        .iter()
        .any(|it| reason.contains(it))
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
            Some(error) if is_from_starting_peer(error) => Rejection::Starting,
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
