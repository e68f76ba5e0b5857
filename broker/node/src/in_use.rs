//! How many connections and channels are open of each user and in each virtual host: what their limits are compared with.
//!
//! A node counts its own. Limits are about the whole cluster: whoever comes and has one lets the other nodes be asked for theirs
//! ([`crate::mirror::remote::Matter::InUse`]).

use std::ops::Add;

use leveret_topology::Name;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

/// What is open of one user and in one virtual host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InUse {
    /// Connections to the virtual host.
    pub in_vhost: u64,
    /// The user's connections, to any virtual host.
    pub of_user: u64,
    /// Channels of those.
    pub channels: u64,
}

impl Add for InUse {
    type Output = InUse;

    fn add(self, other: InUse) -> InUse {
        InUse {
            in_vhost: self.in_vhost.saturating_add(other.in_vhost),
            of_user: self.of_user.saturating_add(other.of_user),
            channels: self.channels.saturating_add(other.channels),
        }
    }
}

/// By name; who has none is not in there.
#[derive(Debug, Default)]
struct Counts(FxHashMap<Name, u64>);

impl Counts {
    fn add(&mut self, name: &Name, change: i64) {
        let count = self.of(name).saturating_add_signed(change);
        match count {
            0 => self.0.remove(name.as_str()),
            _ => self.0.insert(name.clone(), count),
        };
    }

    fn of(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    in_vhosts: Counts,
    of_users: Counts,
    channels: Counts,
}

impl Tally {
    /// So many more connections, or fewer.
    pub fn connections(&mut self, user: &Name, vhost: &Name, change: i64) {
        self.in_vhosts.add(vhost, change);
        self.of_users.add(user, change);
    }

    /// So many more channels, or fewer.
    pub fn channels(&mut self, user: &Name, change: i64) {
        self.channels.add(user, change);
    }

    /// What is open now.
    pub fn of(&self, user: &str, vhost: &str) -> InUse {
        InUse {
            in_vhost: self.in_vhosts.of(vhost),
            of_user: self.of_users.of(user),
            channels: self.channels.of(user),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_nothing_open_any_more_is_forgotten() {
        let mut tally = Tally::default();
        let [ann, bob, red, blue] = ["ann", "bob", "red", "blue"].map(Name::from);
        tally.connections(&ann, &red, 1);
        tally.connections(&ann, &blue, 1);
        tally.connections(&bob, &red, 1);
        tally.channels(&ann, 3);
        tally.channels(&ann, -1);
        let in_use = |in_vhost, of_user, channels| InUse {
            in_vhost,
            of_user,
            channels,
        };
        assert_eq!(tally.of("ann", "red"), in_use(2, 2, 2));
        assert_eq!(tally.of("bob", "blue"), in_use(1, 1, 0));
        tally.channels(&ann, -2);
        tally.connections(&ann, &red, -1);
        tally.connections(&ann, &blue, -1);
        tally.connections(&bob, &red, -1);
        for counts in [&tally.in_vhosts, &tally.of_users, &tally.channels] {
            assert!(counts.0.is_empty());
        }
    }
}
