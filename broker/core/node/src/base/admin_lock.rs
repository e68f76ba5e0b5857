//! The admin lock, which keeps conflicting operator commands from running at the same time.
//!
//! A command that restarts the process or erases its data is exclusive, because it would lose or
//! undo a concurrent change to the node or its membership. The other commands that change the
//! serving state or the membership may overlap, except `drain` and `forget_cluster_node`: each
//! checks that a majority remains without one node, and would miss the other's effect.
//!
//! Nothing waits for the lock. The second command is refused with the name of the first.

use leveret_cluster::identity::RESTARTING_COMMANDS;
use parking_lot::Mutex;

/// The commands that may overlap each other, but not a command that restarts the process.
const SHARED_COMMANDS: &[&str] = &["start_app", "stop_app", "revive", DRAIN, FORGET];
const DRAIN: &str = "drain";
const FORGET: &str = "forget_cluster_node";

fn conflicts(one: &str, other: &str) -> bool {
    RESTARTING_COMMANDS.contains(&one)
        || RESTARTING_COMMANDS.contains(&other)
        || [(DRAIN, FORGET), (FORGET, DRAIN)].contains(&(one, other))
}

#[derive(Debug, Default)]
struct Running {
    commands: Vec<&'static str>,
    /// The exclusive command has finished and the process is about to exit or restart.
    is_exiting: bool,
}

/// Tracks the running admin commands and refuses conflicting ones.
#[derive(Debug, Default)]
pub struct AdminLock(Mutex<Running>);

/// Marks a command as running until it is dropped.
#[derive(Debug)]
pub struct AdminGuard<'a> {
    lock: &'a AdminLock,
    command: &'static str,
}

impl AdminLock {
    /// Registers a command as running. Returns `None` for a command that conflicts with no other.
    ///
    /// # Errors
    /// Returns a message that names the conflicting command.
    pub(crate) fn try_acquire(&self, command: &str) -> Result<Option<AdminGuard<'_>>, String> {
        let mut known = RESTARTING_COMMANDS.iter().chain(SHARED_COMMANDS);
        let Some(command) = known.find(|known| **known == command).copied() else {
            return Ok(None);
        };
        let mut running = self.0.lock();
        if let Some(other) = running
            .commands
            .iter()
            .find(|other| conflicts(command, other))
        {
            return Err(format!(
                "cannot run {command} while {other} is running on this node. Retry when it has \
                 finished"
            ));
        }
        running.commands.push(command);
        Ok(Some(AdminGuard {
            lock: self,
            command,
        }))
    }

    /// Whether an exclusive command is running and has not finished.
    pub fn is_busy(&self) -> bool {
        let running = self.0.lock();
        !running.is_exiting
            && running
                .commands
                .iter()
                .any(|command| RESTARTING_COMMANDS.contains(command))
    }
}

impl AdminGuard<'_> {
    /// Keeps the lock until the process exits or restarts, as this command has requested.
    pub fn hold_until_exit(self) {
        self.lock.0.lock().is_exiting = true;
        std::mem::forget(self);
    }
}

impl Drop for AdminGuard<'_> {
    fn drop(&mut self) {
        let commands = &mut self.lock.0.lock().commands;
        if let Some(at) = commands.iter().position(|command| *command == self.command) {
            commands.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_commands_are_refused_by_name() {
        let lock = AdminLock::default();
        assert!(
            lock.try_acquire("list_queues")
                .expect("no conflict")
                .is_none()
        );
        let reset = lock.try_acquire("reset").expect("the first");
        for command in RESTARTING_COMMANDS.iter().chain(SHARED_COMMANDS) {
            let refused = lock.try_acquire(command).expect_err("a reset is running");
            assert!(refused.contains("while reset is running"), "{refused}");
        }
        assert!(lock.is_busy());
        drop(reset);
        assert!(!lock.is_busy());
        let two = (lock.try_acquire(FORGET), lock.try_acquire("stop_app"));
        assert!(two.0.is_ok() && two.1.is_ok() && lock.try_acquire(FORGET).is_ok());
        assert!(lock.try_acquire(DRAIN).is_err());
        assert!(lock.try_acquire("reset").is_err());
        drop(two);
        let drain = lock.try_acquire(DRAIN);
        assert!(drain.is_ok() && lock.try_acquire(FORGET).is_err());
        drop(drain);
        let last = lock
            .try_acquire("force_reset")
            .expect("free")
            .expect("a guard");
        last.hold_until_exit();
        assert!(!lock.is_busy() && lock.try_acquire("start_app").is_err());
    }
}
