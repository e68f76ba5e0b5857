//! Node startup: opens the store, restores the metadata and the queues, and drops everything
//! transient.

mod listed;
pub(crate) mod member;
mod overflowed;

use std::sync::{Arc, OnceLock};

use leveret_cluster::name::host_name;
use leveret_cluster::{
    GroupId, LogStore, LogStoreConfig, METADATA_GROUP, Mode, OpenError, Recovered,
};
use leveret_config::Config;
use leveret_queue::entry::MemoryGauge;
use leveret_queue::{Effects, Machine};
use leveret_replication::BodyStore;
use leveret_storage::disk::{Disk, RealDisk};
use tokio::sync::Notify;

use crate::admin::Admin;
use crate::alarms::Blocker;
use crate::clock::Clock;
use crate::damage::{Damage, Scrubber};
use crate::events::Events;
use crate::formation::Formation;
use crate::placement::ReplicaCommands;
use crate::queues::local::QueueGroup;
use crate::recovery::Recovery;
use crate::session::Sessions;
use crate::topology::SharedTopology;
use crate::topology::log::{Metadata, Replayed};
use crate::{
    AdminLock, Alarms, Backup, Base, Definitions, EventExchange, MetadataLog, Node, QueueReports,
    ResourceMonitor, StartError, StartReport, Stop, Storage, Upgrade,
};

/// The minimum number of local queue groups. A host with more cores gets one per core.
const GROUPS_MIN: usize = 4;
/// The number of local groups for a host with `cores` cores, whose stored queues use groups up to
/// `highest`. Ids from [`leveret_cluster::MIRRORED_DURABLE`] upwards belong to replicated groups,
/// whose records a standalone node does not replay.
fn local_groups(cores: usize, highest: GroupId) -> GroupId {
    let most = leveret_cluster::MIRRORED_DURABLE as usize - 1;
    (cores.clamp(GROUPS_MIN, most) as GroupId).max(highest)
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
    /// As for [`Node::start`].
    pub fn start_with(
        config: Config,
        memory_bytes: u64,
        disk: Arc<dyn Disk>,
        validator: crate::definitions::ParameterValidator,
    ) -> Result<(Node, StartReport), StartError> {
        let (node, report, _) = Self::open_on(config, memory_bytes, disk, false)?;
        node.definitions().set_validator(validator);
        if let Err(error) = node.finish_standalone_start() {
            // Close cleanly, or the next start would treat this as a crash.
            node.checkpoint_and_close_store();
            return Err(error);
        }
        Ok((node, report))
    }

    pub(crate) fn open_on(
        config: Config,
        memory_bytes: u64,
        disk: Arc<dyn Disk>,
        clustered: bool,
    ) -> Result<(Node, StartReport, Recovered), StartError> {
        let rules =
            crate::restrictions::Rules::new(&config).map_err(crate::start_error::refused)?;
        let clock = Clock::default();
        let stop = Arc::new(Stop::default());
        let on_failure = Arc::clone(&stop);
        let mut recovery = Recovery::new(Arc::clone(&disk), &config.node.data_dir);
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
            Arc::clone(&disk),
            &mut recovery,
            Box::new(move |failure| on_failure.request(&failure.to_string())),
        )?;
        let Recovery {
            metadata,
            mut machines,
            missing,
            overflowed,
            ..
        } = recovery;
        if let Some(&group) = missing.first() {
            let source =
                "the file is missing. Run `leveret check DIR` on the data directory".into();
            return Err(OpenError::Restore { group, source }.into());
        }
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
        let on_failure = Arc::clone(&stop);
        let bodies = Arc::new(BodyStore::new(
            Arc::clone(store.journal()),
            Arc::clone(store.pager()),
            Arc::new(MemoryGauge::default()),
            config.resources.memory_budget(memory_bytes),
            Box::new(move |reason| on_failure.request(reason)),
        ));
        let is_empty = fresh && !recovered.has_raft(METADATA_GROUP);
        let host = (clock.clone(), Arc::clone(&disk));
        let queue_time = crate::QueueTime::open(&config, host, Arc::clone(&bodies), is_empty);
        if !clustered {
            queue_time.agree(&[], true, 1);
        }
        let cores = leveret_host::machine::cores();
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
            groups.push(Arc::new(
                QueueGroup::new(
                    machine,
                    id,
                    log,
                    Arc::clone(&bodies),
                    effects,
                    Arc::clone(&tracing),
                )
                .with_ordered_dead_letters(),
            ));
        }
        if let Some((id, _)) = machines.first_key_value() {
            return Err(StartError::Group(String::new(), *id));
        }
        let metadata = Metadata::new(store.group_log(METADATA_GROUP, &recovered), next_index);
        let name = config.node.name.clone().unwrap_or_else(default_name);
        let store = Arc::new(store);
        let alarms = Arc::new(Alarms::new(&config.resources, memory_bytes));
        let events = Arc::new(Events::new(
            &name,
            &config.event_exchange().vhost,
            &topology,
        ));
        let (connections, readiness) = (Arc::default(), Arc::default());
        let base = Arc::new(Base {
            audit: crate::admin::audit::open(&name, &config, &store),
            blocker: Blocker::new(&name, &alarms, &connections, &events, &readiness),
            topology: SharedTopology::new(metadata, topology),
            counters: Default::default(),
            exchange_flows: Default::default(),
            logins: Default::default(),
            serving_state: Default::default(),
            timer: Notify::new(),
            config,
            name,
            clock,
            queue_time,
            store,
            bodies,
            connections,
            alarms,
            events,
            readiness,
            tracing,
            stop,
        });
        let rules = Arc::new(rules);
        let (metadata, queues) = MetadataLog::new(&base, &rules, groups);
        let definitions = Arc::new(Definitions::new(&base, &rules, &queues, &metadata));
        definitions.set_validator(crate::compat::DEFAULT_VALIDATOR);
        let incoming = Arc::default();
        let damage = Arc::new(Damage::open(&base, disk));
        let scrubber = Scrubber::new(base.clone(), queues.clone(), damage.clone());
        queues.set_read_repair(Arc::<Scrubber>::downgrade(&scrubber));
        let storage = Storage::new(base.clone(), queues.clone(), metadata.clone());
        let admin_lock = Arc::new(AdminLock::default());
        let formation = Formation::new(
            base.clone(),
            queues.clone(),
            definitions.clone(),
            storage.clone(),
            admin_lock.clone(),
        );
        let node = Node {
            queue_reports: Arc::new(QueueReports::new(&base, &queues)),
            backup: Arc::new(Backup::new(&base, &queues, &metadata)),
            event_exchange: Arc::new(EventExchange::new(&base, &queues, &metadata, &definitions)),
            sessions: Arc::new(Sessions::new(&base, &rules, &queues, &metadata, &incoming)),
            incoming,
            monitor: ResourceMonitor::new(base.clone()),
            upgrade: Upgrade::new(base.clone(), metadata.clone()),
            replica_commands: ReplicaCommands::new(base.clone()),
            admin: Admin::new(
                base.clone(),
                queues.clone(),
                metadata.clone(),
                formation.clone(),
                admin_lock,
            ),
            formation,
            damage,
            scrubber,
            storage,
            cluster: OnceLock::new(),
            extensions: Default::default(),
            admin_handler: OnceLock::new(),
            base,
            rules,
            queues,
            metadata,
            definitions,
        };
        node.bodies.index().attach(&node.store);
        node.tracing.sync_firehose(&node.topology.read());
        let report = StartReport {
            recovery: recovered.report.clone(),
            queues: node.topology().queues().count(),
            messages,
            fresh,
        };
        overflowed::enqueue_again(&node, overflowed)?;
        Ok((node, report, recovered))
    }

    /// Finishes a standalone start: journals the restart marker, creates the default content of an
    /// empty store, and imports the configured definitions.
    fn finish_standalone_start(&self) -> Result<(), StartError> {
        self.metadata.set_version(&self.topology.read());
        self.topology
            .lock_metadata()
            .log_restart()
            .map_err(StartError::Metadata)?;
        if self.metadata_index() == 1 {
            // No command was ever applied, so this is a new node.
            let raised = self
                .store
                .raise_data_version(leveret_cluster::version::initial());
            raised.map_err(OpenError::from)?;
        }
        for group in self.queues.groups() {
            // Drop what expired while the node was down.
            let follow_up = group.tick(self.now_ms());
            self.queues.run_follow_up(follow_up, self.now_ms());
        }
        if self.definitions.needs_default_content() {
            let commands = self.definitions.default_content()?;
            self.metadata
                .propose_default_content(&commands)
                .map_err(StartError::Metadata)?;
        }
        self.event_exchange.enable_at_start();
        self.definitions.load_definitions()
    }

    /// Finishes a cluster member's start: creates the default content if `first` is set and it is
    /// missing, then imports the configured definitions. Blocks until a majority commits.
    ///
    /// # Errors
    /// Returns an error if there is no majority or the definitions cannot be imported.
    pub fn finish_cluster_start(&self, first: bool) -> Result<(), StartError> {
        if first && self.definitions.needs_default_content() {
            for command in self.definitions.default_content()? {
                self.metadata
                    .propose_and_wait(&command)
                    .map_err(StartError::Metadata)?;
            }
        }
        self.event_exchange.enable_at_start();
        self.definitions.load_definitions()?;
        self.metadata.set_started();
        Ok(())
    }
}

/// The default node name: `leveret@` and the short host name.
pub(crate) fn default_name() -> String {
    let host = host_name();
    format!("leveret@{}", host.split('.').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replay skips replicated group ids, so a local group with such an id (256 cores or more)
    /// would lose confirmed messages in a crash.
    #[test]
    fn local_group_ids_stay_below_replicated_ones() {
        let counts = [1, 16, 255, 256, 384].map(|cores| local_groups(cores, 0));
        assert_eq!(counts, [4, 16, 255, 255, 255]);
        assert_eq!(local_groups(2, 16), 16, "data of a larger machine");
    }
}
