//! Versions of the protocol between nodes and of the stored data, and the rules for raising them.
//!
//! One number covers messages, log entries and files. A node supports a [`VersionRange`]: from its
//! *data version*, which is on its disk ([`read`]), to the newest version of its build. Two nodes
//! connect if their ranges overlap. The *cluster version* is in the metadata, and says which
//! features may be used.
//!
//! A node serves only at [`OLDEST_SERVED`] or later. Its start migrates older data to that version.
//!
//! An upgrade is finalized in three steps, each of which survives a crash:
//!
//! 1. One node sees that all members support a newer version ([`supported_by_all`]), and raises its
//!    data version.
//! 2. Every member that learns of it does the same ([`required_data_version`]).
//! 3. The metadata leader commits the cluster version once all members have ([`stored_by_all`]).
//!
//! An older build refuses a raised data version, so it never opens a log with entries that it
//! cannot apply. `docs/internals/versions.md` has the details.

mod file;

use std::fmt;
use std::sync::atomic::{AtomicU16, Ordering};

pub(crate) use file::MARKER_GROUP;
pub use file::{read, write};

/// A version of the protocol and of the stored data.
pub type Version = u16;

/// The version of release 0.1.0.
pub const V1: Version = 1;
/// The oldest version at which a node serves: that of release 0.7.0.
pub const OLDEST_SERVED: Version = 10;
/// The newest version that this build supports.
pub const NEWEST: Version = 11;

static INITIAL: AtomicU16 = AtomicU16::new(NEWEST);

/// The highest version at which a new cluster or standalone node starts.
pub fn initial() -> Version {
    INITIAL.load(Ordering::Relaxed)
}

/// Lowers [`initial`] for this process, so that the simulation has an upgrade to finalize.
pub fn set_initial(version: Version) {
    INITIAL.store(version.clamp(OLDEST_SERVED, NEWEST), Ordering::Relaxed);
}

/// The versions that a node can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionRange {
    /// The node's data version. It refuses peers that support only older versions.
    pub min: Version,
    /// The newest version of the node's build.
    pub max: Version,
}

impl VersionRange {
    /// The range of release 0.1.0, which announces none.
    pub(crate) const FIRST_RELEASE: VersionRange = VersionRange { min: V1, max: V1 };
    /// The range of this build until a finalize.
    pub const SUPPORTED: VersionRange = VersionRange {
        min: OLDEST_SERVED,
        max: NEWEST,
    };

    /// Whether two nodes have a version in common.
    pub fn overlaps(self, other: VersionRange) -> bool {
        self.min.max(other.min) <= self.max.min(other.max)
    }

    /// Checks that the node `name` with this range can work with `peer`.
    ///
    /// # Errors
    /// Returns a message with both versions, which names the node to upgrade.
    pub fn check(self, name: &str, (peer, peer_range): (&str, VersionRange)) -> Result<(), String> {
        if self.overlaps(peer_range) {
            return Ok(());
        }
        let (older, supported, required) = if self.max < peer_range.min {
            (name, self.max, peer_range.min)
        } else {
            (peer, peer_range.max, self.min)
        };
        // The versions come first, because a handshake truncates long messages.
        Err(format!(
            "the cluster requires version {required}, and the newest version of {older} is {supported}. Upgrade that node"
        ))
    }

    /// Encodes the range: `min u16, max u16`, little-endian.
    pub(crate) fn to_bytes(self) -> [u8; 4] {
        let ([a, b], [c, d]) = (self.min.to_le_bytes(), self.max.to_le_bytes());
        [a, b, c, d]
    }

    pub(crate) fn from_bytes([a, b, c, d]: [u8; 4]) -> VersionRange {
        VersionRange {
            min: Version::from_le_bytes([a, b]),
            max: Version::from_le_bytes([c, d]),
        }
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            write!(f, "{}", self.min)
        } else {
            write!(f, "{} to {}", self.min, self.max)
        }
    }
}

/// The lowest `bound` of all members. A member whose range is unknown counts as release 0.1.0.
fn lowest(members: &[Option<VersionRange>], bound: fn(VersionRange) -> Version) -> Version {
    let bounds = members.iter().map(|range| range.map_or(V1, bound));
    bounds.min().unwrap_or(V1)
}

/// The newest version that all members support: the target of a finalize.
pub fn supported_by_all(members: &[Option<VersionRange>]) -> Version {
    lowest(members, |range| range.max)
}

/// The data version that all members have reached. It may be committed as the cluster version.
pub fn stored_by_all(members: &[Option<VersionRange>]) -> Version {
    lowest(members, |range| range.min)
}

/// The data version that a node with the range `own` must have: the highest among the cluster
/// version and the members' data versions, as far as its build supports it.
pub fn required_data_version(
    own: VersionRange,
    cluster_version: Version,
    members: &[Option<VersionRange>],
) -> Version {
    let stored = members.iter().flatten().map(|range| range.min);
    stored
        .chain([cluster_version])
        .filter(|version| *version <= own.max)
        .fold(own.min, Version::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(min: Version, max: Version) -> VersionRange {
        VersionRange { min, max }
    }

    #[test]
    fn refusal_names_both_versions_and_the_older_node() {
        assert_eq!(range(1, 2).check("a@h", ("b@h", range(1, 1))), Ok(()));
        assert_eq!(range(2, 2).check("a@h", ("b@h", range(2, 3))), Ok(()));
        let text =
            "the cluster requires version 3, and the newest version of b@h is 2. Upgrade that node";
        let (newer, older) = (range(3, 4), range(1, 2));
        assert_eq!(newer.check("a@h", ("b@h", older)), Err(text.to_owned()));
        assert_eq!(older.check("b@h", ("a@h", newer)), Err(text.to_owned()));
    }

    #[test]
    fn unknown_or_old_member_holds_the_version_back() {
        let (new, raised) = (Some(range(1, 2)), Some(range(2, 2)));
        assert_eq!(supported_by_all(&[new, raised]), 2);
        assert_eq!(supported_by_all(&[new, Some(range(1, 1))]), 1);
        assert_eq!(supported_by_all(&[new, None]), 1);
        assert_eq!(stored_by_all(&[raised, raised]), 2);
        assert_eq!(stored_by_all(&[raised, new]), 1);
        assert_eq!(stored_by_all(&[raised, None]), 1);
        assert_eq!(stored_by_all(&[]), 1);
    }

    #[test]
    fn data_version_follows_members_within_the_builds_range() {
        let own = range(1, 2);
        assert_eq!(required_data_version(own, 1, &[Some(own), None]), 1);
        assert_eq!(required_data_version(own, 2, &[]), 2);
        assert_eq!(required_data_version(own, 1, &[Some(range(2, 3))]), 2);
        assert_eq!(required_data_version(own, 1, &[Some(range(3, 3))]), 1);
        assert_eq!(required_data_version(range(2, 2), 1, &[Some(own)]), 2);
    }
}
