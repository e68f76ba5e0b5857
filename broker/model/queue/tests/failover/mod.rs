//! A replicated group with random leader changes. Sessions publish, consume, settle and resend
//! uncommitted batches.
//!
//! The test simulates Raft with three logs, majority commits and truncation. After every step
//! `oracle` checks that nothing committed is lost or enqueued twice, surviving sessions keep their
//! unacked messages, those of dead sessions are marked redelivered, first deliveries are in order,
//! and replicas are equal.
//!
//! `SEED=n` runs one case, `CASES=n` that many.

mod mirror;
mod oracle;
mod world;

use crate::common::rng::seeds;
use world::World;

#[test]
fn guarantees_hold_across_leader_changes() {
    seeds(800, |seed| World::new(seed).run());
}
