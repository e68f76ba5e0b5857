//! Submits metadata commands.

use leveret_topology::Command;

use super::{OnOutcome, Proposals, StillWanted};

impl Proposals {
    /// Proposes a command. The callback runs on whichever thread learns the outcome.
    pub fn submit(&self, command: &Command, on_done: OnOutcome) {
        self.submit_while(command, Box::new(|| true), on_done);
    }

    /// Like [`Proposals::submit`], but a new leader gets a no-op instead if `wanted` returns
    /// `false`. The callback may then receive the no-op's outcome, so nothing may depend on it.
    pub fn submit_while(&self, command: &Command, wanted: StillWanted, on_done: OnOutcome) {
        self.enqueue(vec![(command.encode(), (wanted, on_done))]);
    }

    /// Proposes the first of `commands` as a chain, and returns how many: those that fit into one
    /// entry, and at least one. The commands that follow a refused one are refused too.
    ///
    /// `callbacks` is called for each proposed command in turn, and returns the arguments of
    /// [`Proposals::submit_while`]. The outcomes may be reported by several threads, in any order.
    pub fn submit_chain(
        &self,
        commands: &[&Command],
        callbacks: impl FnMut() -> (StillWanted, OnOutcome),
    ) -> usize {
        self.enqueue_chain(commands.iter().map(|command| command.encode()), callbacks)
    }

    /// Proposes a command to the current metadata leader only. For decisions that this node makes
    /// as a leader: if one still holds after a leader change, it is made again.
    pub fn submit_once(&self, command: &Command, on_done: OnOutcome) {
        self.submit_while(command, Box::new(|| false), on_done);
    }
}
