//! Keeps clients out of a virtual host while a backup is restored into it.
//!
//! A restore *holds* a virtual host with the operator policy [`leveret_topology::HOLD_POLICY`]. Its
//! queues then take only restored messages, and nothing leaves them (`Settings::held`). Because the
//! policy is metadata, the hold survives restarts and leader changes.
//!
//! With `leveret.await_restore`, a new node or cluster gets a restore marker instead of its default
//! content. It *awaits a restore*, and opens no client listener, until a restore clears the marker.

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{Command, Refusal, RestoreHold, Topology, VHost};

use crate::Base;

/// The field of the restore marker that is true in a cluster that was created for its restore.
const IS_AWAITED: &str = "is_awaited";

/// The command that makes a new node or cluster await a restore.
pub(crate) fn await_restore() -> Command {
    Command::SetRestoreMarker(serde_json::json!({ IS_AWAITED: true }))
}

/// Whether the node or cluster was created for a restore that has not ended.
pub(crate) fn is_restore_awaited(topology: &Topology) -> bool {
    let marker = topology.restore_marker();
    marker.is_some_and(|marker| marker[IS_AWAITED] == true)
}

/// Whether this node serves no client until a restore has ended. An operator gives the restore up
/// by removing the setting.
pub fn awaits_restore(base: &Base) -> bool {
    base.config.backup.awaits_restore && is_restore_awaited(&base.topology())
}

/// Whether an unfinished restore holds this virtual host.
pub fn is_held(vhost: &VHost) -> bool {
    RestoreHold::Held.is_on(vhost) || RestoreHold::Paused.is_on(vhost)
}

/// Checks that clients may connect to a virtual host.
///
/// # Errors
/// Refuses with 530 while an unfinished restore holds it.
pub fn check_not_held(topology: &Topology, vhost: &str) -> Result<(), Refusal> {
    if topology.vhost(vhost).is_some_and(is_held) {
        let text = format!("vhost '{vhost}' is being restored from a backup");
        return Err(Refusal::new(ReplyCode::NotAllowed, text));
    }
    Ok(())
}
