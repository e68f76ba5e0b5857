//! Reaches the parts of a backup, on this node and on the nodes that hold the other groups.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, NodeId};
use leveret_ctl::protocol::{Answer, Failure};
use leveret_host::Age;
use leveret_node::admin::Peers;
use leveret_node::{CommitPause, Node, RunCommand};

use super::part::{Part, is_saved};
use super::temporary;
use crate::protocol::{CapturedQueue, Done, PartStep, Step, malformed};

/// Timeout for a step on another node, which may itself wait twice for a minute.
const STEP_TIMEOUT: Duration = Duration::from_secs(130);
/// A part on another node outlives the backup's own lease by this much. No renewal reaches it while
/// the backup waits for a third node.
const LEASE_MARGIN: Duration = Duration::from_secs(150);
/// How long a backup repeats a capture that moves of queues disturb.
const MOVES_TIMEOUT: Duration = Duration::from_secs(120);
/// The least time between two renewals of such a part.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// A part of a backup, wherever it is.
pub(super) enum Holder {
    Local(Part),
    Remote(RemotePart),
}

/// A part on another node. Dropping it releases the part there.
pub(super) struct RemotePart {
    peers: Arc<Peers>,
    node: NodeId,
    token: String,
    renewed_at: Instant,
}

fn encode(step: &Step) -> Result<RunCommand, Failure> {
    let json = serde_json::to_vec(&step.encode(&[])?).map_err(malformed)?;
    Ok(RunCommand(json.into()))
}

/// Runs a step on another node.
fn call(peers: &Peers, node: NodeId, step: &Step) -> Result<Done, Failure> {
    let answer = peers.nodes().ask_peer(node, &encode(step)?, STEP_TIMEOUT);
    let name = peers.name_of(node);
    let silent = || temporary(format!("{name} holds some queues and does not answer"));
    match serde_json::from_slice(&answer.ok_or_else(silent)?).map_err(malformed)? {
        Answer::Ok(output) => Done::decode(output),
        Answer::Error(mut failure) => {
            failure.text.push_str(&format!(" (on {name})"));
            Err(failure)
        }
    }
}

impl RemotePart {
    fn step(&self, step: PartStep) -> Step {
        let token = self.token.clone();
        Step::Part { token, step }
    }

    /// Sends a step without waiting. If it is lost, the next read or the lease's end makes up for it.
    fn notify(&self, step: PartStep) {
        if let Ok(request) = encode(&self.step(step)) {
            self.peers.nodes().notify(self.node, &request);
        }
    }
}

impl Drop for RemotePart {
    fn drop(&mut self) {
        self.notify(PartStep::Close);
    }
}

impl Holder {
    /// Captures the queues of a backup. It starts again if a move has ended meanwhile, or if the
    /// pause of the transactions has run out.
    pub(super) fn capture_all(
        node: &Node,
        vhost: Option<&str>,
        lease: Duration,
    ) -> Result<Vec<(Holder, Vec<CapturedQueue>)>, Failure> {
        let finish = |mut holder: Holder| {
            let vhost = vhost.map(str::to_owned);
            let queues = holder.run(node, PartStep::Finish { vhost })?.queues;
            Ok((holder, queues))
        };
        let (revision, begun) = (|| node.topology().moves().revision, leveret_host::now());
        loop {
            let before = revision();
            let mut pause = CommitPause::new(node.queues());
            let captured: Result<Vec<_>, _> = Holder::start_all(node, vhost, lease, &mut pause)
                .and_then(|holders| holders.into_iter().map(finish).collect());
            if captured.is_ok() && !pause.holds() {
                if begun.age() >= MOVES_TIMEOUT {
                    return Err(temporary(
                        "the nodes are too slow to capture their queues while transactions pause",
                    ));
                }
                continue;
            }
            drop(pause);
            // Another node may have seen the move first.
            let has_moved =
                || node.metadata().await_current_metadata().is_ok() && revision() != before;
            if captured.is_ok() || begun.age() >= MOVES_TIMEOUT || revision() == 0 || !has_moved() {
                return captured;
            }
        }
    }

    /// Starts to capture every group that has a queue of the backup.
    fn start_all(
        node: &Node,
        vhost: Option<&str>,
        lease: Duration,
        pause: &mut CommitPause,
    ) -> Result<Vec<Holder>, Failure> {
        let peers = node.admin().peers();
        let Some(own) = peers.own_id() else {
            return Ok(vec![Holder::Local(Part::Standalone)]);
        };
        let (mut holders, mut captured) = (Vec::new(), BTreeSet::new());
        // A message may move to a queue in another group while the first captures start. Nodes come
        // in ascending order, so that two backups do not wait for each other.
        loop {
            let plan = node
                .backup()
                .plan_capture(|queue| is_saved(queue, vhost), &captured);
            let plan = plan.map_err(temporary)?;
            (pause.extend(plan.values().flatten().copied())).map_err(temporary)?;
            if plan.is_empty() {
                return Ok(holders);
            }
            for (holder, groups) in plan {
                captured.extend(groups.iter().copied());
                holders.push(if holder == own {
                    Holder::Local(Part::start(node, &groups)?)
                } else {
                    Holder::start_on(peers, holder, groups, lease)?
                });
            }
        }
    }

    fn start_on(
        peers: &Arc<Peers>,
        node: NodeId,
        groups: Vec<GroupId>,
        lease: Duration,
    ) -> Result<Holder, Failure> {
        let lease_s = (lease + LEASE_MARGIN).as_secs();
        let opened = call(peers, node, &Step::OpenPart { groups, lease_s })?;
        Ok(Holder::Remote(RemotePart {
            peers: Arc::clone(peers),
            node,
            token: opened.token.ok_or_else(|| malformed(()))?,
            renewed_at: leveret_host::now(),
        }))
    }

    pub(super) fn run(&mut self, node: &Node, step: PartStep) -> Result<Done, Failure> {
        match self {
            Holder::Local(part) => part.run(node, step),
            Holder::Remote(part) => call(&part.peers, part.node, &part.step(step)),
        }
    }

    /// Extends the lease of a part on another node, if that is due.
    pub(super) fn renew(&mut self) {
        if let Holder::Remote(part) = self
            && part.renewed_at.age() >= RENEWAL_INTERVAL
        {
            part.renewed_at = leveret_host::now();
            part.notify(PartStep::Renew);
        }
    }
}
