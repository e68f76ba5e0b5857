//! Starting a node: the store is opened, metadata and queues are restored, and everything that was transient is dropped.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_cluster::{
    GroupId, LogStore, LogStoreConfig, METADATA_GROUP, Mode, OpenError, Recovered, Replica,
};
use leveret_config::Config;
use leveret_queue::entry::MemoryGauge;
use leveret_queue::{Effects, Machine, Settings, checkpoint};
use leveret_replication::BodyStore;
use leveret_storage::disk::{Disk, RealDisk};
use leveret_storage::{Location, Record, RecoveryReport, ReplayError};
use leveret_topology::{
    Command, DefaultContent, ImportOptions, Name, Outcome, Refusal, SetGlobalParameter,
    keep_passwords, plan_import,
};
use parking_lot::{Mutex, RwLock};
use sha2::{Digest, Sha256};
use tokio::sync::Notify;

use super::metadata::{self, Metadata, Replayed};
use super::{Alarms, Connections, Counters, Node, ReplyRoutes, Stop};
use crate::clock::Clock;
use crate::queues::local::{self, QueueGroup};
use leveret_cluster::name::host_name;

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The first metadata could not be written.
    #[error("metadata: {0}")]
    Metadata(Refusal),
    /// A definitions file.
    #[error("definitions {}: {reason}", path.display())]
    Definitions {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// A queue lies in a group that cannot be.
    #[error("queue '{0}' is in group {1}, which this node does not have")]
    Group(String, GroupId),
}

/// What an import did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// Objects that are there now.
    pub count: usize,
    /// What must be durable before anyone is told.
    pub durable: Option<Location>,
}

/// What a start found.
#[derive(Debug)]
pub struct StartReport {
    /// The journal's part.
    pub recovery: RecoveryReport,
    /// Queues that were restored.
    pub queues: usize,
    /// Messages that were restored.
    pub messages: u64,
    /// The store was empty.
    pub fresh: bool,
}

/// The global parameter with the hash of the definitions that were imported last. By this beginning of its name it is not exported.
const IMPORTED_HASH: &str = "internal_imported_definitions_hash";

/// Groups of local queues at least; a machine with more cores has one for each.
const GROUPS_MIN: usize = 4;
/// Groups at most: bounds what a damaged record could ask for.
const GROUPS_MAX: u32 = 1024;

/// Groups of local queues on a machine with so many cores, if the data have queues in those up to `highest`. From
/// [`leveret_cluster::MIRRORED_DURABLE`] on records are a cluster's, and a node alone does not replay them.
fn local_groups(cores: usize, highest: GroupId) -> GroupId {
    let most = leveret_cluster::MIRRORED_DURABLE as usize - 1;
    (cores.clamp(GROUPS_MIN, most) as GroupId).max(highest)
}

/// The state machines while they are restored.
#[derive(Default)]
struct Restoring {
    metadata: Replayed,
    machines: BTreeMap<GroupId, Machine>,
}

impl Restoring {
    fn machine(&mut self, group: GroupId) -> Result<&mut Machine, ReplayError> {
        if group == METADATA_GROUP || group > GROUPS_MAX {
            return Err(format!("group {group} cannot hold queues").into());
        }
        Ok(self
            .machines
            .entry(group)
            .or_insert_with(|| Machine::new(group)))
    }

    fn create(&mut self, group: GroupId, id: u64, settings: Settings) -> Result<(), ReplayError> {
        self.machine(group)?.create(id, settings, 0);
        Ok(())
    }

    fn follow(&mut self, outcome: &Outcome) -> Result<(), ReplayError> {
        for queue in &outcome.queues_created {
            self.create(queue.group, queue.id.0, metadata::settings(queue))?;
        }
        for change in &outcome.queues_changed {
            let new = metadata::settings(&change.after);
            self.machine(change.after.group)?
                .update(change.after.id.0, new, 0);
        }
        for queue in &outcome.queues_deleted {
            self.machine(queue.group)?
                .remove(queue.id.0, &leveret_queue::NoStore);
        }
        Ok(())
    }
}

impl Replica for Restoring {
    fn restore(&mut self, group: GroupId, state: &[u8]) -> Result<(), ReplayError> {
        if group == METADATA_GROUP {
            self.metadata.restore(state)?;
            let queues: Vec<_> = self
                .metadata
                .topology
                .queues()
                .map(|q| (q.group, q.id.0, metadata::settings(q)))
                .collect();
            for (group, id, settings) in queues {
                self.create(group, id, settings)?;
            }
            return Ok(());
        }
        let queues = checkpoint::decode(state)?;
        let machine = self.machine(group)?;
        for (id, state) in queues {
            machine.restore(id, state);
        }
        Ok(())
    }

    fn replay(&mut self, group: GroupId, record: Record) -> Result<(), ReplayError> {
        if group >= leveret_cluster::MIRRORED_DURABLE {
            // Messages that moved: the group's checkpoint knows where they are, or where they were.
            return Ok(());
        }
        if group == METADATA_GROUP {
            if let Some(outcome) = self.metadata.replay(&record)? {
                self.follow(&outcome)?;
            }
            return Ok(());
        }
        local::replay(self.machine(group)?, &record)?;
        Ok(())
    }
}

impl Node {
    /// Opens the data directory, restores what is there, and makes a node of it. Nothing runs yet.
    ///
    /// # Errors
    /// The store cannot be opened, or what is in it contradicts itself; definitions that cannot be imported.
    pub fn start(config: Config, memory_bytes: u64) -> Result<(Node, StartReport), StartError> {
        Self::start_on(config, memory_bytes, Arc::new(RealDisk))
    }

    /// A node of a cluster: its store is open, its groups are the caller's to start.
    ///
    /// # Errors
    /// As of [`Node::start`].
    pub fn start_member(
        config: Config,
        memory_bytes: u64,
    ) -> Result<(Node, StartReport, Recovered), StartError> {
        Self::open_on(config, memory_bytes, Arc::new(RealDisk), true)
    }

    /// [`Node::start`] on any disk: tests use a simulated one. (Definitions are read from the real one.)
    ///
    /// # Errors
    /// As of [`Node::start`].
    pub fn start_on(
        config: Config,
        memory_bytes: u64,
        disk: Arc<dyn Disk>,
    ) -> Result<(Node, StartReport), StartError> {
        Self::start_with(config, memory_bytes, disk, crate::compat::DEFAULT_VALIDATOR)
    }

    /// [`Node::start_on`] with a check for the parameters in imported definitions.
    ///
    /// # Errors
    /// As of [`Node::start`].
    pub fn start_with(
        config: Config,
        memory_bytes: u64,
        disk: Arc<dyn Disk>,
        validator: crate::admin::ParameterValidator,
    ) -> Result<(Node, StartReport), StartError> {
        let (mut node, report, _) = Self::open_on(config, memory_bytes, disk, false)?;
        node.set_parameter_validator(validator);
        if let Err(error) = node.settle_in() {
            // The next start would take it for a crash.
            node.end_store();
            return Err(error);
        }
        Ok((node, report))
    }

    fn open_on(
        config: Config,
        memory_bytes: u64,
        disk: Arc<dyn Disk>,
        clustered: bool,
    ) -> Result<(Node, StartReport, Recovered), StartError> {
        let clock = Clock::default();
        let stop = Arc::new(Stop::default());
        let told = Arc::clone(&stop);
        let mut restoring = Restoring::default();
        let store_config = LogStoreConfig {
            dir: config.node.data_dir.clone(),
            segment_size_bytes: u32::try_from(config.journal.segment_size_bytes)
                .unwrap_or(u32::MAX),
            sync_interval_ms: config.journal.sync_interval_ms,
        };
        let mode = Mode {
            clustered,
            manual: false,
        };
        let (store, recovered) = LogStore::open_as(
            &store_config,
            mode,
            disk,
            &mut restoring,
            Box::new(move |failure| told.now(&failure.to_string())),
        )?;
        let Restoring {
            metadata,
            mut machines,
        } = restoring;
        let Replayed {
            mut topology,
            next_index,
        } = metadata;
        let fresh = next_index == 0;
        for queue in topology.drop_transient().queues_deleted {
            if let Some(machine) = machines.get_mut(&queue.group) {
                machine.remove(queue.id.0, &leveret_queue::NoStore);
            }
        }
        let told = Arc::clone(&stop);
        let bodies = Arc::new(BodyStore::new(
            Arc::clone(store.journal()),
            Arc::clone(store.pager()),
            Arc::new(MemoryGauge::default()),
            config.resources.memory_budget(memory_bytes),
            Box::new(move |reason| told.now(reason)),
        ));
        let cores = std::thread::available_parallelism().map_or(1, |n| n.get());
        let highest = machines.keys().next_back().copied().unwrap_or(0);
        let count = local_groups(cores, highest);
        let now_ms = clock.now_ms();
        let mut messages = 0;
        let tracing = Arc::new(leveret_trace::Tracing::default());
        let mut groups = Vec::with_capacity(count as usize);
        for id in 1..=count {
            let mut machine = machines.remove(&id).unwrap_or_else(|| Machine::new(id));
            let log = store.group_log(id, &recovered);
            // What expired meanwhile leaves its mark in the effects; they are seen to once the node is whole.
            let mut effects = Effects::default();
            machine.finish_replay(recovered.report.clean, now_ms, &*bodies, &mut effects);
            messages += machine.queues().map(|q| q.depth().ready).sum::<u64>();
            groups.push(Arc::new(QueueGroup::new(
                machine,
                id,
                log,
                Arc::clone(&bodies),
                effects,
                Arc::clone(&tracing),
            )));
        }
        if let Some((id, _)) = machines.first_key_value() {
            return Err(StartError::Group(String::new(), *id));
        }
        let queues = topology.queues().count();
        let metadata = Metadata::new(store.group_log(METADATA_GROUP, &recovered), next_index);
        let name = config.node.name.clone().unwrap_or_else(default_name);
        let node = Node {
            name,
            clock,
            bodies,
            metadata: Mutex::new(metadata),
            topology: RwLock::new(topology),
            version: AtomicU64::new(1),
            version_epoch: AtomicU64::new(0),
            latest: AtomicU64::new(0),
            groups,
            counters: Counters::default(),
            exchange_flows: super::ExchangeFlows::default(),
            reply_routes: ReplyRoutes::default(),
            connections: Connections::default(),
            sharers: Default::default(),
            alarms: Alarms::new(&config.resources, memory_bytes),
            mirror: OnceLock::new(),
            settled: AtomicBool::new(false),
            waiting: Mutex::default(),
            founders_missing: AtomicBool::new(false),
            listeners: Mutex::default(),
            http_listeners: Mutex::default(),
            extensions: Default::default(),
            admin: OnceLock::new(),
            validate_parameter: crate::compat::DEFAULT_VALIDATOR,
            logins: Default::default(),
            samples_forgotten: AtomicU64::new(0),
            away: super::Away::default(),
            turns: super::Turns::default(),
            tracing,
            timer: Notify::new(),
            stop,
            names: AtomicU64::new(now_ms),
            name_seed: u64::from(std::process::id()) ^ now_ms.rotate_left(32),
            store: Arc::new(store),
            config,
        };
        node.tracing.follow(&node.topology.read());
        let report = StartReport {
            recovery: recovered.report.clone(),
            queues,
            messages,
            fresh,
        };
        Ok((node, report, recovered))
    }

    /// The mark of the start, the first content of an empty store, and the configured definitions.
    fn settle_in(&self) -> Result<(), StartError> {
        self.set_version(&self.topology.read());
        self.metadata
            .lock()
            .log_restart()
            .map_err(StartError::Metadata)?;
        for group in &self.groups {
            // What expired while the node was down goes now.
            let after = group.tick(self.now_ms());
            self.after(after, self.now_ms());
        }
        if self.lacks_first_content() {
            let commands = self.first_content();
            self.propose_first(&commands)
                .map_err(StartError::Metadata)?;
        }
        self.load_definitions()
    }

    /// Whether it is for this node to make the first content. Not beside configured definitions, as in RabbitMQ: they say who may log in.
    pub fn lacks_first_content(&self) -> bool {
        let topology = self.topology();
        // The last start may have ended when only the user was there.
        let is_default = |user: &str| user == self.config.access.default_user;
        self.config.definitions.path.is_none()
            && topology.vhosts().next().is_none()
            && topology.users().all(|user| is_default(&user.name))
    }

    /// What an empty node or cluster gets: a vhost and a user.
    fn first_content(&self) -> Vec<Command> {
        let access = &self.config.access;
        let content = DefaultContent {
            vhost: access.default_vhost.clone(),
            user: access.default_user.clone(),
            password: access.default_pass.clone(),
            tags: access.default_user_tags.clone(),
            configure: access.default_permissions.configure.clone(),
            write: access.default_permissions.write.clone(),
            read: access.default_permissions.read.clone(),
        };
        let salt = (self.name_seed as u32).to_le_bytes();
        let mut commands = content.commands(salt);
        // Who is there already keeps the password and the tags that someone gave.
        if self.topology().user(&access.default_user).is_some() {
            commands.retain(|command| !matches!(command, Command::PutUser(_)));
        }
        commands
    }

    /// The configured definitions, and before them the first content of a new cluster if this node is to make that. Waits for a majority.
    ///
    /// # Errors
    /// There is none, or the definitions cannot be imported.
    pub fn settle_in_cluster(&self, first: bool) -> Result<(), StartError> {
        if first && self.lacks_first_content() {
            for command in self.first_content() {
                self.propose_and_wait(&command)
                    .map_err(StartError::Metadata)?;
            }
        }
        self.load_definitions()?;
        self.settled.store(true, Ordering::Release);
        Ok(())
    }

    /// Imports the configured definitions, unless they were imported before and are to be skipped then.
    fn load_definitions(&self) -> Result<(), StartError> {
        let Some(path) = &self.config.definitions.path else {
            return Ok(());
        };
        let files = definition_files(path)?;
        let hash = self.config.definitions.skip_if_unchanged.then(|| {
            let hasher = Sha256::new();
            let hasher = files
                .iter()
                .fold(hasher, |h, (_, text)| h.chain_update(text));
            serde_json::Value::from(STANDARD.encode(hasher.finalize()))
        });
        if hash.is_some() && self.topology().global_parameter(IMPORTED_HASH) == hash.as_ref() {
            tracing::info!(path = %path.display(), "definitions skipped: they are unchanged");
            return Ok(());
        }
        for (file, text) in &files {
            self.import(text, None, None)
                .map_err(|reason| failed(file, reason))?;
            tracing::info!(file = %file.display(), "definitions imported");
        }
        if let Some(value) = hash {
            let name = Name::from(IMPORTED_HASH);
            let set = Command::SetGlobalParameter(SetGlobalParameter { name, value });
            self.propose_and_wait(&set).map_err(StartError::Metadata)?;
        }
        Ok(())
    }

    /// Imports definitions (RabbitMQ's JSON), whole or into one vhost; `user` gets all permissions in new vhosts.
    ///
    /// # Errors
    /// The first object that is malformed or refused, by name; those before it are imported.
    pub fn import(
        &self,
        file: &[u8],
        vhost: Option<&str>,
        user: Option<&str>,
    ) -> Result<Imported, String> {
        let mut salt = || (self.next_number() as u32 ^ self.name_seed as u32).to_le_bytes();
        let options = ImportOptions {
            vhost,
            user,
            salt: &mut salt,
        };
        let steps = plan_import(file, options).map_err(|e| e.to_string())?;
        let mut imported = Imported::default();
        for mut step in steps {
            if let Command::DeclareQueue(declare) = &mut step.command {
                let durable = declare.durable && declare.exclusive_owner.is_none();
                let group = self.place(&declare.vhost, &declare.name, durable, false);
                declare.placement.local = group;
                declare.placement.mirrored = group;
            }
            if let Command::SetParameter(set) = &mut step.command {
                let topology = self.topology();
                let vhost = topology.vhost(&set.vhost);
                if let Some(present) = vhost.and_then(|v| v.parameter(&set.component, &set.name)) {
                    keep_passwords(&mut set.value, present);
                }
            }
            let checked = (self.validate_parameter)(&step.command);
            match checked.and_then(|()| self.propose_and_wait(&step.command)) {
                Ok((_, durable)) => {
                    imported.count += 1;
                    imported.durable = imported.durable.max(durable);
                }
                Err(refusal) if step.may_be_skipped(&refusal) => {
                    tracing::debug!(object = step.object, %refusal, "passed over");
                }
                Err(refusal) => return Err(format!("{}: {refusal}", step.object)),
            }
        }
        Ok(imported)
    }
}

fn failed(path: &Path, reason: String) -> StartError {
    StartError::Definitions {
        path: path.to_path_buf(),
        reason,
    }
}

/// A definitions file, or the files of a directory in the order of their names, and what is in them.
fn definition_files(path: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>, StartError> {
    let mut files = vec![path.to_path_buf()];
    if path.is_dir() {
        let entries = std::fs::read_dir(path).map_err(|e| failed(path, e.to_string()))?;
        let paths = entries.flatten().map(|entry| entry.path());
        files = paths
            .filter(|path| path.extension().is_some_and(|e| e == "json"))
            .collect();
        files.sort();
    }
    let read = |file: PathBuf| match std::fs::read(&file) {
        Ok(text) => Ok((file, text)),
        Err(error) => Err(failed(&file, error.to_string())),
    };
    files.into_iter().map(read).collect()
}

/// `leveret@` and the machine's name, for a node that was given none.
pub(crate) fn default_name() -> String {
    let host = host_name();
    format!("leveret@{}", host.split('.').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use leveret_topology::{DeleteUser, DeleteVhost, HashingAlgorithm, PasswordHash, PutUser};

    use super::*;

    /// With 256 cores and more, what was confirmed since the last checkpoint was gone from some queues after a crash.
    #[test]
    fn no_local_queue_is_put_into_a_group_of_a_cluster() {
        let counts = [1, 16, 255, 256, 384].map(|cores| local_groups(cores, 0));
        assert_eq!(counts, [4, 16, 255, 255, 255]);
        assert_eq!(local_groups(2, 16), 16, "data of a larger machine");
    }

    /// A node on this folder that imports the definitions in it.
    fn start(dir: &Path, skip_if_unchanged: bool) -> Node {
        let mut config = Config::default();
        config.node.data_dir = dir.join("data");
        config.definitions.path = Some(dir.join("definitions.json"));
        config.definitions.skip_if_unchanged = skip_if_unchanged;
        Node::start(config, 1 << 30).unwrap().0
    }

    fn users(node: &Node) -> Vec<String> {
        let topology = node.topology();
        topology.users().map(|user| user.name.to_string()).collect()
    }

    #[test]
    fn users_are_those_of_the_definitions_and_one_that_was_deleted_stays_so() {
        let dir = tempfile::tempdir().unwrap();
        let write = |text: &str| std::fs::write(dir.path().join("definitions.json"), text).unwrap();
        write(r#"{"users": [{"name": "ann"}, {"name": "bob"}]}"#);
        let node = start(dir.path(), true);
        assert_eq!(users(&node), ["ann", "bob"]);
        let name = Name::from("bob");
        node.propose(&Command::DeleteUser(DeleteUser { name }))
            .unwrap();
        drop(node);
        let node = start(dir.path(), true);
        assert_eq!(users(&node), ["ann"]);
        drop(node);
        // Others are imported, and the same if nothing says that they are to be skipped.
        write(r#"{"users": [{"name": "bob"}]}"#);
        let node = start(dir.path(), true);
        assert_eq!(users(&node), ["ann", "bob"]);
        let name = Name::from("ann");
        node.propose(&Command::DeleteUser(DeleteUser { name }))
            .unwrap();
        drop(node);
        write(r#"{"users": [{"name": "ann"}]}"#);
        assert_eq!(users(&start(dir.path(), false)), ["ann", "bob"]);
    }

    /// Whatever waits would be marked as redelivered.
    #[test]
    fn a_start_that_misses_its_definitions_is_no_crash() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.node.data_dir = dir.path().join("data");
        let start = |config: &Config| Node::start(config.clone(), 1 << 30);
        start(&config).unwrap().0.end_store();
        let mut wrong = config.clone();
        wrong.definitions.path = Some(dir.path().join("definitions.json"));
        assert!(start(&wrong).is_err());
        assert!(start(&config).unwrap().1.recovery.clean);
    }

    #[test]
    fn a_changed_password_outlives_the_last_vhost() {
        let dir = tempfile::tempdir().unwrap();
        let start = || {
            let mut config = Config::default();
            config.node.data_dir = dir.path().join("data");
            Node::start(config, 1 << 30).unwrap().0
        };
        let node = start();
        let password = PasswordHash::new("other", [1; 4], HashingAlgorithm::Sha256);
        node.propose(&Command::PutUser(PutUser {
            name: Name::from("guest"),
            password: Some(password),
            tags: None,
            must_be_new: false,
            must_exist: true,
        }))
        .unwrap();
        let name = Name::from("/");
        node.propose(&Command::DeleteVhost(DeleteVhost { name }))
            .unwrap();
        drop(node);
        let node = start();
        let topology = node.topology();
        assert!(topology.vhost("/").is_some());
        assert!(topology.authenticate("guest", b"other").is_ok());
        assert!(topology.authenticate("guest", b"guest").is_err());
    }
}
