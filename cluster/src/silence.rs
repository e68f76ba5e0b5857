//! When a node that hangs, or is cut off, is given up; and what it may count on until then.
//!
//! The first is each node's own setting. The second is not: it is over before the shortest silence that can be set. So nodes may differ in that
//! setting, and it can be changed on one after the other.

use std::time::Duration;

/// A leader that a majority has answered counts on leading for so long from when it asked (Ongaro's dissertation, section 6.4.1).
pub const SURE: Duration = Duration::from_millis(500);
/// openraft credits a reply to every request sent so far that ends with the same entry, so a paused leader could take an old reply
/// for a new one. Older replies are withheld from it, which bounds that error to this duration.
pub(crate) const OWED_MAX: Duration = Duration::from_millis(300);
/// A node that a majority has answered routes by its metadata for so long from when it asked.
pub const FENCE: Duration = Duration::from_millis(800);

/// A connection on which nothing is acknowledged ends so much after the silence; what the system still had to send on it never arrives then.
pub const CONNECTION_ENDS_AFTER: Duration = Duration::from_secs(1);

/// A lease ends so much before its leader counts as silent, so that the first candidate finds it over everywhere.
const LEASE_ENDS_BEFORE: Duration = Duration::from_millis(100);

/// How long a node is not heard before it counts as silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence(Duration);

impl Silence {
    /// The default. With the election behind it publishers pause for less than a second.
    pub const SHORTEST: Silence = Silence(Duration::from_millis(900));

    /// So many milliseconds, but not less than [`Silence::SHORTEST`].
    pub fn from_millis(ms: u64) -> Silence {
        Silence(Duration::from_millis(ms).max(Self::SHORTEST.0))
    }

    /// How long it is.
    pub const fn duration(self) -> Duration {
        self.0
    }

    /// How long a member votes for nobody else after it has heard its leader.
    pub const fn lease(self) -> Duration {
        self.0.saturating_sub(LEASE_ENDS_BEFORE)
    }
}

const _: () = {
    let lease = Silence::SHORTEST.lease().as_millis();
    assert!(SURE.as_millis() + OWED_MAX.as_millis() <= lease);
    assert!(FENCE.as_millis() < Silence::SHORTEST.duration().as_millis());
};
