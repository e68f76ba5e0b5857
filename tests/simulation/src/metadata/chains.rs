//! A client that imports definitions: it proposes a chain of declares, which may have a refused
//! command in the middle.

use std::sync::Arc;

use leveret_node::metadata::lease::ClusterView;
use leveret_topology::{Command, DeclareQueue, DeleteQueue, Outcome, Refusal};
use tokio::sync::oneshot;

use super::host::Host;
use super::truth::{Truth, VHOST, is_unknown};
use crate::random::Random;

/// The topology refuses a queue of this name.
const RESERVED: &str = "amq.reserved";

impl Host {
    /// Declares queues in one chain, checks each answer, and deletes the queues concurrently.
    pub(super) async fn import(self: &Arc<Self>, truth: &Arc<Truth>, random: &mut Random) {
        let prefix = random.below(u64::MAX);
        let names = (0..2 + random.below(5)).map(|at| match random.one_in(6) {
            true => RESERVED.to_owned(),
            false => format!("chain {prefix:x} {at}"),
        });
        let names: Vec<String> = names.collect();
        let declare = |name: &String| Command::DeclareQueue(DeclareQueue::new(VHOST, name));
        let commands: Vec<Command> = names.iter().map(declare).collect();
        let mut answers = Vec::new();
        let chain: Vec<&Command> = commands.iter().collect();
        let count = self.proposals().propose_chain(&chain, || {
            let name = names[answers.len()].clone();
            let is_valid = !names[..=answers.len()].iter().any(|it| it == RESERVED);
            let (sender, receiver) = oneshot::channel();
            answers.push(receiver);
            let (directory, node) = (Arc::clone(self.directory()), self.id.node);
            let truth = Arc::clone(truth);
            let on_done = move |result: Result<Outcome, Refusal>| {
                match result.map(|outcome| outcome.queue) {
                    // No node waits for one that was removed while it ran.
                    _ if directory.has_removed(node) => {}
                    Ok(Some(queue)) if is_valid => truth.seen_everywhere(&name, queue.id, None),
                    Err(refusal) if !is_valid || is_unknown(&refusal) => {}
                    other => truth.wrong(format_args!("{name} in a chain: {other:?}")),
                }
                // The client may be gone.
                let _ = sender.send(());
            };
            (Box::new(|| true), Box::new(on_done))
        });
        truth.chain_proposed(count);
        for answer in answers {
            if answer.await.is_err() {
                // The process ends.
                return std::future::pending().await;
            }
        }
        for name in names.iter().take(count) {
            self.propose_quietly(&Command::DeleteQueue(DeleteQueue {
                vhost: VHOST.into(),
                name: name.as_str().into(),
                id: None,
            }));
        }
    }
}
