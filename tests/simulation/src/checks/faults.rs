//! The outcomes that a run's faults permit. A check applies wherever no fault voids its guarantee.

use leveret_bytes::ClusterFeature;

use crate::world::{Disturbance, DisturbanceKind, NodeIndex, Stored, World};

/// How long the effects of a fault outlast it: elections, reattaching consumers, returning shovels.
const AFTERMATH_MS: u64 = 5000;
/// The time in which all peers connect to a node that listens again.
const RECONNECT_MS: u64 = 1500;
/// The time in which a healthy node and its client learn of each other's actions.
pub(super) const TRANSIT_MS: u64 = 300;
/// How long a shovel or link that moves may run on both nodes, or on neither.
const MOVE_MS: u64 = 1000;

pub(crate) struct Faults {
    pub(super) disturbances: Vec<Disturbance>,
    /// Whether storage of this kind may have lost data since a time.
    pub(super) may_have_lost: Box<dyn Fn(Stored, u64) -> bool>,
    pub(crate) may_have_wrong_time: bool,
    /// The run began with a standalone node.
    pub(super) is_standalone: bool,
    /// When the operator first tried to join a node to the standalone one.
    pub(super) standalone_until_ms: u64,
    /// When a node first ran as a member. Faults can put that long after the operator's attempt.
    pub(super) member_since_ms: u64,
    /// When the last node raised its data version to 11, from which a deleted queue forwards its
    /// dead letters. `None` if the run began with it.
    pub(super) forwards_at_delete_since_ms: Option<u64>,
    /// The times at which a shovel or link moved to another node.
    pub(super) mover_moves_ms: Vec<u64>,
}

impl Faults {
    pub(crate) fn of(world: &World) -> Faults {
        let losses = world.clone();
        let since_ms = |feature| crate::logs::feature_since_ms(feature, world.plan());
        Faults {
            disturbances: world.disturbances(),
            may_have_lost: Box::new(move |stored, since_ms| losses.may_have_lost(stored, since_ms)),
            may_have_wrong_time: world.may_have_wrong_time(),
            is_standalone: world.plan().standalone,
            standalone_until_ms: world.standalone_until_ms(),
            forwards_at_delete_since_ms: since_ms(ClusterFeature::ForwardingDeletes),
            member_since_ms: crate::logs::first_member_ms(),
            mover_moves_ms: crate::logs::mover_moves_ms(),
        }
    }

    pub(super) fn during(&self, from_ms: u64, until_ms: u64) -> impl Iterator<Item = &Disturbance> {
        let overlaps = move |it: &&Disturbance| {
            it.from_ms <= until_ms && from_ms <= it.until_ms.saturating_add(AFTERMATH_MS)
        };
        self.disturbances.iter().filter(overlaps)
    }

    /// Whether no fault or operation had an effect in this period.
    pub(crate) fn is_calm(&self, from_ms: u64, until_ms: u64) -> bool {
        self.during(from_ms, until_ms).next().is_none()
    }

    /// The time by which the broker has acted on something that happened at `at_ms`: at once, or
    /// when the faults of that time are over.
    pub(super) fn settled_ms(&self, at_ms: u64) -> u64 {
        let mut settled_ms = at_ms.saturating_add(TRANSIT_MS);
        while let Some(end_ms) = (self.during(at_ms, settled_ms).map(|it| it.until_ms).max())
            .map(|ms| ms.saturating_add(AFTERMATH_MS))
            .filter(|ms| *ms > settled_ms)
        {
            settled_ms = end_ms;
        }
        settled_ms
    }

    /// Whether a node may have run in this period without a feature that a finalize has brought.
    pub(super) fn may_predate(&self, since_ms: Option<u64>, from_ms: u64, until_ms: u64) -> bool {
        // A fault can bring back a disk from before the finalize.
        since_ms.is_some_and(|since_ms| {
            from_ms <= self.settled_ms(since_ms) || !self.is_planned(from_ms, until_ms)
        })
    }

    /// Whether a connection that its client ended at `ended_ms` is gone from the broker at `at_ms`.
    pub(super) fn is_over(&self, ended_ms: u64, at_ms: u64) -> bool {
        self.settled_ms(ended_ms) < at_ms
    }

    /// Whether this period was calm, and no shovel or link moved. Leader balancing moves them too.
    pub(super) fn spares_movers(&self, from_ms: u64, until_ms: u64) -> bool {
        let period = from_ms.saturating_sub(MOVE_MS)..=until_ms.saturating_add(MOVE_MS);
        self.is_calm(from_ms, until_ms) && !self.mover_moves_ms.iter().any(|ms| period.contains(ms))
    }

    /// Whether all disturbances in this period were planned.
    pub(super) fn is_planned(&self, from_ms: u64, until_ms: u64) -> bool {
        self.during(from_ms, until_ms)
            .all(|it| it.kind == DisturbanceKind::Planned)
    }

    /// Whether `node` ran and was reachable in this period, while other nodes may have ended.
    pub(crate) fn spares(&self, node: NodeIndex, from_ms: u64, until_ms: u64) -> bool {
        self.during(from_ms, until_ms).all(|it| {
            matches!(it.kind, DisturbanceKind::Planned | DisturbanceKind::Exit)
                && (it.node != Some(node) || it.until_ms.saturating_add(RECONNECT_MS) < from_ms)
        })
    }

    /// Whether bytes between `node` and its clients may have been held back at this time.
    pub(crate) fn delays_clients(&self, node: NodeIndex, at_ms: u64) -> bool {
        self.has_delayed_clients(node, at_ms, at_ms)
    }

    /// Like [`Self::delays_clients`], for any time in this period.
    pub(crate) fn has_delayed_clients(&self, node: NodeIndex, from_ms: u64, until_ms: u64) -> bool {
        self.during(from_ms, until_ms)
            .any(|it| it.kind == DisturbanceKind::ClientLink && it.node == Some(node))
    }
}
