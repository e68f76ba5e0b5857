//! This node's handles on the placed groups, whether it holds a replica of them or not.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use leveret_body_store::BodyStore;
use leveret_bytes::GroupId;
use leveret_cluster::{BASE_GROUPS_MAX, GROUPS_END, MIRRORED_DURABLE, MIRRORED_TRANSIENT};
use leveret_topology::{PLACED_DURABLE, PLACED_TRANSIENT};

use crate::replicas::groups::{GroupTransport, Groups, HostedGroup};

const _: () = assert!(
    PLACED_DURABLE.start.0 == MIRRORED_DURABLE.plus(BASE_GROUPS_MAX).0
        && PLACED_DURABLE.end.0 == MIRRORED_TRANSIENT.0
        && PLACED_TRANSIENT.start.0 == MIRRORED_TRANSIENT.plus(BASE_GROUPS_MAX).0
        && PLACED_TRANSIENT.end.0 == GROUPS_END.0
);

/// The handles of one range of ids. A handle is created at its first use and never dropped.
struct Slots {
    first: GroupId,
    slots: Box<[OnceLock<Box<HostedGroup>>]>,
    /// No slot from this position on is filled.
    used: AtomicUsize,
}

impl Slots {
    fn new(ids: std::ops::Range<GroupId>) -> Slots {
        Slots {
            first: ids.start,
            slots: ids.start.up_to(ids.end).map(|_| OnceLock::new()).collect(),
            used: AtomicUsize::new(0),
        }
    }

    fn iter(&self) -> impl Iterator<Item = &HostedGroup> {
        let used = self.slots.iter().take(self.used.load(Ordering::Acquire));
        used.filter_map(|slot| slot.get().map(|hosted| &**hosted))
    }
}

/// The handles on the placed groups, and what creating one needs.
pub(super) struct PlacedHandles {
    durable: Slots,
    transient: Slots,
    bodies: Arc<BodyStore>,
    transport: Arc<dyn GroupTransport>,
}

impl PlacedHandles {
    pub(super) fn new(bodies: &Arc<BodyStore>, transport: &Arc<dyn GroupTransport>) -> Self {
        PlacedHandles {
            durable: Slots::new(PLACED_DURABLE),
            transient: Slots::new(PLACED_TRANSIENT),
            bodies: Arc::clone(bodies),
            transport: Arc::clone(transport),
        }
    }
}

impl Groups {
    /// The handle on a placed group. It is created on demand, because a client or a peer may name
    /// the group as soon as any node has applied the command that creates it.
    #[inline]
    pub(super) fn placed(&self, group: GroupId) -> Option<&HostedGroup> {
        let handles = &self.placed;
        let slots = if leveret_cluster::is_durable(group) {
            &handles.durable
        } else {
            &handles.transient
        };
        let at = group.0.checked_sub(slots.first.0)? as usize;
        let hosted = slots.slots.get(at)?.get_or_init(|| {
            slots.used.fetch_max(at + 1, Ordering::AcqRel);
            let (bodies, transport) = (&handles.bodies, &handles.transport);
            Box::new(HostedGroup::new(group, self.session, bodies, transport))
        });
        Some(hosted)
    }

    /// The base groups and the placed groups. In a group that this node is not in, the replica is
    /// empty and no Raft instance runs.
    pub(crate) fn all_groups(&self) -> impl Iterator<Item = &HostedGroup> {
        let placed = self.placed.durable.iter();
        self.groups
            .iter()
            .chain(placed)
            .chain(self.placed.transient.iter())
    }
}
