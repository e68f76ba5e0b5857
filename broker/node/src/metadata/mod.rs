//! The metadata (virtual hosts, users, exchanges, queues, bindings, policies), and the one
//! interface in front of its two logs.
//!
//! Every change is a [`Command`]. A standalone node applies and journals it at once (`local`). A
//! cluster member proposes it to the metadata leader (`proposer`) and applies it when Raft has
//! committed it (`replicated`). `MetadataLog` chooses between the two. Both paths update the queue
//! machines and connections through `apply`.

pub(crate) mod apply;
pub(crate) mod local;
mod proposer;
pub mod replicated;

use std::borrow::Cow;
use std::hash::Hasher;
use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::GroupId;
use leveret_cluster::version::V2;
use leveret_config::LeaderLocator;
use leveret_topology::{
    CloseConnection, Command, Name, Outcome, OwnerId, Pattern, Refusal, SetPolicy,
};
use rustc_hash::FxHasher;

use self::proposer::Proposer;
use crate::Node;
pub use crate::lease;
use crate::pending_reply::{Answer, PendingReply, Proposed};
use crate::topology::log::internal;

/// Time limit for matching a policy's pattern against all names in its virtual host.
const PATTERN_TIMEOUT: Duration = Duration::from_secs(1);

/// The log that orders a node's metadata changes.
///
/// A method that returns `Option<Answer>` returns `None` if the answer comes later, through
/// `reply`.
#[derive(Clone, Copy)]
enum MetadataLog<'a> {
    Local(&'a Node),
    Replicated(Proposer<'a>),
}

impl MetadataLog<'_> {
    fn propose(self, command: &Command, reply: &Arc<PendingReply>) -> Option<Answer> {
        match self {
            Self::Local(node) => Some(Answer::Proposed(node.propose_if_space(command))),
            Self::Replicated(log) => {
                log.propose(command, reply);
                None
            }
        }
    }

    fn propose_quietly(self, command: &Command) {
        let on_done = |result: Result<Outcome, Refusal>| {
            if let Err(error) = result {
                tracing::debug!(%error, "a command was refused");
            }
        };
        match self {
            Self::Local(node) => on_done(node.propose(command).map(|(outcome, _)| outcome)),
            Self::Replicated(log) => log.cluster.proposals().propose(command, Box::new(on_done)),
        }
    }

    fn propose_chain(self, commands: &[&Command]) -> Vec<Proposed> {
        match self {
            Self::Local(node) => {
                let mut results: Vec<Proposed> = Vec::with_capacity(commands.len());
                for command in commands {
                    results.push(node.propose(command));
                    if results.last().is_some_and(Result::is_err) {
                        break;
                    }
                }
                results
            }
            Self::Replicated(log) => log.propose_chain(commands),
        }
    }

    fn wait_for_propagation(self) -> Result<(), Refusal> {
        match self {
            Self::Local(_) => Ok(()),
            Self::Replicated(log) => log.wait_for_propagation(),
        }
    }

    #[inline]
    fn is_current(self, now_ms: u64) -> bool {
        match self {
            Self::Local(_) => true,
            Self::Replicated(log) => log.cluster.has_metadata_lease(now_ms),
        }
    }

    fn await_current(self, reply: &Arc<PendingReply>) -> Option<Answer> {
        match self {
            Self::Local(_) => Some(Answer::Ended),
            Self::Replicated(log) => log.cluster.await_metadata(reply),
        }
    }

    fn unpropagated(self, index: Option<u64>) -> Option<u64> {
        let Self::Replicated(log) = self else {
            return None;
        };
        let index = index.unwrap_or_else(|| log.node.latest_command());
        (!log.cluster.proposals().is_propagated(index)).then_some(index)
    }

    fn await_propagation(self, index: Option<u64>, reply: &Arc<PendingReply>) -> Option<Answer> {
        let Self::Replicated(log) = self else {
            return Some(Answer::Ended);
        };
        let index = index.unwrap_or_else(|| log.node.latest_command());
        let reply = Arc::clone(reply);
        let on_done = move || reply.answer(Answer::Ended);
        log.cluster.proposals().await_propagation(index, on_done);
        None
    }

    /// The group for a new queue whose name has this hash.
    fn choose_group(self, hash: u64, durable: bool, client_local: bool) -> GroupId {
        match self {
            Self::Local(node) => 1 + (hash % node.groups.len().max(1) as u64) as GroupId,
            Self::Replicated(log) => log.cluster.choose_group(hash, durable, client_local),
        }
    }
}

impl Node {
    #[inline]
    fn metadata_log(&self) -> MetadataLog<'_> {
        match self.cluster() {
            Some(cluster) => MetadataLog::Replicated(Proposer {
                node: self,
                cluster,
            }),
            None => MetadataLog::Local(self),
        }
    }

    /// Proposes a client's command. The answer is `Proposed`, at once or later through `reply`.
    pub fn propose_for(&self, command: &Command, reply: &Arc<PendingReply>) -> Option<Answer> {
        let allowed = command.check_plugin_version(self.cluster_version());
        if let Err(refusal) = allowed.and_then(|()| self.check_count_limits(command, 0)) {
            return Some(Answer::Proposed(Err(refusal)));
        }
        self.metadata_log().propose(&self.completed(command), reply)
    }

    /// Proposes a command without waiting for its outcome.
    pub fn propose_quietly(&self, command: &Command) {
        self.metadata_log().propose_quietly(command);
    }

    /// Proposes a command and blocks until its outcome is known. Runtime threads must not call it.
    /// A new virtual host also gets its configured defaults.
    ///
    /// # Errors
    /// Returns the topology's refusal, or an internal error if there is no majority or none answers
    /// within a minute.
    pub fn propose_and_wait(&self, command: &Command) -> Proposed {
        self.check_proposal(command, 0)?;
        let new_vhost = self.new_vhost(command);
        let proposed = self.propose_chain(&[command]).pop();
        let (outcome, mut durable) = proposed.ok_or_else(|| internal("no outcome"))??;
        if let Some(vhost) = new_vhost {
            durable = durable.max(self.propose_vhost_defaults(vhost)?);
        }
        Ok((outcome, durable))
    }

    /// The checks of [`Node::propose_and_wait`] that the state machine does not make. `pending` is
    /// the number of objects that may be created before the command is applied.
    pub(crate) fn check_proposal(&self, command: &Command, pending: usize) -> Result<(), Refusal> {
        command.check_keeps_cluster_version()?;
        command.check_plugin_version(self.cluster_version())?;
        if self.cluster_version() < V2
            && let Some(pattern) = command.pcre_pattern()
        {
            self.require_version(V2, &format!("the pattern '{pattern}'"))?;
        }
        if let Command::SetPolicy(set) = command {
            self.try_pattern(set, PATTERN_TIMEOUT)?;
        }
        self.check_count_limits(command, pending)
    }

    /// The virtual host that a command would create.
    fn new_vhost<'c>(&self, command: &'c Command) -> Option<&'c Name> {
        match command {
            Command::PutVhost(put) if self.topology().vhost(&put.name).is_none() => Some(&put.name),
            _ => None,
        }
    }

    /// Whether [`Node::propose_and_wait`] would follow a command with a virtual host's defaults.
    pub(crate) fn adds_vhost_defaults(&self, command: &Command) -> bool {
        let vhost = self.new_vhost(command);
        vhost.is_some_and(|vhost| !self.vhost_defaults(vhost).is_empty())
    }

    /// Proposes the first of `commands`, which have passed [`Node::check_proposal`], and blocks until
    /// their outcomes are known. Returns a result for at least one command. Only the last result can
    /// be an error, and the commands after it are not applied.
    pub(crate) fn propose_chain(&self, commands: &[&Command]) -> Vec<Proposed> {
        let completed: Vec<_> = commands.iter().map(|it| self.completed(it)).collect();
        let commands: Vec<&Command> = completed.iter().map(|it| &**it).collect();
        self.metadata_log().propose_chain(&commands)
    }

    /// Adds the group of its delay queue to the declare of a delayed exchange, and `verify` to the
    /// URIs of a link where [`crate::link_tls`] needs it.
    fn completed<'c>(&self, command: &'c Command) -> Cow<'c, Command> {
        if let Command::SetParameter(set) = command {
            return Cow::Owned(Command::SetParameter(crate::link_tls::completed(self, set)));
        }
        let Command::DeclareExchange(declare) = command else {
            return Cow::Borrowed(command);
        };
        let group = || self.choose_group(&declare.vhost, &declare.name, true, false);
        match declare.with_delay_group(group) {
            Some(declare) => Cow::Owned(Command::DeclareExchange(declare)),
            None => Cow::Borrowed(command),
        }
    }

    /// Blocks until every node that may serve clients has applied what this node has.
    pub(crate) fn wait_for_propagation(&self) -> Result<(), Refusal> {
        self.metadata_log().wait_for_propagation()
    }

    /// Whether this node may serve a client from its own copy of the metadata. That is false while
    /// a cluster member holds no metadata lease, since it may have missed a confirmed change.
    #[inline]
    pub fn metadata_is_current(&self, now_ms: u64) -> bool {
        self.metadata_log().is_current(now_ms)
    }

    /// Answers `Ended` once [`Node::metadata_is_current`] holds again.
    pub fn await_metadata(&self, reply: &Arc<PendingReply>) -> Option<Answer> {
        self.metadata_log().await_current(reply)
    }

    /// Returns the index of a command if some node may still serve clients without it. An `index`
    /// of `None` stands for the last command applied here.
    pub fn unpropagated_command(&self, index: Option<u64>) -> Option<u64> {
        self.metadata_log().unpropagated(index)
    }

    /// Answers `Ended` once [`Node::unpropagated_command`] returns `None` for `index`.
    pub fn await_propagation(
        &self,
        index: Option<u64>,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        self.metadata_log().await_propagation(index, reply)
    }

    /// Deletes the exclusive queues of a closed connection.
    ///
    /// `proposed` says that a command of the connection may still be in flight. The close is then
    /// proposed even if the connection owns no queue yet, and is ordered after that command.
    pub fn close_owner(&self, owner: OwnerId, proposed: bool) {
        if !proposed && self.topology().queues_of_owner(owner).is_empty() {
            return;
        }
        let command = Command::CloseConnection(CloseConnection { connection: owner });
        self.propose_quietly(&command);
    }

    /// Like [`Node::close_owner`], but answers once the queues are deleted.
    pub fn close_owner_for(&self, owner: OwnerId, reply: &Arc<PendingReply>) -> Option<Answer> {
        if self.topology().queues_of_owner(owner).is_empty() {
            return Some(Answer::Ended);
        }
        let command = Command::CloseConnection(CloseConnection { connection: owner });
        self.propose_for(&command, reply)
    }

    /// Chooses the group for a new queue. `by_client` says that a client of this node declares it.
    pub fn choose_group(&self, vhost: &str, name: &str, durable: bool, by_client: bool) -> GroupId {
        let mut hasher = FxHasher::default();
        hasher.write(vhost.as_bytes());
        hasher.write_u8(0);
        hasher.write(name.as_bytes());
        // Use the upper half, because FxHash's low bits are weak.
        let hash = hasher.finish() >> 32;
        let locator = self.config.queues.leader_locator;
        let client_local = by_client && locator == LeaderLocator::ClientLocal;
        self.metadata_log()
            .choose_group(hash, durable, client_local)
    }

    /// Times a policy's pattern against the existing names. Every node will do the same matching
    /// under the metadata lock, so a slow pattern is refused beforehand.
    ///
    /// # Errors
    /// Refuses with 406 if matching exceeds the time limit.
    fn try_pattern(&self, set: &SetPolicy, timeout: Duration) -> Result<(), Refusal> {
        /// Names that are matched between two reads of the clock.
        const STRIDE: usize = 16;
        let names: Vec<Name> = match self.topology().vhost(&set.vhost) {
            Some(vhost) => vhost.resource_names().cloned().collect(),
            None => return Ok(()),
        };
        let Ok(pattern) = Pattern::new(&set.pattern) else {
            // The topology reports the syntax error when the command is applied.
            return Ok(());
        };
        let deadline = leveret_host::now() + timeout;
        for names in names.chunks(STRIDE) {
            for name in names {
                pattern.is_match(name);
            }
            if leveret_host::now() >= deadline {
                let text = "the pattern takes too long for the names of queues and exchanges";
                return Err(Refusal::precondition(text));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_policy_pattern_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = leveret_config::Config::default();
        config.node.data_dir = dir.path().to_owned();
        let (node, _) = Node::start(config, 1 << 30).unwrap();
        let set = SetPolicy {
            vhost: "/".into(),
            name: "p".into(),
            operator: false,
            pattern: "^amq".to_owned(),
            definition: serde_json::Map::new(),
            priority: 0,
            apply_to: leveret_topology::ApplyTo::All,
        };
        assert_eq!(node.try_pattern(&set, Duration::from_secs(60)), Ok(()));
        assert!(node.try_pattern(&set, Duration::ZERO).is_err());
    }
}
