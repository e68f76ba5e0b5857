//! The group's part in a backup. Any replica can provide it, so a leader change does not matter.

use leveret_queue::Replica;

use super::ReplicatedGroup;
use crate::protocol::SessionId;

impl ReplicatedGroup {
    /// Starts a capture of the local replica: see [`Replica::start_capture`]. The caller must have
    /// pinned the journal.
    pub fn start_capture(&self) {
        self.state.lock().replica.start_capture();
    }

    /// Ends the capture. Returns `None` if a snapshot or a new generation has replaced the replica
    /// since it started.
    pub fn finish_capture(&self) -> Option<Replica> {
        self.state.lock().replica.finish_capture()
    }

    /// The number of a session's last batch that the local replica has applied.
    pub fn last_applied(&self, session: SessionId) -> u64 {
        self.state.lock().replica.last_number(session)
    }
}
