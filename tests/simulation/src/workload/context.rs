//! The handle through which a client reaches the world, the history and its random numbers.

use std::cell::RefMut;
use std::rc::Rc;

use leveret_amqp_codec::ReplyCode;

use super::connection::Result;
use super::features::Feature;
use super::topology::Topology;
use super::{Workload, declare};
use crate::checks::{History, ledger};
use crate::world::{NodeIndex, Stored, World};

/// The bound on each step of the recovery after the faults. The longest pause of the product is a
/// shovel's backoff of 32 s.
pub(super) const RECOVERY_MS: u64 = 45_000;

#[derive(Clone)]
pub(super) struct Context {
    pub(super) world: World,
    pub(super) workload: Rc<Workload>,
}

impl Context {
    pub(super) fn now(&self) -> u64 {
        self.world.now_ms()
    }

    pub(super) fn topology(&self) -> &Topology {
        &self.workload.topology
    }

    pub(super) fn history(&self) -> RefMut<'_, History> {
        self.workload.history.borrow_mut()
    }

    pub(super) fn between(&self, low: u64, high: u64) -> u64 {
        self.workload.random.borrow_mut().between(low, high)
    }

    pub(super) fn skewed(&self, low: u64, high: u64) -> u64 {
        self.workload.random.borrow_mut().skewed(low, high)
    }

    pub(super) fn one_in(&self, of: u64) -> bool {
        self.workload.random.borrow_mut().one_in(of)
    }

    /// Whether to use `feature` now: once in `of` times if the seed has enabled it.
    pub(super) fn uses(&self, feature: Feature, of: u64) -> bool {
        let uses = self
            .workload
            .features
            .uses(feature, &mut self.workload.random.borrow_mut(), of);
        if uses {
            self.world.reached(feature.name());
        }
        uses
    }

    /// Draws the longest pause between a client's actions. Many light runs find more than a few
    /// heavy ones, so a client acts about as often in a long run as in a short one.
    pub(super) fn longest_pause_ms(&self) -> u64 {
        let actions = self.skewed(6, 24) * self.workload.intensity;
        (2 * self.world.plan().fault_ms / actions).clamp(20, 2500)
    }

    /// A member, whether it runs or not.
    pub(super) fn any_node(&self) -> NodeIndex {
        let members = self.world.members();
        self.workload
            .random
            .borrow_mut()
            .pick(&members)
            .copied()
            .unwrap_or(1)
    }

    /// Whether a fault may have removed a declared object. A cluster also keeps non-durable ones.
    pub(super) fn may_have_lost_metadata(&self, durable: bool) -> bool {
        let durable = durable || !self.world.plan().standalone;
        self.world.may_have_lost(
            Stored {
                durable,
                replicas: None,
            },
            0,
        )
    }

    /// Handles the end of a connection that used `route`, and pauses before the next one.
    pub(super) async fn recover(&self, route: usize, result: Result<()>) {
        match result {
            Err(error) if error.is(ReplyCode::NotFound) || error.is(ReplyCode::NotAllowed) => {
                declare::repair(self, route, &error).await
            }
            Err(error) if error.is(ReplyCode::PreconditionFailed) => {
                self.world.fail("a valid method is refused", error)
            }
            _ => {}
        }
        self.world.sleep(self.skewed(10, 300)).await;
    }

    pub(super) fn deadline(&self) -> Deadline<'_> {
        Deadline {
            world: &self.world,
            since_ms: self.now().into(),
        }
    }
}

/// Bounds a loop that retries until the broker serves. Time under faults does not count.
pub(super) struct Deadline<'a> {
    world: &'a World,
    since_ms: std::cell::Cell<u64>,
}

impl Deadline<'_> {
    pub(super) fn is_over(&self) -> bool {
        self.world.now_ms() > self.since_ms.get() + RECOVERY_MS
    }

    /// Pauses before the next attempt, or fails the run with `obstacle` after [`RECOVERY_MS`].
    /// A low catch-up rate extends that bound, because a group's majority may need a snapshot.
    pub(super) async fn pause(&self, obstacle: String) {
        let now_ms = self.world.now_ms();
        if !self.world.has_faults_ended()
            && !crate::checks::Faults::of(self.world).is_calm(now_ms, now_ms)
        {
            self.since_ms.set(now_ms);
        }
        let waited_ms = now_ms - self.since_ms.get();
        self.world.note(format_args!("waiting: {obstacle}"));
        let stored_bytes = ledger::with(ledger::Ledger::stored_bytes);
        let allowance_ms = self.world.plan().snapshot_allowance_ms(stored_bytes);
        if waited_ms > RECOVERY_MS + allowance_ms {
            self.world
                .fail("the broker does not recover in time", obstacle);
        }
        self.world.sleep(100 + waited_ms / 4).await;
    }
}
