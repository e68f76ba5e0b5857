//! The positions of shovels in streams, which a backup carries as commands.

use leveret_bytes::QueueId;
use leveret_topology::{Command, ShovelId, Topology, VHost};
use rustc_hash::FxHashSet;
use serde_json::Value;

/// The commands that restore all positions. Take them before the messages, so that a restored
/// shovel may repeat a message but skips none.
pub(crate) fn capture(topology: &Topology) -> Vec<Command> {
    let queues = topology.vhosts().flat_map(VHost::queues);
    let ids: FxHashSet<QueueId> = queues.map(|queue| queue.id).collect();
    let command = |(shovel, value): (ShovelId, &Value)| {
        let mut fields = value.as_object()?.clone();
        // A restored stream gets a new id. An unknown id means that the stream was deleted.
        let id = fields
            .remove("stream_id")
            .and_then(|id| id.as_u64())
            .map(QueueId);
        if id.is_some_and(|id| !ids.contains(&id)) {
            fields.insert("next".to_owned(), 0.into());
        }
        topology.vhost(shovel.vhost())?;
        Some(Command::SetShovelPosition(shovel, fields.into()))
    };
    topology.positions_by_shovel().filter_map(command).collect()
}
