//! The metadata (virtual hosts, users, exchanges, queues, bindings, policies), and the one
//! interface in front of its two logs.
//!
//! Every change is a `Command`. A standalone node applies and journals it at once (`local`). A
//! cluster member proposes it to the metadata leader (`proposer`) and applies it when Raft has
//! committed it (`replicated`). `MetadataLog` chooses between the two. Both paths update the queue
//! machines and connections through `apply`.
//!
//! This folder may use `queues`, `replicas`, `base` and `clients`.

mod apply;
mod checks;
mod delete;
pub(crate) mod dispatch;
pub mod link_tls;
mod local;
mod lost_groups;
mod proposer;
pub mod replicated;
pub(crate) mod restore_hold;
pub(crate) mod restrictions;
mod retries;
mod slices;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use leveret_topology::{CloseConnection, Command, Expectation, Outcome, OwnerId, Refusal};

use crate::base::blocking_wait::{NoMajority, await_cluster};
use crate::base::topology::log::internal_error;
use crate::clients::pending_reply::{Answer, PendingReply, Proposed, Question};
use crate::queues::ReadRepair;
use crate::replicas::mode::{ClusterParts, Mode, State};
use crate::{Base, QueueGroup, Queues, Rules};

/// The log that orders a node's metadata changes.
///
/// A method that returns `Option<Answer>` returns `None` if the answer comes later, through
/// `reply`.
pub struct MetadataLog {
    base: Arc<Base>,
    rules: Arc<Rules>,
    queues: Arc<Queues>,
    mode: Arc<Mode>,
    /// A member's start is complete. From then on a blocking change fails at once without a
    /// majority, instead of waiting for one.
    is_started: AtomicBool,
    /// Notified when stored sessions may have changed.
    pub(crate) sessions_changed: tokio::sync::Notify,
}

impl MetadataLog {
    /// Creates the log together with the queues that follow it, which report unused ones back.
    pub(crate) fn new(
        base: &Arc<Base>,
        mode: &Arc<Mode>,
        rules: &Arc<Rules>,
        groups: Vec<Arc<QueueGroup>>,
        read_repair: Weak<dyn ReadRepair>,
    ) -> (Arc<MetadataLog>, Arc<Queues>) {
        let log = Arc::new_cyclic(|log: &Weak<MetadataLog>| MetadataLog {
            base: Arc::clone(base),
            rules: Arc::clone(rules),
            queues: Arc::new(Queues::new(base, mode, groups, log.clone(), read_repair)),
            mode: Arc::clone(mode),
            is_started: AtomicBool::new(false),
            sessions_changed: Default::default(),
        });
        log.load_retries(&base.topology());
        let queues = Arc::clone(&log.queues);
        (log, queues)
    }

    /// Makes blocking proposals fail at once without a majority, instead of waiting for one.
    pub(crate) fn set_started(&self) {
        self.is_started.store(true, Ordering::Release);
    }

    #[inline]
    fn cluster(&self) -> Option<&ClusterParts> {
        self.mode.member()
    }

    /// Proposes a client's command. The answer is `Proposed`, at once or later through `reply`.
    pub(crate) fn submit_for(
        &self,
        command: &Command,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let allowed = self.check_arguments(command);
        if let Err(refusal) =
            allowed.and_then(|()| self.rules.check_count_limits(&self.base, command, 0))
        {
            return Some(Answer::Proposed(Err(refusal)));
        }
        let command = self.completed(command);
        let Some(cluster) = self.cluster() else {
            return Some(Answer::Proposed(self.submit_if_space(&command)));
        };
        self.replicate(cluster, &command, reply);
        None
    }

    /// Proposes the first of a client's `commands` as a chain, and returns how many. The answer is
    /// `Proposed`, with the first refusal or an empty outcome.
    pub(crate) fn submit_chain_for(
        &self,
        commands: &[Command],
        reply: &Arc<PendingReply>,
    ) -> (usize, Option<Answer>) {
        let mut queues = 0;
        for command in commands {
            let allowed = self.check_arguments(command);
            let counted = || self.rules.check_count_limits(&self.base, command, queues);
            if let Err(refusal) = allowed.and_then(|()| counted()) {
                return (0, Some(Answer::Proposed(Err(refusal))));
            }
            queues += usize::from(matches!(command, Command::DeclareQueue(_)));
        }
        let completed: Vec<_> = commands
            .iter()
            .map(|command| self.completed(command))
            .collect();
        let commands: Vec<&Command> = completed.iter().map(|command| &**command).collect();
        if let Some(cluster) = self.cluster() {
            return (self.replicate_chain_for(cluster, &commands, reply), None);
        }
        let propose =
            |last: Option<_>, command: &&Command| Ok(last.max(self.submit_if_space(command)?.1));
        let proposed = commands.iter().try_fold(None, propose);
        let proposed = proposed.map(|at| (Outcome::default(), at));
        (commands.len(), Some(Answer::Proposed(proposed)))
    }

    /// Proposes a command without waiting for its outcome.
    pub(crate) fn submit_quietly(&self, command: &Command) {
        let on_done = |result: Result<Outcome, Refusal>| {
            if let Err(error) = result {
                tracing::debug!(%error, "a command was refused");
            }
        };
        match self.cluster() {
            Some(cluster) => cluster
                .groups
                .proposals()
                .propose(command, Box::new(on_done)),
            None => on_done(self.submit_local(command).map(|(outcome, _)| outcome)),
        }
    }

    /// Proposes a command and blocks until its outcome is known. Runtime threads must not call it.
    /// A new virtual host also gets its configured defaults.
    ///
    /// # Errors
    /// Returns the topology's refusal, or an internal error if there is no majority or none answers
    /// within a minute.
    pub fn submit_and_wait(&self, command: &Command) -> Proposed {
        self.submit_and_wait_if(command, None)
    }

    /// Like [`Self::submit_and_wait`], but applies the command only if `expectation` holds then.
    ///
    /// # Errors
    /// As [`Self::submit_and_wait`] and [`Expectation::check`].
    pub fn submit_and_wait_if(
        &self,
        command: &Command,
        expectation: Option<&Expectation>,
    ) -> Proposed {
        self.check_proposal(command, 0)?;
        let new_vhost = self.new_vhost(command);
        let proposed = match expectation {
            Some(expectation) => self.submit_expecting(command, expectation),
            None => self.submit_chain(&[command]).pop(),
        };
        let (outcome, mut durable) = proposed.ok_or_else(|| {
            internal_error("the metadata log returned no result for the change")
        })??;
        if let Some(vhost) = new_vhost {
            durable = durable.max(self.submit_vhost_defaults(vhost)?);
        }
        Ok((outcome, durable))
    }

    fn submit_expecting(&self, command: &Command, expectation: &Expectation) -> Option<Proposed> {
        if self.cluster().is_none() {
            let command = self.completed(command);
            let apply = || self.submit_local_if(&command, |topology| expectation.check(topology));
            return Some(self.off_worker_if_long(&command, apply));
        }
        let mut results = self.submit_chain(&[&Command::Expect(expectation.clone()), command]);
        // Otherwise the command is too large to share an entry.
        if !matches!(results[..], [Ok(_)]) {
            return results.pop();
        }
        // This check misses a change that is still in flight.
        let checked = expectation.check(&self.base.topology());
        match checked {
            Ok(()) => self.submit_chain(&[command]).pop(),
            Err(refusal) => Some(Err(refusal)),
        }
    }

    /// Like [`Self::submit_and_wait`] for the session changes of a backup, which that refuses.
    ///
    /// # Errors
    /// As [`Self::submit_and_wait`].
    pub fn submit_sessions(&self, commands: &[Command]) -> Result<(), Refusal> {
        let mut pending: Vec<&Command> = commands
            .iter()
            .filter(|command| command.is_session_change())
            .collect();
        while !pending.is_empty() {
            let results: Result<Vec<_>, _> = self.submit_chain(&pending).into_iter().collect();
            pending.drain(..results?.len());
        }
        Ok(())
    }

    /// Proposes the first of `commands`, which have passed [`Self::check_proposal`], and blocks until
    /// their outcomes are known. Returns a result for at least one command. Only the last result can
    /// be an error, and the commands after it are not applied.
    pub(crate) fn submit_chain(&self, commands: &[&Command]) -> Vec<Proposed> {
        let completed: Vec<_> = commands
            .iter()
            .map(|command| self.completed(command))
            .collect();
        let commands: Vec<&Command> = completed.iter().map(|command| &**command).collect();
        if let Some(cluster) = self.cluster() {
            return self.replicate_chain(cluster, &commands);
        }
        let mut results: Vec<Proposed> = Vec::with_capacity(commands.len());
        for command in commands {
            results.push(self.submit_local(command));
            if results.last().is_some_and(Result::is_err) {
                break;
            }
        }
        results
    }

    /// Whether this node may serve a client from its own copy of the metadata. That is false while
    /// a cluster member holds no metadata lease, since it may have missed a confirmed change.
    #[inline]
    pub fn metadata_is_current(&self, now_ms: u64) -> bool {
        self.mode
            .is_standalone_or(|cluster| cluster.leases.has_metadata_lease(now_ms))
    }

    /// Answers `Ended` once [`Self::metadata_is_current`] holds again. A node that waits for its
    /// cluster has no clients, and never answers.
    pub fn await_metadata(&self, reply: &Arc<PendingReply>) -> Option<Answer> {
        match self.mode.state() {
            State::Standalone => Some(Answer::Ended),
            State::Waiting => None,
            State::Member(cluster) => cluster.leases.await_metadata(reply),
        }
    }

    /// Returns the index of a command if some node may still serve clients without it. An `index`
    /// of `None` stands for the last command applied here.
    pub(crate) fn unpropagated_command(&self, index: Option<u64>) -> Option<u64> {
        let proposals = self.cluster()?.groups.proposals();
        let index = index.unwrap_or_else(|| self.base.topology.latest_command());
        (!proposals.is_propagated(index)).then_some(index)
    }

    /// Answers `Ended` once [`Self::unpropagated_command`] returns `None` for `index`.
    pub(crate) fn await_propagation(
        &self,
        index: Option<u64>,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let Some(cluster) = self.cluster() else {
            return Some(Answer::Ended);
        };
        let index = index.unwrap_or_else(|| self.base.topology.latest_command());
        let reply = Arc::clone(reply);
        let on_done = move || reply.answer(Answer::Ended);
        cluster.groups.proposals().await_propagation(index, on_done);
        None
    }

    /// Deletes the exclusive queues of a closed connection.
    ///
    /// `proposed` says that a command of the connection may still be in flight. The close is then
    /// proposed even if the connection owns no queue yet, and is ordered after that command.
    pub(crate) fn close_owner(&self, owner: OwnerId, proposed: bool) {
        if !proposed && self.base.topology().queues_of_owner(owner).is_empty() {
            return;
        }
        let command = Command::CloseConnection(CloseConnection { connection: owner });
        self.submit_quietly(&command);
    }

    /// Like [`Self::close_owner`], but answers once the queues are deleted.
    pub(crate) fn close_owner_for(
        &self,
        owner: OwnerId,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        if self.base.topology().queues_of_owner(owner).is_empty() {
            return Some(Answer::Ended);
        }
        let command = Command::CloseConnection(CloseConnection { connection: owner });
        self.submit_for(&command, reply)
    }

    /// Stores the cluster's name if it is the default, so that it outlasts the first node. It does not
    /// wait for the outcome.
    pub fn keep_cluster_name(&self) {
        let is_named = {
            let topology = self.base.topology();
            topology.global_parameter("cluster_name").is_some()
                || topology.kept_cluster_name().is_some()
        };
        if !is_named && self.base.config.node.cluster_name.is_none() {
            self.submit_quietly(&Command::KeepClusterName(self.base.cluster_name()));
        }
    }

    /// Waits until the local topology has every confirmed change.
    ///
    /// # Errors
    /// Fails if the cluster has no majority.
    pub fn await_current_metadata(&self) -> Result<(), NoMajority> {
        let reply = PendingReply::new(Question::Metadata, Arc::default());
        if self.metadata_is_current(self.base.now_ms()) || self.await_metadata(&reply).is_some() {
            return Ok(());
        }
        await_cluster(|| reply.is_answered())
    }
}
