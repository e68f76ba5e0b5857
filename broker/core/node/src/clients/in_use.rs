//! Counts open connections and channels per user and virtual host, to enforce their limits.
//!
//! Each node counts its own. The limits apply to the whole cluster, so a connection that is subject
//! to one asks the peers for their counts (`CountInUse`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Add;

use leveret_config::Protocol;
use leveret_topology::{Name, OwnerId};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

/// The open connections and channels of one user and one virtual host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InUse {
    /// Connections to the virtual host.
    pub in_vhost: u64,
    /// The user's connections, to any virtual host.
    pub of_user: u64,
    /// Channels on the user's connections.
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

/// Counts by name, and their sum. A name whose count is zero is removed.
#[derive(Debug, Default)]
pub(crate) struct Counts(FxHashMap<Name, u64>, u64);

impl Counts {
    pub fn add(&mut self, name: &Name, change: i64) {
        self.1 = self.1.saturating_add_signed(change);
        let count = self.of(name).saturating_add_signed(change);
        match count {
            0 => self.0.remove(name.as_str()),
            _ => self.0.insert(name.clone(), count),
        };
    }

    /// The sum of all counts, and the count of `name`.
    pub fn all_and(&self, name: &str) -> (u64, u64) {
        (self.1, self.of(name))
    }

    fn of(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }
}

/// This node's counts of open connections and channels.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    in_vhosts: Counts,
    of_users: Counts,
    channels: Counts,
    /// The channels in each virtual host.
    pub vhost_channels: Counts,
    /// The connections that have a socket, by virtual host, for each kind of listener.
    pub sockets: BTreeMap<Protocol, Counts>,
    /// The channels of all users.
    pub all_channels: u64,
    /// The peer ports that a new in-process connection must not take, each with its connection.
    pub low_ports: BTreeSet<(u16, OwnerId)>,
}

impl Tally {
    /// Adds `change`, which may be negative, to the connection counts.
    pub fn connections(&mut self, user: &Name, vhost: &Name, change: i64) {
        self.in_vhosts.add(vhost, change);
        self.of_users.add(user, change);
    }

    /// Adds `change`, which may be negative, to a user's channel count.
    pub fn channels(&mut self, user: &Name, change: i64) {
        self.channels.add(user, change);
        self.all_channels = self.all_channels.saturating_add_signed(change);
    }

    /// The current counts for a user and a virtual host.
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
    fn zero_counts_are_removed() {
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
