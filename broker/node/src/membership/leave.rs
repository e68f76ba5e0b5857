//! A node that leaves its cluster by itself, for `reset`: all that it has is to go, but only once the others do without it.
//!
//! It is gone when a member says that it was forgotten, which is committed then. Whatever else happens, it takes back what it asked for: the
//! command that lets it stay goes behind the one that removes it, in the same session, so that no leader can do the one without the other. A
//! process that dies in between cannot take anything back. The cluster may forget the node then, and its data stay.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use leveret_topology::{ChangeNode, Command, NodeState};

use crate::Node;
use crate::cluster::Mirror;

/// Between two questions whether the others have let it go.
const LOOK: Duration = Duration::from_millis(100);
/// For the answer that it stays.
const STAY: Duration = Duration::from_secs(5);

impl Mirror {
    /// Has the cluster forget this node, and waits until it has; done at once if there are no others. Until the caller has seen to the data,
    /// the node goes on. Not to be called on a thread of the runtime.
    ///
    /// # Errors
    /// The node is a member as before, and the text says why.
    pub fn leave(&self, patience: Duration) -> Result<(), String> {
        let node = self.node().ok_or("the node stops")?;
        let until = Instant::now() + patience;
        self.membership.leaves.store(true, Ordering::SeqCst);
        let left = self.go(&node, until);
        if left.is_ok() {
            return Ok(());
        }
        self.membership.leaves.store(false, Ordering::SeqCst);
        // It may have gone at the last moment.
        match self.was_forgotten() {
            true => Ok(()),
            false => left,
        }
    }

    fn go(&self, node: &Node, until: Instant) -> Result<(), String> {
        let stays = |state| state == NodeState::Member;
        loop {
            // Others that are about to go do not count as those that stay.
            while !self.has_others(node, stays) {
                if !self.has_others(node, |_| true) {
                    return Ok(());
                }
                self.wait_on(node, until)?;
            }
            self.may_go(self.id(), node.name())?;
            let forget = Command::ForgetNode(ChangeNode { node: self.id() });
            let Err(why) = self.ask_to_go(node, &forget, until) else {
                return Ok(());
            };
            let left = self.stay(&why);
            // It was refused as the last one, if all others left at the same time.
            if left.is_ok() || self.has_others(node, stays) || Instant::now() >= until {
                return left;
            }
        }
    }

    fn has_others(&self, node: &Node, counts: impl Fn(NodeState) -> bool) -> bool {
        let topology = node.topology();
        let mut others = topology.nodes().filter(|info| info.id != self.id());
        others.any(|info| counts(info.state))
    }

    /// Waits a moment, if there is a reason to wait on.
    fn wait_on(&self, node: &Node, until: Instant) -> Result<(), String> {
        if node.stop().ends() {
            return Err("the node was told to stop".to_owned());
        }
        if self.is_cut_off()
            && let Some(reason) = self.minority()
        {
            return Err(reason);
        }
        if Instant::now() >= until {
            return Err("the cluster has not let the node go in time".to_owned());
        }
        std::thread::sleep(LOOK);
        Ok(())
    }

    /// Proposes that this node is to go, and waits until it is gone.
    fn ask_to_go(&self, node: &Node, forget: &Command, until: Instant) -> Result<(), String> {
        let runtime = self.runtime().ok_or("the node starts")?;
        let (tell, told) = std::sync::mpsc::channel();
        let told_once = move |result: Result<_, leveret_topology::Refusal>| {
            // Whoever asked may have given up.
            let _ = tell.send(result.map(drop));
        };
        self.proposals().propose(forget, Box::new(told_once));
        loop {
            if let Ok(Err(refusal)) = told.try_recv() {
                return Err(refusal.text);
            }
            if self.was_forgotten() {
                return Ok(());
            }
            // Who is in no group any more hears nothing of what is committed.
            runtime.block_on(self.ask_whether_forgotten());
            if self.was_forgotten() {
                return Ok(());
            }
            self.wait_on(node, until)?;
        }
    }

    /// Takes it back; that is an error as well, for the reason `why`, unless the node is gone by now.
    fn stay(&self, why: &str) -> Result<(), String> {
        let runtime = self.runtime().ok_or("the node starts")?;
        let keep = Command::KeepNode(ChangeNode { node: self.id() });
        let kept = runtime.block_on(self.propose(&keep, STAY));
        if kept.is_err() {
            runtime.block_on(self.ask_whether_forgotten());
        }
        match kept {
            _ if self.was_forgotten() => Ok(()),
            Ok(_) => Err(format!("{why}. It stays a member, and has all that it had")),
            Err(_) => Err(format!(
                "{why}. It has all that it had; whether it stays a member is told when it hears the others again"
            )),
        }
    }
}
