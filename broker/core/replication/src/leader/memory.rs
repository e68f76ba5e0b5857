//! Gives the node's memory budget access to a leader's queue machine.

use leveret_queue::Machine;

use super::ReplicatedGroup;

impl ReplicatedGroup {
    /// Runs `work` on the queue machine under the group's lock, if this node leads. `work` must not
    /// change what the queues hold, and must take at most a few milliseconds.
    pub fn with_machine<R>(&self, work: impl FnOnce(&mut Machine) -> R) -> Option<R> {
        let mut state = self.state.lock();
        Some(work(&mut state.leading.as_mut()?.machine))
    }
}
