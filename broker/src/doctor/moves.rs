//! Finds the queues that need another group.

use leveret_doctor::Facts;
use leveret_topology::{MoveDestination, Topology};

pub(super) fn gather(topology: &Topology, facts: &mut Facts) {
    let wishes = &topology.moves().wishes;
    let nodes = topology.nodes().count();
    for queue in topology
        .queues()
        .filter(|queue| !queue.is_ending())
        .filter(|queue| !wishes.contains_key(&queue.id) && topology.is_misplaced(queue))
    {
        facts.misplaced_queues.insert(queue.id);
        let replicas = topology
            .placed_group(queue.group)
            .map_or(nodes, |group| group.replicas_wanted().min(nodes));
        if matches!(topology.destination_of(queue), MoveDestination::Class(class) if usize::from(class.count) < replicas)
        {
            facts.oversized_queues.insert(queue.id);
        }
    }
    facts.move_obstacles = wishes
        .iter()
        .filter_map(|(id, wish)| Some((*id, wish.obstacle.as_ref()?.to_string())))
        .collect();
}
