//! Node startup: opens the store, restores the metadata and the queues, and drops everything
//! transient.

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

use super::{Alarms, Connections, Counters, Node, ReplyRoutes, Stop};
use crate::clock::Clock;
use crate::metadata::apply::settings;
use crate::metadata::local::{Metadata, Replayed};
use crate::queues::local::{self, QueueGroup};
use leveret_cluster::name::host_name;

/// The reason why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The initial metadata cannot be written.
    #[error("metadata: {0}")]
    Metadata(Refusal),
    /// A definitions file cannot be read or imported.
    #[error("definitions {}: {reason}", path.display())]
    Definitions {
        /// The file's path.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// A queue is stored in a group that does not exist.
    #[error("queue '{0}' is in group {1}, which this node does not have")]
    Group(String, GroupId),
}

/// The result of a definitions import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// The number of imported objects.
    pub count: usize,
    /// The location that must be durable before the caller reports success.
    pub durable: Option<Location>,
}

/// A summary of what startup recovered.
#[derive(Debug)]
pub struct StartReport {
    /// The journal's recovery report.
    pub recovery: RecoveryReport,
    /// The number of restored queues.
    pub queues: usize,
    /// The number of restored messages.
    pub messages: u64,
    /// The store was empty.
    pub fresh: bool,
}

/// The global parameter that holds the hash of the last imported definitions. Its `internal_`
/// prefix keeps it out of exports.
const IMPORTED_HASH: &str = "internal_imported_definitions_hash";

/// The minimum number of local queue groups. A host with more cores gets one per core.
const GROUPS_MIN: usize = 4;
/// The highest group id that recovery accepts. It bounds what a corrupt record can allocate.
const GROUPS_MAX: u32 = 1024;

/// The number of local groups for a host with `cores` cores, whose stored queues use groups up to
/// `highest`. Ids from [`leveret_cluster::MIRRORED_DURABLE`] upwards belong to replicated groups,
/// whose records a standalone node does not replay.
fn local_groups(cores: usize, highest: GroupId) -> GroupId {
    let most = leveret_cluster::MIRRORED_DURABLE as usize - 1;
    (cores.clamp(GROUPS_MIN, most) as GroupId).max(highest)
}

/// The state machines during recovery.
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
            self.create(queue.group, queue.id.0, settings(queue))?;
        }
        for change in &outcome.queues_changed {
            let new = settings(&change.after);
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
                .map(|q| (q.group, q.id.0, settings(q)))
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
            // Relocated messages of a replicated group. Its checkpoint refers either to this copy
            // or to the original.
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
    /// Opens the data directory and recovers a standalone node from it. Starts no task.
    ///
    /// # Errors
    /// Returns an error if the store cannot be opened or is inconsistent, or if the definitions
    /// cannot be imported.
    pub fn start(config: Config, memory_bytes: u64) -> Result<(Node, StartReport), StartError> {
        Self::start_on(config, memory_bytes, Arc::new(RealDisk))
    }

    /// Opens the store of a cluster member. The caller starts the replicated groups.
    ///
    /// # Errors
    /// As for [`Node::start`].
    pub fn start_member(
        config: Config,
        memory_bytes: u64,
    ) -> Result<(Node, StartReport, Recovered), StartError> {
        Self::open_on(config, memory_bytes, Arc::new(RealDisk), true)
    }

    /// Like [`Node::start`], on any disk, such as a simulated one in tests. Definitions are always
    /// read from the real file system.
    ///
    /// # Errors
    /// As for [`Node::start`].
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
            // Close cleanly, or the next start would treat this as a crash.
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
            // Messages that expired while the node was down leave work in `effects`. It runs once
            // the node is constructed.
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
            away: super::ServingState::default(),
            turns: super::AdminLock::default(),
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

    /// Finishes a standalone start: journals the restart marker, creates the default content of an
    /// empty store, and imports the configured definitions.
    fn settle_in(&self) -> Result<(), StartError> {
        self.set_version(&self.topology.read());
        self.metadata
            .lock()
            .log_restart()
            .map_err(StartError::Metadata)?;
        for group in &self.groups {
            // Drop what expired while the node was down.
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

    /// Whether the default virtual host and user still have to be created. As in RabbitMQ, they are
    /// not created if definitions are configured, because those decide who may log in.
    pub fn lacks_first_content(&self) -> bool {
        let topology = self.topology();
        // The previous start may have been interrupted after it created only the user.
        let is_default = |user: &str| user == self.config.access.default_user;
        self.config.definitions.path.is_none()
            && topology.vhosts().next().is_none()
            && topology.users().all(|user| is_default(&user.name))
    }

    /// The commands that create the default virtual host and user.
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
        // An existing user keeps its password and tags.
        if self.topology().user(&access.default_user).is_some() {
            commands.retain(|command| !matches!(command, Command::PutUser(_)));
        }
        commands
    }

    /// Finishes a cluster member's start: creates the default content if `first` is set and it is
    /// missing, then imports the configured definitions. Blocks until a majority commits.
    ///
    /// # Errors
    /// Returns an error if there is no majority or the definitions cannot be imported.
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

    /// Imports the configured definitions, unless `skip_if_unchanged` is set and their hash matches
    /// the last import.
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

    /// Imports definitions in RabbitMQ's JSON format, all of them or into one virtual host. `user`
    /// is granted all permissions in new virtual hosts.
    ///
    /// # Errors
    /// Names the first object that is malformed or refused. The objects before it stay imported.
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

/// Reads a definitions file, or a directory's `.json` files in name order. Returns paths and
/// contents.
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

/// The default node name: `leveret@` and the short host name.
pub(crate) fn default_name() -> String {
    let host = host_name();
    format!("leveret@{}", host.split('.').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use leveret_topology::{DeleteUser, DeleteVhost, HashingAlgorithm, PasswordHash, PutUser};

    use super::*;

    /// Replay skips replicated group ids, so a local group with such an id (256 cores or more)
    /// would lose confirmed messages in a crash.
    #[test]
    fn local_group_ids_stay_below_replicated_ones() {
        let counts = [1, 16, 255, 256, 384].map(|cores| local_groups(cores, 0));
        assert_eq!(counts, [4, 16, 255, 255, 255]);
        assert_eq!(local_groups(2, 16), 16, "data of a larger machine");
    }

    /// Starts a node in `dir` that imports `definitions.json` from there.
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
    fn unchanged_definitions_do_not_restore_a_deleted_user() {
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
        // Changed definitions are imported, and so are unchanged ones without `skip_if_unchanged`.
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

    /// After a crash, every ready message would be marked as redelivered.
    #[test]
    fn missing_definitions_file_leaves_the_store_clean() {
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
    fn changed_password_survives_deleting_the_last_vhost() {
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
