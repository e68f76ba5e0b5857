//! Divides a limit of a node or a cluster, so that one tenant cannot use all of it.
//!
//! The last twentieth of a limit is for administrators. The tenth before it is for the virtual hosts
//! that use less than a tenth. Each part is at least 1, and a limit below 3 is not divided.

use crate::state::Topology;

/// The standing of a user who asks for a part of a shared limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tenant {
    is_administrator: bool,
    has_neighbours: bool,
}

/// The parts of `limit` that are kept for administrators and for small tenants.
fn kept(limit: u64) -> (u64, u64) {
    match limit {
        ..3 => (0, 0),
        _ => ((limit / 20).max(1), (limit / 10).max(1)),
    }
}

impl Tenant {
    /// A user who is no administrator, beside other tenants.
    pub const ORDINARY: Tenant = Tenant {
        is_administrator: false,
        has_neighbours: true,
    };

    /// The total up to which every tenant may use `limit`.
    #[inline]
    pub fn common_part(limit: u64) -> u64 {
        let (administrators, small) = kept(limit);
        limit - administrators - small
    }

    /// The total up to which this tenant may use `limit`. All tenants together use `used` now, and
    /// `own` of that is this tenant's.
    pub fn ceiling(self, limit: u64, used: u64, own: u64) -> u64 {
        let (administrators, small) = kept(limit);
        match (self.is_administrator, self.has_neighbours) {
            (true, _) => limit,
            (false, false) => limit - administrators,
            (false, true) => (used.saturating_sub(own).saturating_add(small))
                .clamp(Tenant::common_part(limit), limit - administrators),
        }
    }

    /// The same user, if nothing were kept for other virtual hosts.
    pub(crate) fn without_neighbours(self) -> Tenant {
        Tenant {
            has_neighbours: false,
            ..self
        }
    }

    /// The text that explains a refusal at the [ceiling](Tenant::ceiling) of a limit.
    pub fn refusal(vhost: &str, name: &str, limit: u64) -> String {
        format!(
            "vhost '{vhost}' has used its share of the limit ({limit}) on {name}; the rest is kept \
             for other virtual hosts and administrators"
        )
    }
}

impl Topology {
    /// The standing of a user in one of the virtual hosts.
    pub fn tenant(&self, is_administrator: bool) -> Tenant {
        Tenant {
            is_administrator,
            has_neighbours: self.vhosts().nth(1).is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How much a tenant that starts with nothing can add to `used`, one by one.
    fn take(tenant: Tenant, limit: u64, used: u64) -> u64 {
        let has_room = |own: &u64| used + own < tenant.ceiling(limit, used + own, *own);
        (0..).take_while(has_room).count() as u64
    }

    #[test]
    fn first_tenant_leaves_a_share_to_the_next_and_to_administrators() {
        let administrator = Topology::new().tenant(true);
        for limit in 3..300 {
            let first = take(Tenant::ORDINARY, limit, 0);
            let second = take(Tenant::ORDINARY, limit, first);
            let last = take(administrator, limit, first + second);
            assert!(first >= second && second >= last && last >= 1, "{limit}");
            assert_eq!(first + second + last, limit);
        }
        assert_eq!(take(Tenant::ORDINARY, 100, 0), 85);
    }

    #[test]
    fn only_virtual_host_and_tiny_limit_keep_less() {
        assert_eq!(take(Topology::new().tenant(false), 100, 0), 95);
        assert_eq!(
            [0, 1, 2].map(|limit| take(Tenant::ORDINARY, limit, 0)),
            [0, 1, 2]
        );
    }
}
