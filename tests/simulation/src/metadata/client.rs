//! Clients of a node: they change the metadata as channels do.
//!
//! As `broker/src/channel/declare.rs` has it: first the node has to know the metadata, then it looks whether there is anything to change, and proposes it.

use std::sync::Arc;
use std::time::Duration;

use leveret_node::metadata::lease::ClusterView;
use leveret_node::pending_reply::{PendingReply, Question};
use leveret_topology::{Command, DeclareQueue, Outcome, QueueId, Refusal, Topology};
use openraft::rt::AsyncRuntime;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::host::Host;
use super::truth::{Answered, Truth, VHOST, exclusive, is_unknown, unknown};
use crate::broker::client::Phase;
use crate::random::Random;
use crate::runtime::NodeRuntime;

/// Connections of a node that have a queue.
const OWNERS_MAX: usize = 6;

/// What is asked for, as far as the node can tell without the others: it is there, or gone, already.
fn is_done(topology: &Topology, command: &Command) -> Result<Option<Option<QueueId>>, Refusal> {
    Ok(match command {
        Command::DeclareQueue(declare) => {
            let found = topology.check_declare_queue(declare, None)?;
            found.map(|queue| Some(queue.id))
        }
        Command::DeclareExchange(declare) => {
            let found = topology.check_declare_exchange(declare, None)?;
            found.map(|_| None)
        }
        Command::Bind(bind) => topology.check_bind(bind, None)?.then_some(None),
        Command::Unbind(unbind) => (!topology.check_unbind(unbind, None)?).then_some(None),
        Command::DeleteQueue(delete) => delete.id.is_none().then_some(None),
        _ => None,
    })
}

fn queue_of(outcome: &Outcome) -> Option<QueueId> {
    outcome.queue.as_ref().map(|queue| queue.id)
}

impl Host {
    /// Waits until the node may say where a message goes.
    async fn knows_metadata(&self) {
        loop {
            let ticket = PendingReply::new(Question::Metadata, Arc::default());
            if self.fence().wait(self.now_ms(), &ticket).is_some() {
                return;
            }
            while !ticket.is_answered() {
                NodeRuntime::sleep(Duration::from_millis(1)).await;
            }
        }
    }

    /// Asks for a change, and waits for the answer; `told` hears it first, at the very moment.
    async fn change(
        &self,
        command: impl FnOnce(&Topology) -> Command + Send,
        told: impl FnOnce(&Answered) + Send + 'static,
    ) -> Answered {
        self.knows_metadata().await;
        let command = command(&self.topology());
        self.ask(&command, told).await
    }

    /// [`Host::change`] of a client that knows the metadata.
    async fn ask(
        &self,
        command: &Command,
        told: impl FnOnce(&Answered) + Send + 'static,
    ) -> Answered {
        let (tell, heard) = oneshot::channel();
        let (directory, node) = (Arc::clone(self.directory()), self.id.node);
        let tell = move |answered: Answered| {
            // A known gap, as in `Host::routes`: nobody waits for a node that was removed while it ran, and for a moment it goes by what it knew.
            let answered = match directory.has_removed(node) {
                true => Err(unknown()),
                false => answered,
            };
            told(&answered);
            // The client may be gone.
            let _ = tell.send(answered);
        };
        let done = is_done(&self.topology(), command);
        match done {
            Err(refusal) => tell(Err(refusal)),
            Ok(Some(found)) => {
                let index = found.map_or(self.latest(), |queue| queue.0);
                self.proposals()
                    .await_propagation(index, move || tell(Ok(found)));
            }
            Ok(None) => {
                let tell = |result: Result<Outcome, _>| tell(result.map(|done| queue_of(&done)));
                self.proposals().propose(command, Box::new(tell));
            }
        }
        match heard.await {
            Ok(answered) => answered,
            // Nobody tells any more: the process ends.
            Err(_) => std::future::pending().await,
        }
    }

    /// A client, as long as the process lives.
    pub(super) async fn serve(
        self: Arc<Self>,
        truth: Arc<Truth>,
        phase: Arc<Mutex<Phase>>,
        pause_ms: u64,
        mut random: Random,
    ) {
        loop {
            let pause = random.skewed(100, pause_ms * 1000);
            NodeRuntime::sleep(Duration::from_micros(pause)).await;
            if *phase.lock() != Phase::Busy {
                continue;
            }
            let works = self.works();
            match random.below(16) {
                0..=2 => self.use_exclusive(&truth, &mut random).await,
                3..=5 => {
                    self.knows_metadata().await;
                    let begun = truth.begin_common(&mut random);
                    let truth = Arc::clone(&truth);
                    let told = move |answered: &Answered| truth.answered_common(begun, answered);
                    let (plot, op, _) = begun;
                    let _ = self
                        .change(move |topology| plot.command(op, topology), told)
                        .await;
                }
                6 => {
                    if let Some(command) = truth.expire(&mut random) {
                        self.propose_quietly(&command);
                    }
                }
                7 => {
                    self.knows_metadata().await;
                    self.import(&truth, &mut random).await;
                }
                _ => {
                    self.knows_metadata().await;
                    let (plot, op) = truth.begin(&mut random);
                    let truth = Arc::clone(&truth);
                    let told = move |answered: &Answered| truth.answered(plot, op, answered);
                    let _ = self
                        .change(move |topology| plot.command(op, topology), told)
                        .await;
                }
            }
            drop(works);
        }
    }

    /// A connection comes with a queue of its own, or one goes.
    async fn use_exclusive(self: &Arc<Self>, truth: &Arc<Truth>, random: &mut Random) {
        if random.one_in(3) || self.owners().len() >= OWNERS_MAX {
            return self.close_one(random);
        }
        let owner = self.open();
        let name = exclusive(owner);
        let declare = DeclareQueue {
            exclusive_owner: Some(owner),
            ..DeclareQueue::new(VHOST, &name)
        };
        let (host, truth) = (Arc::downgrade(self), Arc::clone(truth));
        let told = move |answered: &Answered| {
            let Some(host) = host.upgrade() else { return };
            match answered {
                // It may have been sent away meanwhile.
                Ok(Some(queue)) if host.has_declared(owner, *queue) => {
                    truth.seen_everywhere(&name, *queue, Some(owner));
                }
                Ok(Some(_)) => {}
                Err(refusal) if is_unknown(refusal) => host.close(owner),
                other => truth.wrong(format_args!("exclusive queue {name}: {other:?}")),
            }
        };
        self.knows_metadata().await;
        // Who was sent away asks for nothing more.
        if self.is_open(owner) {
            let _ = self.ask(&Command::DeclareQueue(declare), told).await;
        }
    }
}
