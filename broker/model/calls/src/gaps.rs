//! The reasons for which a view is incomplete.

use std::collections::BTreeMap;
use std::fmt;

use crate::SECOND;

/// How long a view reports a gap after its end.
const REPORTED_US: u64 = 1800 * SECOND;

/// A reason for which a view is incomplete. A text in it is a node's name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Gap {
    /// A node gave no answer.
    Unreachable(String),
    /// A node did not run for a while, as it has noticed itself.
    Paused(String),
    /// A node could not reach a majority, as it has noticed itself.
    CutOff(String),
    /// A node has restarted.
    Restarted(String),
    /// A node dropped sightings before this node fetched them.
    Overrun(String),
    /// An alarm or a limit blocked publishers.
    Blocked,
    /// The open calls were at their bound.
    TooManyCalls,
    /// The rows were at their bound.
    TooManyRows,
    /// An unreadable message went to the reply address of a call that then timed out.
    UnreadableReply,
    /// Two open calls had the same reply address and id.
    ReusedId,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Gap::Unreachable(node) => write!(
                f,
                "Node {node} did not answer, so calls that passed it may be missing."
            ),
            Gap::Paused(node) => write!(
                f,
                "Node {node} was paused or overloaded, so calls that passed it may be missing."
            ),
            Gap::CutOff(node) => write!(
                f,
                "Half or more of the nodes were out of reach for node {node}, so calls may be \
                 missing."
            ),
            Gap::Restarted(node) => {
                write!(f, "Node {node} has restarted, and lost its earlier calls.")
            }
            Gap::Overrun(node) => write!(f, "Node {node} saw more replies than it could pass on."),
            Gap::Blocked => f.write_str(
                "The broker blocked publishers, so services may have been unable to reply.",
            ),
            Gap::TooManyCalls => {
                f.write_str("Too many calls were open at once, so some were not followed.")
            }
            Gap::TooManyRows => {
                f.write_str("There are too many queues and methods, so some share the row (other).")
            }
            Gap::UnreadableReply => {
                f.write_str("A message that may have been a reply could not be read.")
            }
            Gap::ReusedId => {
                f.write_str("A caller used one correlation id for several calls at a time.")
            }
        }
    }
}

/// The recent gaps of a view.
#[derive(Default)]
pub(crate) struct Gaps {
    /// When each gap last occurred.
    recent: BTreeMap<Gap, u64>,
    /// No service is blamed for a call that was sent before this time.
    pub doubt_until_us: u64,
}

impl Gaps {
    /// Records a gap that leaves the other calls certain.
    pub(crate) fn note(&mut self, gap: Gap, now_us: u64) {
        self.recent.insert(gap, now_us);
    }

    /// Records a gap that may affect any call that is open before `until_us`.
    pub(crate) fn doubt(&mut self, gap: Gap, until_us: u64) {
        self.doubt_until_us = self.doubt_until_us.max(until_us);
        self.note(gap, until_us);
    }

    pub(crate) fn expire(&mut self, now_us: u64) {
        self.recent.retain(|_, at_us| now_us < *at_us + REPORTED_US);
    }

    pub(crate) fn sentences(&self) -> Vec<String> {
        self.recent.keys().map(Gap::to_string).collect()
    }
}
