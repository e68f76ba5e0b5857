//! Which of an operator's commands may be under way beside each other.
//!
//! Those after which the process begins anew, or has no data any more, are alone: what another one does to the node meanwhile, or to its
//! place in the cluster, would be lost, or undone. The others that change whether it serves, or who is a member, only keep out of their way; but
//! `drain` and `forget_cluster_node` each look whether a majority is left without one node, and would not see the other's.
//! Nobody waits: who comes second is refused, and told why.

use leveret_cluster::identity::RESTARTING_COMMANDS;
use parking_lot::Mutex;

/// Verbs that go beside each other, but not beside one of those.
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
    /// The one that is alone is done, and the process is about to end.
    is_last: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Turns(Mutex<UnderWay>);

/// A command is under way until this is dropped.
#[derive(Debug)]
pub struct Turn<'a> {
    turns: &'a Turns,
    verb: &'static str,
}

impl Turns {
    /// Begins a command; `None`: this one is in nobody's way.
    ///
    /// # Errors
    /// The text names the command that is under way.
    pub fn take(&self, verb: &str) -> Result<Option<Turn<'_>>, String> {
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
        Ok(Some(Turn { turns: self, verb }))
    }

    /// Whether a command is under way that must be alone, and has not come to its end.
    pub fn is_busy(&self) -> bool {
        let under_way = self.0.lock();
        !under_way.is_last
            && under_way
                .verbs
                .iter()
                .any(|verb| RESTARTING_COMMANDS.contains(verb))
    }
}

impl Turn<'_> {
    /// The process ends, or begins anew, because of this command: nothing else begins before that.
    pub fn is_last(self) {
        self.turns.0.lock().is_last = true;
        std::mem::forget(self);
    }
}

impl Drop for Turn<'_> {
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
    fn a_reset_is_alone_and_others_are_told_of_it() {
        let turns = Turns::default();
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
