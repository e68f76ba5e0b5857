//! The metadata of a standalone node, journaled as group 0.
//!
//! A command is applied and journaled under the metadata lock. Queue machines are updated under the
//! same lock, so they change in command order. A command on durable objects is answered once its
//! record is durable.
//!
//! Commands on transient objects are journaled too, without an fsync, because later commands may
//! depend on them. Startup drops transient objects and journals a restart marker, so that the next
//! replay drops them at the same point.
//!
//! A record's payload is `1 u8, index u64 LE, command` (the topology crate's JSON), or `2 u8` for
//! the restart marker.

pub(crate) mod changes;
pub mod lease;
pub mod replicated;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_cluster::reclaim::{Live, Reclaim, ReclaimError, Snapshot};
use leveret_cluster::{GroupId, GroupLog, METADATA_GROUP};
use leveret_config::LeaderLocator;
use leveret_protocol::ReplyCode;
use leveret_queue::{Overflow, SessionId, Settings};
use leveret_replication::proposals::Numbered;
use leveret_storage::{Location, Record, ReplayError};
use leveret_topology::{
    Command, NodeInfo, Outcome, Pattern, QueueInfo, QueueType, Refusal, SetPolicy, Topology,
};
use rustc_hash::FxHasher;

use super::{After, Node};
use crate::pending_reply::{Answer, PendingReply};

const COMMAND: u8 = 1;
const RESTARTED: u8 = 2;

/// The local metadata log and the next command index. Its mutex is the metadata lock.
#[derive(Debug)]
pub struct Metadata {
    log: GroupLog,
    next_index: u64,
}

impl Metadata {
    /// Resumes after recovery. `next_index` must be above every index used so far.
    pub fn new(log: GroupLog, next_index: u64) -> Metadata {
        Metadata {
            log,
            next_index: next_index.max(1),
        }
    }

    /// Journals the restart marker, at which replay drops all transient objects.
    pub fn log_restart(&mut self) -> Result<Location, Refusal> {
        self.log
            .append(Bytes::from_static(&[RESTARTED]), true)
            .map_err(internal)
    }

    fn log(&mut self, index: u64, command: &Command, sync: bool) -> Result<Location, Refusal> {
        self.log
            .append(payload(index, command), sync)
            .map_err(internal)
    }
}

fn payload(index: u64, command: &Command) -> Bytes {
    Bytes::from([&[COMMAND][..], &index.to_le_bytes(), &command.encode()].concat())
}

fn internal(error: impl std::fmt::Display) -> Refusal {
    Refusal::new(ReplyCode::InternalError, error.to_string())
}

/// Maps an internal error to 320 CONNECTION_FORCED, so that the client reconnects and retries. The
/// error arises when a command's outcome is unknown or this node was marked down meanwhile.
/// OpenStack services would pass a 541 on to their callers.
fn passing(refusal: Refusal) -> Refusal {
    match refusal.reply_code {
        ReplyCode::InternalError => Refusal::new(ReplyCode::ConnectionForced, refusal.text),
        _ => refusal,
    }
}

/// The metadata while recovery replays it.
#[derive(Debug, Default)]
pub(crate) struct Replayed {
    /// The topology replayed so far.
    pub topology: Topology,
    /// One more than the highest command index seen.
    pub next_index: u64,
}

impl Replayed {
    /// Starts from a checkpoint: `next_index u64 LE`, then the topology's snapshot.
    pub fn restore(&mut self, state: &[u8]) -> Result<(), ReplayError> {
        let (index, snapshot) = state
            .split_first_chunk::<8>()
            .ok_or("checkpoint is too short")?;
        self.next_index = u64::from_le_bytes(*index);
        self.topology = Topology::restore(snapshot)?;
        Ok(())
    }

    /// Applies one journal record.
    pub fn replay(&mut self, record: &Record) -> Result<Option<Outcome>, ReplayError> {
        let (kind, rest) = record
            .payload
            .split_first()
            .ok_or("empty metadata record")?;
        match *kind {
            COMMAND => {
                let (index, command) = rest
                    .split_first_chunk::<8>()
                    .ok_or("short metadata record")?;
                let index = u64::from_le_bytes(*index);
                self.next_index = self.next_index.max(index + 1);
                let command = Command::decode(command)?;
                match self.topology.apply(index, &command) {
                    Ok(outcome) => Ok(Some(outcome)),
                    Err(refusal) => Err(format!("command {index} is refused: {refusal}").into()),
                }
            }
            RESTARTED => Ok(Some(self.topology.drop_transient())),
            other => Err(format!("metadata record of unknown kind {other}").into()),
        }
    }
}

/// Converts a queue's metadata into the settings of its state machine.
pub(crate) fn settings(queue: &QueueInfo) -> Settings {
    let s = &queue.settings;
    let is_stream = queue.kind == QueueType::Stream;
    Settings {
        durable: queue.durable && !queue.is_exclusive(),
        auto_delete: queue.auto_delete,
        message_ttl_ms: match is_stream {
            true => s.max_age_ms,
            false => s.message_ttl_ms,
        },
        expires_ms: s.expires_ms,
        max_length: s.max_length,
        max_length_bytes: s.max_length_bytes,
        overflow: match s.overflow {
            leveret_topology::Overflow::DropHead => Overflow::DropHead,
            leveret_topology::Overflow::RejectPublish => Overflow::RejectPublish,
            leveret_topology::Overflow::RejectPublishDlx => Overflow::RejectPublishDlx,
        },
        dead_letter: s.dead_letter_exchange.is_some(),
        sure_dead_letters: s.keeps_dead_letters(),
        max_priority: s.max_priority.unwrap_or(0),
        delivery_limit: s
            .delivery_limit
            .map(|n| u32::try_from(n).unwrap_or(u32::MAX)),
        count_deliveries: queue.kind == QueueType::Quorum,
        single_active_consumer: s.single_active_consumer,
        stream: is_stream,
    }
}

/// Time limit for matching a policy's pattern against all names in its virtual host.
const PATTERN_PATIENCE: Duration = Duration::from_secs(1);

/// The metadata that a replicated group's new leader starts from.
#[derive(Debug)]
pub struct Known {
    /// Index of the last metadata command applied on this node.
    pub index: u64,
    /// The group's queues and their settings.
    pub queues: Vec<(u64, Settings)>,
    /// Metadata index at which the group was last recreated, or 0 if it never was.
    pub formed: u64,
    /// The current session id (node and boot number) of every node in the metadata.
    pub lives: Vec<SessionId>,
    /// The subset of `lives` whose nodes are not marked down.
    pub up: Vec<SessionId>,
}

/// The current session ids of the nodes that are not marked down.
pub(crate) fn lives_up(topology: &Topology) -> Vec<SessionId> {
    let up = topology.nodes().filter(|node| node.up);
    up.map(life).collect()
}

fn life(node: &NodeInfo) -> SessionId {
    SessionId {
        node: node.id,
        incarnation: node.incarnation,
    }
}

impl Node {
    /// Applies a command on a standalone node. A returned location must be durable before the
    /// client is answered.
    ///
    /// # Errors
    /// Returns the topology's refusal. Nothing has changed then.
    pub fn propose(&self, command: &Command) -> Result<(Outcome, Option<Location>), Refusal> {
        self.propose_if(command, || Ok(()))
    }

    /// Like [`Node::propose`], but first calls `holds` under the topology's write lock, where no
    /// connection can look a queue up. An error from `holds` cancels the command.
    pub(crate) fn propose_if(
        &self,
        command: &Command,
        holds: impl FnOnce() -> Result<(), Refusal>,
    ) -> Result<(Outcome, Option<Location>), Refusal> {
        let mut after = After::default();
        let now_ms = self.now_ms();
        let mut metadata = self.metadata.lock();
        let index = metadata.next_index;
        let mut topology = self.topology.write();
        holds()?;
        let durable = command.is_durable(&topology);
        let outcome = topology.apply(index, command)?;
        if outcome.changed {
            self.set_version(&topology);
        }
        // Keep the topology locked until new queues have their machines, so that no publish is
        // routed to them earlier.
        let hidden = (!outcome.queues_created.is_empty()).then_some(topology);
        let mut at = None;
        if outcome.changed {
            metadata.next_index += 1;
            let logged = metadata.log(index, command, durable)?;
            at = durable.then_some(logged);
        }
        self.follow(&outcome, &mut after, now_ms);
        drop(hidden);
        drop(metadata);
        self.after(after, now_ms);
        self.tell_connections(&outcome);
        Ok((outcome, at))
    }

    /// Proposes a client's command. The answer may come later, through `ticket`.
    pub fn propose_for(&self, command: &Command, ticket: &Arc<PendingReply>) -> Option<Answer> {
        let Some(mirror) = self.mirror() else {
            // The journal's last reserve is kept for deletes and other commands that cannot be
            // refused.
            let makes = matches!(
                command,
                Command::DeclareExchange(_) | Command::DeclareQueue(_) | Command::Bind(_)
            );
            let proposed = match makes && !self.store.journal().has_last_room(0) {
                true => Err(Refusal::new(ReplyCode::ResourceError, super::NO_ROOM)),
                false => self.propose(command),
            };
            return Some(Answer::Proposed(proposed));
        };
        // A disconnected client's command is not proposed again: the client may by now use, through
        // another node, what it wanted to delete. Only the close of its connection is proposed
        // however late.
        let is_end = matches!(command, Command::CloseConnection(_));
        let asker = Arc::downgrade(ticket);
        let ticket = Arc::clone(ticket);
        let told = move |result: Result<Outcome, Refusal>| {
            // The command is durable on a majority, so there is no location to wait for.
            let proposed = result.map(|outcome| (outcome, None));
            ticket.answer(Answer::Proposed(proposed.map_err(passing)));
        };
        // The completion callback holds one reference; any other is the connection's.
        let wanted = move || is_end || asker.strong_count() > 1;
        let proposals = mirror.proposals();
        proposals.propose_while(command, Box::new(wanted), Box::new(told));
        None
    }

    /// Proposes a command without waiting for its outcome.
    pub fn propose_quietly(&self, command: &Command) {
        let failed = |error: Refusal| tracing::debug!(%error, "a command was refused");
        match self.mirror() {
            Some(mirror) => {
                let told = move |result: Result<Outcome, Refusal>| {
                    result.err().into_iter().for_each(failed);
                };
                mirror.proposals().propose(command, Box::new(told));
            }
            None => self.propose(command).err().into_iter().for_each(failed),
        }
    }

    /// Proposes a command and blocks until its outcome is known. Runtime threads must not call it.
    ///
    /// # Errors
    /// Returns the topology's refusal, or an internal error if there is no majority or none answers
    /// within a minute.
    pub fn propose_and_wait(
        &self,
        command: &Command,
    ) -> Result<(Outcome, Option<Location>), Refusal> {
        const PATIENCE: Duration = Duration::from_secs(60);
        const LOOK: Duration = Duration::from_millis(250);
        if let Command::SetPolicy(set) = command {
            self.try_pattern(set, PATTERN_PATIENCE)?;
        }
        let Some(mirror) = self.mirror() else {
            return self.propose(command);
        };
        let is_alone = || self.settled.load(Ordering::Acquire) && mirror.is_cut_off();
        if is_alone() {
            // The majority may be back without the failure detector having noticed yet.
            std::thread::sleep(LOOK);
        }
        if is_alone() {
            return Err(internal("the cluster has no majority"));
        }
        let (tell, told) = std::sync::mpsc::channel();
        let told_once = move |result| {
            // The caller may have timed out.
            let _ = tell.send(result);
        };
        // Stop proposing once this call returns: a caller that is refused for lack of a majority
        // tries another node, as a client does.
        let asker = Arc::new(());
        let waits = Arc::downgrade(&asker);
        let wanted = move || waits.strong_count() > 0;
        let proposals = mirror.proposals();
        proposals.propose_while(command, Box::new(wanted), Box::new(told_once));
        let until = Instant::now() + PATIENCE;
        while Instant::now() < until && !is_alone() {
            if let Ok(result) = told.recv_timeout(LOOK) {
                return result.map(|outcome| (outcome, None));
            }
        }
        let text = "the cluster has no majority; the change may be made when it has one again";
        Err(internal(text))
    }

    /// Times a policy's pattern against the existing names. Every node will do the same matching
    /// under the metadata lock, so a slow pattern is refused beforehand.
    ///
    /// # Errors
    /// Refuses with 406 if matching exceeds the time limit.
    fn try_pattern(&self, set: &SetPolicy, patience: Duration) -> Result<(), Refusal> {
        let (queues, exchanges) = match self.topology().vhost(&set.vhost) {
            Some(vhost) => (vhost.queues(), vhost.exchanges()),
            None => return Ok(()),
        };
        let Ok(pattern) = Pattern::new(&set.pattern) else {
            // The topology reports the syntax error when the command is applied.
            return Ok(());
        };
        let until = Instant::now() + patience;
        let queues = queues.iter().map(|queue| &queue.name);
        for name in queues.chain(exchanges.iter().map(|exchange| &exchange.name)) {
            pattern.is_match(name);
            if Instant::now() >= until {
                let text = "the pattern takes too long for the names of queues and exchanges";
                return Err(Refusal::precondition(text));
            }
        }
        Ok(())
    }

    /// Applies a committed command of the replicated metadata log.
    pub fn apply_command(&self, index: u64, numbered: &Numbered) {
        let mut after = After::default();
        let now_ms = self.now_ms();
        let mut metadata = self.metadata.lock();
        let mut topology = self.topology.write();
        let result = topology.apply(index, &numbered.command);
        metadata.next_index = index + 1;
        self.latest.store(index, Ordering::Release);
        if result.as_ref().is_ok_and(|outcome| outcome.changed) {
            self.set_version(&topology);
        }
        drop(topology);
        if let Ok(outcome) = &result {
            self.follow(outcome, &mut after, now_ms);
        }
        drop(metadata);
        self.after(after, now_ms);
        if let Ok(outcome) = &result {
            self.tell_connections(outcome);
        }
        if let Some(mirror) = self.mirror() {
            mirror
                .proposals()
                .applied(index, numbered.session, numbered.number, result);
        }
    }

    /// Replaces the topology with that of a checkpoint or a peer's snapshot. `index` is the last
    /// command that it includes.
    pub fn replace_topology(&self, index: u64, topology: Topology) {
        let mut metadata = self.metadata.lock();
        metadata.next_index = index + 1;
        let mut place = self.topology.write();
        *place = topology;
        self.latest.store(index, Ordering::Release);
        // Invalidate every cached route and permission.
        self.version_epoch.fetch_add(1 << 40, Ordering::AcqRel);
        self.set_version(&place);
    }

    /// The index that the next metadata command will have at least. It increases with every command
    /// applied here.
    pub fn metadata_index(&self) -> u64 {
        self.metadata.lock().next_index
    }

    /// Index of the last replicated metadata command that is visible in the topology.
    pub fn latest_command(&self) -> u64 {
        self.latest.load(Ordering::Acquire)
    }

    /// Tells the cluster runtime that the metadata log is applied up to `index`.
    pub fn metadata_applied(&self, index: u64) {
        if let Some(mirror) = self.mirror() {
            mirror.metadata_applied(index);
        }
    }

    /// Calls `lead` with a group's metadata, under the metadata lock so that it cannot change
    /// meanwhile.
    pub fn lead_group<R>(&self, group: GroupId, lead: impl FnOnce(Known) -> R) -> R {
        let metadata = self.metadata.lock();
        let topology = self.topology();
        let queues = topology.queues().filter(|q| q.group == group);
        let known = Known {
            index: metadata.next_index.saturating_sub(1),
            queues: queues.map(|q| (q.id.0, settings(q))).collect(),
            formed: topology.formed(group).map_or(0, |formed| formed.index),
            lives: topology.nodes().map(life).collect(),
            up: lives_up(&topology),
        };
        drop(topology);
        lead(known)
    }

    /// Applies the default content of an empty store as one atomic journal unit. After a crash the
    /// store has all of it or is still empty. The commands must not create queues.
    ///
    /// # Errors
    /// Returns the topology's refusal.
    pub(crate) fn propose_first(&self, commands: &[Command]) -> Result<(), Refusal> {
        let mut metadata = self.metadata.lock();
        let mut topology = self.topology.write();
        let mut unit = Vec::with_capacity(commands.len());
        for command in commands {
            let index = metadata.next_index;
            if topology.apply(index, command)?.changed {
                metadata.next_index += 1;
                let place = metadata.log.take_index();
                unit.push((METADATA_GROUP, place, payload(index, command)));
            }
        }
        self.set_version(&topology);
        drop(topology);
        let journal = self.store.journal();
        journal.append_unit(unit, true).map_err(internal)?;
        Ok(())
    }

    pub(crate) fn set_version(&self, topology: &Topology) {
        // Each term only increases, so the sum changes whenever one of them does.
        let epoch = self.version_epoch.load(Ordering::Acquire);
        let version = epoch + topology.version() + topology.access_version();
        self.version.store(version, Ordering::Release);
        self.tracing().follow(topology);
    }

    /// Creates, updates and removes queue machines to match a metadata change.
    fn follow(&self, outcome: &Outcome, after: &mut After, now_ms: u64) {
        for queue in &outcome.queues_created {
            self.counters.add(&mut super::Counts {
                queues_created: 1,
                ..Default::default()
            });
            if let Some(mirrored) = self.mirrored(queue.group) {
                mirrored.group.create(queue.id.0, settings(queue), now_ms);
            } else if let Some(group) = self.group(queue.group) {
                after.merge(group.create(queue.id.0, settings(queue), now_ms));
            }
        }
        for change in &outcome.queues_changed {
            let (old, new) = (settings(&change.before), settings(&change.after));
            if old == new {
                continue;
            }
            if let Some(mirrored) = self.mirrored(change.after.group) {
                mirrored.group.update(change.after.id.0, new, now_ms);
            } else if let Some(group) = self.group(change.after.group) {
                after.merge(group.update(change.after.id.0, new, now_ms));
            }
        }
        for queue in &outcome.queues_deleted {
            self.tracing().queue_deleted(queue.id.0, now_ms);
            self.counters.add(&mut super::Counts {
                queues_deleted: 1,
                ..Default::default()
            });
            if let Some(mirrored) = self.mirrored(queue.group) {
                mirrored.group.remove(queue.id.0);
            } else if let Some(group) = self.group(queue.group) {
                after.merge(group.remove(queue.id.0).1);
            }
        }
    }

    fn mirrored(&self, group: GroupId) -> Option<&crate::cluster::Mirrored> {
        self.mirror()?.mirrored(group)
    }

    /// Closes the connections of a deleted virtual host or user.
    fn tell_connections(&self, outcome: &Outcome) {
        if let Some(vhost) = &outcome.vhost_deleted {
            self.connections.close_where(
                |c| c.vhost == *vhost,
                &format!("vhost '{vhost}' is deleted"),
            );
        }
        if let Some(user) = &outcome.user_deleted {
            self.connections
                .close_where(|c| c.user == *user, &format!("user '{user}' is deleted"));
        }
    }

    /// Chooses the group for a new queue. `by_client` says that a client of this node declares it.
    pub fn place(&self, vhost: &str, name: &str, durable: bool, by_client: bool) -> GroupId {
        use std::hash::Hasher;
        let mut hasher = FxHasher::default();
        hasher.write(vhost.as_bytes());
        hasher.write_u8(0);
        hasher.write(name.as_bytes());
        let groups = self.groups.len().max(1) as u64;
        // Use the upper half, because FxHash's low bits are weak.
        let hash = hasher.finish() >> 32;
        match self.mirror() {
            Some(mirror) => {
                let locator = self.config.queues.leader_locator;
                let client_local = by_client && locator == LeaderLocator::ClientLocal;
                mirror.place(hash, durable, client_local)
            }
            None => 1 + (hash % groups) as GroupId,
        }
    }
}

impl Reclaim for Node {
    fn group(&self) -> GroupId {
        METADATA_GROUP
    }

    fn snapshot(&self) -> Snapshot {
        let metadata = self.metadata.lock();
        let topology = self.topology.read();
        let mut state = metadata.next_index.to_le_bytes().to_vec();
        state.extend_from_slice(&topology.snapshot());
        Snapshot {
            state,
            covers: metadata.log.journal().end(),
            next_index: metadata.log.next_index(),
            live: std::collections::BTreeMap::<u32, Live>::new(),
        }
    }

    fn relocate(&self, _: &[u32], _: u64) -> Result<u64, ReclaimError> {
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_command_outcome_makes_the_client_reconnect() {
        let code = |code| passing(Refusal::new(code, "")).reply_code;
        assert_eq!(code(ReplyCode::InternalError), ReplyCode::ConnectionForced);
        assert_eq!(code(ReplyCode::NotFound), ReplyCode::NotFound);
    }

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
