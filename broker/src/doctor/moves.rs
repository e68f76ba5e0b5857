//! Finds the queues that need another group.

use leveret_doctor::internal::LaterFacts;
use leveret_topology::Topology;
use leveret_topology::internal::{Moves, is_misplaced};

pub(super) fn gather(topology: &Topology, facts: &mut LaterFacts) {
    let wishes = &Moves::of(topology).wishes;
    facts.misplaced_queues = topology
        .queues()
        .filter(|queue| !wishes.contains_key(&queue.id) && is_misplaced(topology, queue))
        .map(|queue| queue.id.0)
        .collect();
    facts.move_obstacles = wishes
        .iter()
        .filter_map(|(id, wish)| Some((id.0, wish.obstacle.as_ref()?.to_string())))
        .collect();
}
