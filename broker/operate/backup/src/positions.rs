//! The positions of shovels in streams, which a backup carries as global parameters.

use leveret_topology::{Command, Name, SHOVEL_POSITION, SetGlobalParameter, Topology, VHost};
use rustc_hash::FxHashSet;
use serde_json::Value;

/// The commands that restore all positions. Take them before the messages, so that a restored
/// shovel may repeat a message but skips none.
pub(crate) fn capture(topology: &Topology) -> Vec<Command> {
    let queues = topology.vhosts().flat_map(VHost::queues);
    let ids: FxHashSet<u64> = queues.map(|queue| queue.id.0).collect();
    let command = |(name, value): (&Name, &Value)| {
        let mut fields = value.as_object()?.clone();
        // A restored stream gets a new id. An unknown id means that the stream was deleted.
        let id = fields.remove("stream_id").and_then(|id| id.as_u64());
        if id.is_some_and(|id| !ids.contains(&id)) {
            fields.insert("next".to_owned(), 0.into());
        }
        let (name, value) = (name.clone(), fields.into());
        let command = Command::SetGlobalParameter(SetGlobalParameter { name, value });
        topology.vhost(&vhost_of(&command)?).map(|_| command)
    };
    topology.shovel_positions().filter_map(command).collect()
}

/// The virtual host of the shovel whose position the command sets.
pub(crate) fn vhost_of(command: &Command) -> Option<String> {
    let Command::SetGlobalParameter(set) = command else {
        return None;
    };
    let names = set.name.strip_prefix(SHOVEL_POSITION)?;
    let [vhost, _]: [String; 2] = serde_json::from_str(names).ok()?;
    Some(vhost)
}
