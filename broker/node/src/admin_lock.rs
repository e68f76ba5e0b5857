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
const BESIDE: &[&str] = &["start_app", "stop_app", "revive", DRAIN, FORGET];
const DRAIN: &str = "drain";
const FORGET: &str = "forget_cluster_node";

fn excludes(one: &str, other: &str) -> bool {
    RESTARTING_COMMANDS.contains(&one)
        || RESTARTING_COMMANDS.contains(&other)
        || [(DRAIN, FORGET), (FORGET, DRAIN)].contains(&(one, other))
}

#[derive(Debug, Default)]
struct UnderWay {
    verbs: Vec<&'static str>,
    /// The exclusive command has finished and the process is about to exit or restart.
    is_last: bool,
}

/// Tracks the running admin commands and refuses conflicting ones.
#[derive(Debug, Default)]
pub struct AdminLock(Mutex<UnderWay>);

/// Marks a command as running until it is dropped.
#[derive(Debug)]
pub struct AdminGuard<'a> {
    turns: &'a AdminLock,
    verb: &'static str,
}

impl AdminLock {
    /// Registers a command as running. Returns `None` for a command that conflicts with no other.
    ///
    /// # Errors
    /// Returns a message that names the conflicting command.
    pub fn take(&self, verb: &str) -> Result<Option<AdminGuard<'_>>, String> {
        let mut known = RESTARTING_COMMANDS.iter().chain(BESIDE);
        let Some(verb) = known.find(|known| **known == verb).copied() else {
            return Ok(None);
        };
        let mut under_way = self.0.lock();
        if let Some(other) = under_way.verbs.iter().find(|other| excludes(verb, other)) {
            return Err(format!(
                "{verb} cannot be done now: {other} is under way on this node"
            ));
        }
        under_way.verbs.push(verb);
        Ok(Some(AdminGuard { turns: self, verb }))
    }

    /// Whether an exclusive command is running and has not finished.
    pub fn is_busy(&self) -> bool {
        let under_way = self.0.lock();
        !under_way.is_last
            && under_way
                .verbs
                .iter()
                .any(|verb| RESTARTING_COMMANDS.contains(verb))
    }
}

impl AdminGuard<'_> {
    /// Keeps the lock until the process exits or restarts, as this command has requested.
    pub fn is_last(self) {
        self.turns.0.lock().is_last = true;
        std::mem::forget(self);
    }
}

impl Drop for AdminGuard<'_> {
    fn drop(&mut self) {
        let verbs = &mut self.turns.0.lock().verbs;
        if let Some(at) = verbs.iter().position(|verb| *verb == self.verb) {
            verbs.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_commands_are_refused_by_name() {
        let turns = AdminLock::default();
        assert!(turns.take("list_queues").expect("no way").is_none());
        let reset = turns.take("reset").expect("the first");
        for verb in RESTARTING_COMMANDS.iter().chain(BESIDE) {
            let refused = turns.take(verb).expect_err("a reset is under way");
            assert!(refused.contains("reset is under way"), "{refused}");
        }
        assert!(turns.is_busy());
        drop(reset);
        assert!(!turns.is_busy());
        let two = (turns.take(FORGET), turns.take("stop_app"));
        assert!(two.0.is_ok() && two.1.is_ok() && turns.take(FORGET).is_ok());
        assert!(turns.take(DRAIN).is_err());
        assert!(turns.take("reset").is_err());
        drop(two);
        let drain = turns.take(DRAIN);
        assert!(drain.is_ok() && turns.take(FORGET).is_err());
        drop(drain);
        let last = turns.take("force_reset").expect("free").expect("a turn");
        last.is_last();
        assert!(!turns.is_busy() && turns.take("start_app").is_err());
    }
}
