//! Keeps clients out of a virtual host while a backup is restored into it.
//!
//! A restore *holds* a virtual host with the operator policy [`leveret_topology::HOLD_POLICY`]. Its
//! queues then take only restored messages, and nothing leaves them (`Settings::held`). Because the
//! policy is metadata, the hold survives restarts and leader changes.

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{Refusal, RestoreHold, Topology, VHost};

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
